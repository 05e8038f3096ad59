//! Joins a cluster from a single known address.
//!
//! Core 0 of the node introduces itself at that address, which is the peer port of any core of any
//! member. A member that accepts the introduction sends its member table after the reply, and dials
//! this node from then on. The cluster rejects a node that has not been added yet, so the node
//! retries with backoff and logs the missing step. Joining ends once a connection is established.
//! From then on the member table is sufficient, including after a restart, as long as one of its
//! addresses is correct.

use std::rc::Rc;

use coracle_base::env::Env;
use coracle_wal::Notifier;

use crate::transport::handshake::{DialError, read_member_table};
use crate::transport::manager::dialling::{Pause, exchange_hellos, report};
use crate::transport::manager::state::{ConnectionManager, Purpose};
use crate::transport::wire::RefuseReason;

/// Requests the member table from `address` until a peer connection is established.
pub(crate) async fn join<E: Env>(env: E, manager: Rc<ConnectionManager>, address: String) {
    let (mut pause, mut reported) = (Pause::default(), String::new());
    let peer = format!("the cluster at {address}");
    while !manager.is_stopping() && manager.connections.borrow().is_empty() {
        match ask(&env, &manager, &address).await {
            Ok(members) if reported.is_empty() => {
                tracing::info!("joining {peer}: it has {members} members");
                reported = "joining".to_owned();
            }
            Ok(_) => {}
            Err(error) => report(&peer, &explained(&manager, error), &mut reported),
        }
        pause.wait(&env, &Notifier::default(), false).await;
    }
}

/// Fetches the member table from the node at `address`, and returns the number of members.
async fn ask<E: Env>(
    env: &E,
    manager: &ConnectionManager,
    address: &str,
) -> Result<usize, DialError> {
    let (theirs, mut reader, _writer, received) =
        exchange_hellos(env, manager, address, Purpose::Introduction).await?;
    let list = read_member_table(env, &mut reader, received).await?;
    let members = list.records.iter().filter(|record| !record.removed).count();
    if !manager.endpoint.cluster.hear_members(theirs.node, theirs.protocol, list) {
        tracing::debug!("cannot queue the member list from node {}", theirs.node);
    }
    Ok(members)
}

/// Adds the suggested remedy to a rejection.
fn explained(manager: &ConnectionManager, error: DialError) -> DialError {
    let DialError::Refused { peer, reason, text } = error else { return error };
    let id = manager.own.node;
    let own = manager.endpoint.cluster.member_table.borrow().get(id).map(ToString::to_string);
    let add = own.unwrap_or_else(|| format!("{id}=[CLIENT_HOST:PORT,]PEER_HOST:PORT"));
    let remedy = format!("run coraclectl add {add} (grow instead of add if the balancer is on)");
    let text = match reason {
        RefuseReason::UnknownNode => format!("node {id} is not a member yet: {remedy}; {text}"),
        RefuseReason::Removed => format!("{text}: {remedy}"),
        RefuseReason::Shards => {
            format!("{text}; start this node with that number and an empty data directory")
        }
        _ => text,
    };
    DialError::Refused { peer, reason, text }
}
