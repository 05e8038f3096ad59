//! Sends proposals without a session through the leader's [gate](coracle_engine::gate).

use std::cell::Cell;
use std::rc::Rc;
use std::time::Instant;

use coracle_engine::NodeId;
use coracle_engine::gate::Gate;
use coracle_engine::transport::wire::client::{AnyRequest, AnyResponse, Cause, Response};

use super::connection::Connection;
use super::env::ClientEnv;
use super::requests::failed;
use super::route::{MISMATCH, Route, Target};

/// A connection, and the gate for proposals on it. There is none until all nodes know gates.
type Entrance<E> = (Rc<Connection<E>>, Option<Gate>);

/// The last gate of a shard that a client has learned, and the node that had it.
#[derive(Default)]
pub(super) struct KnownGate(Cell<Option<(NodeId, Gate)>>);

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
        let gate = match self.gate.0.get() {
            _ if !needs_gate => Ok(None),
            Some((owner, gate)) if owner == node && connection.has_gates.get() => Ok(Some(gate)),
            _ => Box::pin(self.ask_for_gate(&connection, deadline)).await,
        };
        Some(gate.map(|gate| (connection, gate)))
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
        self.gate.0.set(Some((connection.peer.node, gate)));
        Ok(Some(gate))
    }

    /// Records the `response` to proposals that were sent through `gate`.
    pub(super) fn note_passage(&self, gate: Option<Gate>, response: &AnyResponse) {
        let cause = match response {
            AnyResponse::Basic(Response::Failed { cause, .. })
            | AnyResponse::Interrupted(_, cause, _) => *cause,
            _ => return,
        };
        let is_rejection = matches!(response, AnyResponse::Basic(it) if it.rejection().is_some());
        if gate.is_none() || is_rejection {
            return;
        }
        // The gate may have closed.
        self.gate.0.take();
        if cause == Cause::OutcomeUnknown {
            self.abandoned.add_proposal();
        }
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
