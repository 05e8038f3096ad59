//! Sends proposals without a session through the leader's [gate](coracle_engine::gate).

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::rc::Rc;
use std::time::Instant;

use coracle_engine::NodeId;
use coracle_engine::gate::{Gate, Pass};
use coracle_engine::transport::wire::client::{AnyRequest, AnyResponse, Cause, Response};

use super::ClientError;
use super::connection::Connection;
use super::env::ClientEnv;
use super::requests::failed;
use super::route::{MISMATCH, Route, Target};

/// A connection, and the pass for proposals on it. There is none until all nodes know gates.
type Entrance<E> = (Rc<Connection<E>>, Option<Pass>);

/// A client's passes for one shard.
#[derive(Default)]
pub(super) struct Passes {
    /// The last gate that the client has learned, and the node that had it.
    gate: Cell<Option<(NodeId, Gate)>>,
    /// The holder of new passes. It is drawn when it is needed.
    holder: Cell<Option<u64>>,
    /// The holders of proposals with an unknown outcome, oldest first.
    lost: RefCell<VecDeque<u64>>,
}

impl Passes {
    pub(super) fn has_lost(&self) -> bool {
        !self.lost.borrow().is_empty()
    }
}

impl<E: ClientEnv> Route<E> {
    /// Connects to `node`, and gets its gate if the request `needs_gate`. Returns `None` once the deadline has
    /// passed. A failure is a response that says that the request was not sent.
    pub(super) async fn entrance(
        &self,
        target: &Target<E>,
        node: NodeId,
        needs_gate: bool,
        deadline: Instant,
    ) -> Option<Result<Entrance<E>, AnyResponse>> {
        let connection = match self.connection(target, node, deadline).await? {
            Ok(connection) => connection,
            Err(text) => return Some(Err(failed(Cause::Elsewhere, &text))),
        };
        let gate = match self.passes.gate.get() {
            _ if !needs_gate => Ok(None),
            Some((owner, gate)) if owner == node && connection.has_gates.get() => Ok(Some(gate)),
            _ => Box::pin(self.ask_for_gate(&connection, deadline)).await,
        };
        let pass_for = |gate| Pass { gate, holder: self.holder() };
        Some(gate.map(|gate| (connection, gate.map(pass_for))))
    }

    fn holder(&self) -> u64 {
        let holder = self.passes.holder.get().unwrap_or_else(|| self.env().random());
        self.passes.holder.set(Some(holder));
        holder
    }

    async fn ask_for_gate(
        &self,
        connection: &Connection<E>,
        deadline: Instant,
    ) -> Result<Option<Gate>, AnyResponse> {
        if !connection.has_gates.get() {
            let response = connection.call(&AnyRequest::HasGates, deadline).await;
            if response != AnyResponse::HAS_GATES {
                return not_sent(response).map_or(Ok(None), Err);
            }
            connection.has_gates.set(true);
        }
        let response = connection.call(&AnyRequest::Gate(self.shard()), deadline).await;
        let gate = match &response {
            AnyResponse::Basic(Response::Answer(answer)) => Gate::decode(answer),
            _ => None,
        };
        let Some(gate) = gate else {
            return Err(not_sent(response).unwrap_or_else(|| failed(Cause::Elsewhere, MISMATCH)));
        };
        self.passes.gate.set(Some((connection.peer.node, gate)));
        Ok(Some(gate))
    }

    /// Records the `response` to proposals that were sent with `pass`.
    pub(super) fn note_passage(&self, pass: Option<Pass>, response: &AnyResponse) {
        let Some(Pass { holder, .. }) = pass else { return };
        let cause = match response {
            AnyResponse::Basic(failure) if failure.rejection().is_some() => return,
            AnyResponse::Basic(Response::Failed { cause, .. })
            | AnyResponse::Interrupted(_, cause, _) => *cause,
            _ => return,
        };
        // The gate may have changed.
        self.passes.gate.take();
        let mut lost = self.passes.lost.borrow_mut();
        if cause == Cause::OutcomeUnknown && !lost.contains(&holder) {
            lost.push_back(holder);
        }
    }

    /// Ensures that the proposals which are lost now are applied, or never will be.
    pub(super) async fn revoke_lost_passes(&self, deadline: Instant) -> Result<(), ClientError> {
        let lost = self.passes.lost.borrow().clone();
        for holder in lost {
            if self.passes.holder.get() == Some(holder) {
                self.passes.holder.take();
            }
            match self.revoke_pass(holder, deadline).await {
                // A client without the right to revoke had none to propose either.
                Ok(()) | Err(ClientError::Rejected(_)) => {}
                Err(error) => return Err(error),
            }
            self.passes.lost.borrow_mut().retain(|other| *other != holder);
        }
        Ok(())
    }
}

/// Converts the failure of a question into that of the proposal that has waited for it. Returns `None` for
/// any other response.
fn not_sent(response: AnyResponse) -> Option<AnyResponse> {
    match response {
        AnyResponse::Basic(Response::Failed { cause: Cause::OutcomeUnknown, text, .. }) => {
            Some(failed(Cause::Elsewhere, &text))
        }
        AnyResponse::Basic(Response::Failed { .. }) => Some(response),
        _ => None,
    }
}
