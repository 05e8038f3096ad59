//! Sends proposals without a session through the leader's [gate](coracle_engine::call::gate).

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::time::Instant;

use coracle_base::{NodeId, ShardId};
use coracle_engine::call::gate::{Gate, Pass};
use coracle_engine::transport::wire::client::{Cause, Request, Response};

use super::ClientError;
use super::connection::Connection;
use super::env::ClientEnv;
use super::requests::failed;
use super::route::{MISMATCH, Route};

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

    /// Returns the pass for proposals on `connection`, or `None` until all nodes know gates. A failure
    /// is a response that says that the proposals were not sent.
    pub(super) async fn get<E: ClientEnv>(
        &self,
        route: &Route<E>,
        connection: &Connection<E>,
        deadline: Instant,
    ) -> Result<Option<Pass>, Response> {
        let gate = match self.gate.get() {
            Some((owner, gate)) if owner == connection.peer.node && connection.has_gates.get() => {
                Some(gate)
            }
            _ => Box::pin(self.ask_for_gate(route.shard(), connection, deadline)).await?,
        };
        let Some(gate) = gate else { return Ok(None) };
        let holder = self.holder.get().unwrap_or_else(|| route.env().random());
        self.holder.set(Some(holder));
        Ok(Some(Pass { gate, holder }))
    }

    async fn ask_for_gate(
        &self,
        shard: ShardId,
        connection: &Connection<impl ClientEnv>,
        deadline: Instant,
    ) -> Result<Option<Gate>, Response> {
        if !connection.has_gates.get() {
            let response = connection.call(&Request::HasGates, deadline).await;
            if response != Response::HasGates(true) {
                return not_sent(response).map_or(Ok(None), Err);
            }
            connection.has_gates.set(true);
        }
        let response = connection.call(&Request::Gate(shard), deadline).await;
        let gate = match &response {
            Response::Answer(answer) => Gate::decode(answer),
            _ => None,
        };
        let Some(gate) = gate else {
            return Err(not_sent(response).unwrap_or_else(|| failed(Cause::Elsewhere, MISMATCH)));
        };
        self.gate.set(Some((connection.peer.node, gate)));
        Ok(Some(gate))
    }

    /// Records the `response` to proposals that were sent with `pass`.
    pub(super) fn note_response(&self, pass: Option<Pass>, response: &Response) {
        let Some(Pass { holder, .. }) = pass else { return };
        let cause = match response {
            failure if failure.rejection().is_some() => return,
            Response::Failed { cause, .. } | Response::BatchInterrupted(_, cause, _) => *cause,
            _ => return,
        };
        // The gate may have changed.
        self.gate.take();
        let mut lost = self.lost.borrow_mut();
        if cause == Cause::OutcomeUnknown && !lost.contains(&holder) {
            lost.push_back(holder);
        }
    }

    /// Ensures that the proposals which are lost now are applied, or never will be.
    pub(super) async fn revoke_lost(
        &self,
        route: &Route<impl ClientEnv>,
        deadline: Instant,
    ) -> Result<(), ClientError> {
        let lost = self.lost.borrow().clone();
        for holder in lost {
            if self.holder.get() == Some(holder) {
                self.holder.take();
            }
            match route.revoke_pass(holder, deadline).await {
                // A client without the right to revoke had none to propose either.
                Ok(()) | Err(ClientError::Rejected(_)) => {}
                Err(error) => return Err(error),
            }
            self.lost.borrow_mut().retain(|other| *other != holder);
        }
        Ok(())
    }
}

/// Converts the failure of a question into that of the proposal that has waited for it. Returns `None` for
/// any other response.
fn not_sent(response: Response) -> Option<Response> {
    match response {
        Response::Failed { cause: Cause::OutcomeUnknown, text, .. } => {
            Some(failed(Cause::Elsewhere, &text))
        }
        Response::Failed { .. } => Some(response),
        _ => None,
    }
}
