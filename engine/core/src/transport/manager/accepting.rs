//! Incoming connections: answers their handshakes, and passes each to the code that serves it.

use std::pin::pin;
use std::rc::Rc;

use bytes::BytesMut;
use coracle_base::env::{Env, Listener, StreamReader, StreamWriter};
use coracle_wal::sometimes;
use futures_util::future::{join, select};

use super::state::{ConnectionManager, Purpose};
use super::warnings::Cause;
use crate::limits::DIAL_PAUSE_MAX;
use crate::transport::connection::PeerCore;
use crate::transport::handshake::{DialError, read_greeting, read_member_table, write};
use crate::transport::members::Observed;
use crate::transport::wire::{
    Frame, Hello, HelloReply, OutBuf, RefuseReason, VERSION, VERSION_MIN, WireError,
};

/// Serves snapshots to peers on request.
pub(crate) trait ServeSnapshots<E: Env>: 'static {
    /// Serves requests until the connection ends. `peer` is the peer's name.
    /// `received` holds bytes that arrived with the handshake.
    fn serve(
        self: Rc<Self>,
        env: E,
        stream: (E::Reader, E::Writer),
        received: BytesMut,
        peer: String,
    ) -> impl Future<Output = ()>;
}

/// Serves remote clients, which share the port with peers.
pub(crate) trait ServeClients<E: Env>: 'static {
    /// Serves one connection until it ends. `received` holds its first bytes.
    fn serve(
        &self,
        env: E,
        stream: (E::Reader, E::Writer),
        received: BytesMut,
    ) -> impl Future<Output = ()>;
}

/// Accepts connections while the core runs.
pub(super) async fn accept_all<E: Env>(
    env: E,
    manager: Rc<ConnectionManager>,
    listener: E::Listener,
    snapshots: Option<Rc<impl ServeSnapshots<E>>>,
    clients: Rc<impl ServeClients<E>>,
) {
    loop {
        match listener.accept().await {
            Ok((reader, writer, from))
                if manager.handshakes.get() < manager.endpoint.limits.handshakes_max =>
            {
                manager.handshakes.set(manager.handshakes.get() + 1);
                let (snapshots, clients) = (snapshots.clone(), clients.clone());
                env.spawn(greet(
                    env.clone(),
                    manager.clone(),
                    snapshots,
                    clients,
                    (reader, writer),
                    from,
                ));
            }
            Ok((_, _, from)) => {
                sometimes!(handshakes_full);
                let why = "too many handshakes are in progress";
                manager.warnings.closed(Cause::Crowded, env.now(), &from, why);
            }
            Err(error) => {
                coracle_wal::log_warn!("cannot accept peer connections: {error}");
                env.sleep(DIAL_PAUSE_MAX).await;
            }
        }
    }
}

/// Sends a rejection with the reason and closes the connection.
async fn refuse<E: Env>(
    env: &E,
    manager: &ConnectionManager,
    writer: &mut E::Writer,
    from: &str,
    (purpose, version): (Purpose, u8),
    (reason, text): (RefuseReason, String),
) {
    if manager.is_new_refusal(&text) {
        match reason {
            // A `Busy` rejection is temporary, and the peer will retry.
            RefuseReason::Busy => tracing::info!(from, "refused a peer for now: {text}"),
            _ => coracle_wal::log_warn!(from, "refused a peer: {text}"),
        }
    }
    let refused = HelloReply::Refused { reason, text };
    // Ignore write errors, since the reason is in the local log.
    let _ = write(env, writer, version, |out| purpose.push_reply(out, &refused)).await;
    writer.shutdown();
}

/// Handles an incoming connection's handshake. If it is accepted, runs the peer connection or
/// serves snapshots on it.
async fn greet<E: Env>(
    env: E,
    manager: Rc<ConnectionManager>,
    snapshots: Option<Rc<impl ServeSnapshots<E>>>,
    clients: Rc<impl ServeClients<E>>,
    (mut reader, mut writer): (E::Reader, E::Writer),
    from: String,
) {
    let first = read_greeting(&env, &mut reader).await;
    manager.handshakes.set(manager.handshakes.get() - 1);
    let Some(first) = first else {
        return tracing::debug!(from, "a connection to the peer port sent nothing");
    };
    let (floor, fingerprint) =
        first.as_ref().map(|(.., it)| (it.floor(), it.fingerprint().clone())).unwrap_or_default();
    let (hello, purpose, received) = match first {
        Ok(_) if reader.rights().is_some() => {
            let why = "an application's certificate cannot be used by a node";
            return manager.warnings.closed(Cause::Garbage, env.now(), &from, why);
        }
        Ok((Frame::Hello(hello), received, _)) => (hello, Purpose::PeerConnection, received),
        Ok((Frame::Introduction(hello), received, _)) => (hello, Purpose::Introduction, received),
        Ok((Frame::SnapshotHello(hello), received, _)) => (hello, Purpose::Snapshots, received),
        Ok((other, ..)) => {
            let why = format_args!("expected HELLO, got {other:?}");
            return manager.warnings.closed(Cause::Garbage, env.now(), &from, why);
        }
        Err(DialError::Client(received)) => {
            return clients.serve(env, (reader, writer), received).await;
        }
        Err(DialError::Wire(error @ WireError::Version { .. })) => {
            // The rejection's header shows this node's version, which the newer peer can use instead.
            let (spoken, text) = ((Purpose::PeerConnection, VERSION), error.to_string());
            let why = (RefuseReason::Version, text);
            return refuse(&env, &manager, &mut writer, &from, spoken, why).await;
        }
        Err(DialError::Wire(WireError::Outdated(protocol))) => {
            // After a rejection, a node of 0.4 tries each older protocol, and logs only the last reply.
            // It cannot read one in our version.
            let spoken = (Purpose::PeerConnection, VERSION_MIN);
            let why = (RefuseReason::Version, manager.explain_unsupported(protocol));
            return refuse(&env, &manager, &mut writer, &from, spoken, why).await;
        }
        Err(error) => {
            let cause = if matches!(error, DialError::Tls) { Cause::Tls } else { Cause::Garbage };
            return manager.warnings.closed(cause, env.now(), &from, error);
        }
    };
    let spoken = (purpose, hello.protocol);
    let impostor = manager.impostor(hello.node, &reader);
    let refusal = impostor.or_else(|| manager.refusal(&hello, purpose, env.now()));
    if let Some(why) = refusal.or_else(|| manager.other_application(hello.node, &fingerprint)) {
        refuse(&env, &manager, &mut writer, &from, spoken, why).await;
        if purpose == Purpose::Introduction {
            read_claim(&env, &manager, &hello, &mut reader, received).await;
        }
        return;
    }
    if let Some(why) = manager.other_timers(&env, &hello, purpose).await {
        return refuse(&env, &manager, &mut writer, &from, spoken, why).await;
    }
    if let Some(text) = manager.note_floor(&hello, floor, purpose) {
        return refuse(&env, &manager, &mut writer, &from, spoken, (RefuseReason::Busy, text))
            .await;
    }
    let service = snapshots.filter(|_| purpose == Purpose::Snapshots);
    if purpose == Purpose::Snapshots && service.is_none() {
        let why = (RefuseReason::Busy, "this core has no snapshots to give now".to_owned());
        return refuse(&env, &manager, &mut writer, &from, spoken, why).await;
    }
    manager.note_member(&hello, purpose);
    let ours = manager.hello();
    let identity = ours.identity;
    let accepted = HelloReply::Accepted(ours);
    let table = manager.endpoint.cluster.member_table.borrow().clone();
    let reply = |out: &mut OutBuf| {
        out.set_floor(table.floor());
        purpose.push_reply(out, &accepted)?;
        match purpose {
            // Include the member table: this node may be the peer's only contact.
            Purpose::Introduction if !table.is_empty() => {
                out.push_members(identity, table.records())
            }
            _ => Ok(()),
        }
    };
    let replied = async {
        let written = write(&env, &mut writer, hello.protocol, reply).await;
        if let Err(error) = &written {
            tracing::info!(from, "peer left during HELLO: {error}");
        }
        written.is_ok()
    };
    if purpose == Purpose::Introduction {
        let replied = async {
            if replied.await
                && let Some(peer) = manager.peers.borrow().get(&hello.node)
            {
                peer.dial.notify();
            }
        };
        join(replied, receive_member_table(&env, &manager, &hello, &mut reader, received)).await;
        return;
    }
    if !replied.await {
        return;
    }
    if let Some(service) = service {
        let peer = PeerCore { node: hello.node, core: hello.core }.to_string();
        let serving = pin!(service.serve(env, (reader, writer), received, peer));
        // Stop serving snapshots when the core closes its peer connections.
        select(serving, pin!(manager.closing.cancelled())).await;
        return;
    }
    manager.run_link(&env, &hello, (reader, writer), received).await;
}

/// Processes the member table that follows an introduction, if there is one.
async fn receive_member_table<E: Env>(
    env: &E,
    manager: &ConnectionManager,
    from: &Hello,
    reader: &mut E::Reader,
    received: BytesMut,
) {
    if !manager.endpoint.cluster.has_membership_service() {
        return;
    }
    if let Ok(list) = read_member_table(env, reader, received).await {
        // If the membership queue is full, drop the table. The peer sends it again on the
        // long-lived connection.
        let _ = manager.endpoint.cluster.hear_members(from.node, from.protocol, list);
    }
}

/// Reads the member table that a rejected node of another cluster sends after its handshake.
/// Reports that table's record of this node to the membership service.
async fn read_claim<E: Env>(
    env: &E,
    manager: &ConnectionManager,
    from: &Hello,
    reader: &mut E::Reader,
    received: BytesMut,
) {
    let (own, cluster) = (&manager.own, &manager.endpoint.cluster);
    let identities = cluster.identity.get().zip(from.identity);
    let is_foreign = identities.is_some_and(|(ours, theirs)| ours.uuid != theirs.uuid);
    if !is_foreign || from.cluster_id != own.cluster_id || from.shards != own.shards {
        return;
    }
    let Ok(list) = read_member_table(env, reader, received).await else { return };
    let record = |id| list.records.iter().find(|record| record.id == id);
    let is_genuine = record(from.node).is_some_and(|caller| reader.peer_may_be(&caller.peer_host));
    if let Some(claim) = record(own.node).filter(|_| is_genuine) {
        cluster.report(from.node, Observed::Claim(claim.clone()));
    }
}
