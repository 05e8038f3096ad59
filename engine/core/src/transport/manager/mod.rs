//! Discovery and validation between the cores of different nodes: handshakes, dialing and
//! accepting.
//!
//! Core *i* of a node listens on its peer port + *i*. Of two nodes, the one with the lower id
//! dials. Each of its cores dials the other node's cores with which it shares shards. That requires
//! the other node's core count, so every core first **introduces** itself to core 0 of every other
//! member, using a short-lived connection that only exchanges HELLO. An introduction from a member
//! that this node dials also signals that the member is back, which ends the reconnect backoff.
//!
//! HELLO carries the cluster name and identity, the node, the core, the core count, the shard count
//! and a process identifier (`instance`), in the newest protocol version that both sides support. A
//! mismatch is rejected with a reason that both sides log:
//!
//! | condition | reason for rejection |
//! |---|---|
//! | different cluster name, identity or shard count | it is a different cluster |
//! | a property of the application, such as the order of its fixed kinds, has another value | it would misread the shards |
//! | a regular connection with a core of [protocol 9](protocol_9) whose shards have other timers | the replicas would differ |
//! | a regular connection while either node has no cluster yet, or the two have not agreed on its identity | temporary |
//! | an older protocol version, once all members are known to support a newer one | it would misapply new entries |
//! | a connection from a node that may write new kinds of entries, while this node can still be downgraded | temporary |
//! | any connection during an upgrade, until this node's start has succeeded | temporary |
//! | a node id that is not a member, or is this node's own | it has not been added yet, or the configurations differ |
//! | a removed member | it is no longer a member |
//! | any connection while the core is stopping or after its log has failed | the core no longer participates |
//! | another live process with the same node id | each node id may be used by only one process |
//!
//! **Membership changes** at runtime: [`ConnectionManager::take_members`] is called for each change
//! of the member table. The core introduces itself to new members and immediately dials members at
//! their new addresses. Removed members are no longer dialed or accepted, and their connections are
//! closed. A node that has only one address also [joins](joining) through an introduction, because
//! the reply to every introduction is followed by the member table.
//!
//! **Blank nodes** have no cluster identity and may have only part of the member list. Core 0
//! therefore introduces itself to every member that it has no connection to, even if that member is
//! the dialing side, so that a node that lost its disk learns its identity from the others. A node
//! without a cluster exchanges only introductions, which carry the member tables that it needs
//! (`engine/core/src/transport/members/service.rs`).
//!
//! A connection for **snapshots** starts with its own handshake, `SnapshotHello`, which has the
//! same content and is validated the same way. The connection is then passed to the
//! [`SnapshotService`].

mod accepting;
mod dialling;
mod joining;
mod protocol_9;
mod state;
mod warnings;

use std::rc::Rc;

use coracle_base::NodeId;
use coracle_base::env::Env;

use self::accepting::accept_all;
pub(crate) use self::accepting::{ServeClients, ServeSnapshots};
pub(crate) use self::state::ConnectionManager;
use self::state::Peer;
use crate::limits::GOODBYE_TIME;

/// Starting the tasks.
impl ConnectionManager {
    /// Starts the tasks that dial, introduce and accept. If `snapshots` is `None`, snapshot
    /// connections are rejected as busy.
    pub(crate) fn start<E: Env>(
        self: &Rc<Self>,
        env: &E,
        listener: E::Listener,
        snapshots: Option<Rc<impl ServeSnapshots<E>>>,
        clients: Rc<impl ServeClients<E>>,
    ) {
        env.spawn(accept_all(env.clone(), self.clone(), listener, snapshots, clients));
        for (member, peer) in self.peers.borrow().iter() {
            env.spawn(dialling::introduce(env.clone(), self.clone(), *member, peer.clone()));
        }
    }

    /// Starts requesting the member table from the join address `address`.
    pub(crate) fn join<E: Env>(self: &Rc<Self>, env: &E, address: String) {
        env.spawn(joining::join(env.clone(), self.clone(), address));
    }

    /// Applies a membership change in the view. `moved` lists the members whose addresses changed.
    pub(crate) fn take_members<E: Env>(self: &Rc<Self>, env: &E, moved: &[NodeId]) {
        self.refused.borrow_mut().clear();
        let view = self.endpoint.cluster.view.borrow();
        let mut peers = self.peers.borrow_mut();
        let mut leaving = self.leaving.borrow_mut();
        peers.retain(|id, peer| {
            let stays = view.member(*id).is_some();
            if !stays {
                peer.gone.set(true);
                leaving.insert(*id, env.now() + GOODBYE_TIME);
            }
            if !stays || moved.contains(id) {
                peer.dial.notify();
                peer.meet.notify();
            }
            stays
        });
        for member in view.members.iter().filter(|member| member.id != self.own.node) {
            leaving.remove(&member.id);
            peers.entry(member.id).or_insert_with(|| {
                let peer = Rc::new(Peer::default());
                env.spawn(dialling::introduce(env.clone(), self.clone(), member.id, peer.clone()));
                peer
            });
        }
    }
}
