//! Outgoing connections. A core introduces itself to core 0 of each other node, and dials that
//! node's cores if it is the dialing side.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::fmt;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use bytes::BytesMut;
use coracle_base::env::Env;
use coracle_base::{CoreId, NodeId, ShardId, ids};
use coracle_wal::{Notifier, sometimes};
use futures_util::future::{Either, join, select};

use crate::limits::{CONNECT_TIMEOUT, DIAL_PAUSE_LOCAL_MAX, DIAL_PAUSE_MAX, DIAL_PAUSE_MIN};
use crate::transport::connection::PeerCore;
use crate::transport::handshake::{DialError, read_frame, read_member_table, write};
use crate::transport::manager::state::{ConnectionManager, Peer, Purpose};
use crate::transport::wire::{
    Fingerprint, Frame, Hello, HelloReply, OutBuf, RefuseReason, VERSION, WireError,
};

/// The cores of one member that have a [`dial`] task.
type Dialled = Rc<RefCell<BTreeSet<CoreId>>>;

/// Learns a member's core count from its core 0, and dials its cores if this node is the dialing
/// side. The count can change when the member is replaced by another machine. Core 0 also keeps
/// introducing itself until both nodes have confirmed that they belong to the same cluster.
pub(super) async fn introduce<E: Env>(
    env: E,
    manager: Rc<ConnectionManager>,
    member: NodeId,
    peer: Rc<Peer>,
) {
    let (mut pause, mut reported) = (Pause::at(&manager, member), String::new());
    let (dials, first) = (manager.own.node < member, manager.own.core == CoreId(0));
    // When all connections to the member are lost, two kinds of core repeat the handshake. If the
    // member is the dialing side, core 0 does, because the member may have lost its disk and
    // forgotten this node. If this node dials, the other cores do, because the member's core count
    // may have changed.
    let is_cut_off = || {
        first != dials && !manager.has_link(member) && !shared_cores(&manager, member).is_empty()
    };
    let is_settled =
        || cores_of(&manager, member).is_some() && (!first || peer.agrees.get()) && !is_cut_off();
    let dialled = Dialled::default();
    while !manager.is_stopping() && !peer.gone.get() {
        if !is_settled() {
            match meet(&env, &manager, member).await {
                Ok(()) => reported.clear(),
                Err(error) => {
                    report(&PeerCore { node: member, core: CoreId(0) }, &error, &mut reported);
                }
            }
        }
        if !dials && !first && is_settled() {
            return;
        }
        for core in shared_cores(&manager, member).into_iter().filter(|_| dials) {
            if dialled.borrow_mut().insert(core) {
                let (peer, dialled) = (peer.clone(), dialled.clone());
                env.spawn(dial(env.clone(), manager.clone(), (member, core), peer, dialled));
            }
        }
        pause.wait(&env, &peer.meet, is_settled()).await;
    }
}

fn cores_of(manager: &ConnectionManager, member: NodeId) -> Option<u16> {
    manager.endpoint.cluster.view.borrow().member(member)?.cores
}

/// Returns the cores of `member` that share shards with this core, based on the member's latest
/// core count.
fn shared_cores(manager: &ConnectionManager, member: NodeId) -> BTreeSet<CoreId> {
    let Some(cores) = cores_of(manager, member) else { return BTreeSet::new() };
    let own = &manager.own;
    let shards = ids::positions(own.shards);
    // The inverse of `CoreId::hosting`: each core hosts a contiguous range of shards.
    let first_of = |core: u64| (core * u64::from(shards)).div_ceil(own.cores.into()) as u32;
    let hosted = first_of(own.core.0.into())..first_of(u64::from(own.core.0) + 1);
    hosted.map(|shard| CoreId::hosting(ShardId(shard), shards, cores)).collect()
}

/// Exchanges HELLO with core 0 of `member`, and reads the member's table if its cluster identity
/// differs from this node's.
async fn meet<E: Env>(
    env: &E,
    manager: &ConnectionManager,
    member: NodeId,
) -> Result<(), DialError> {
    let (theirs, mut reader, _writer, received) =
        say_hello(env, manager, member, CoreId(0), Purpose::Introduction).await?;
    let ours = manager.endpoint.cluster.identity.get();
    if manager.endpoint.cluster.has_membership_service()
        && ours.map(|own| own.uuid) != theirs.identity.map(|id| id.uuid)
    {
        let list = read_member_table(env, &mut reader, received).await?;
        // If the membership queue is full, the member table is requested again later.
        let _ = manager.endpoint.cluster.hear_members(theirs.node, theirs.protocol, list);
    }
    Ok(())
}

/// Maintains one connection while the core runs, the other node is a member and the two cores share
/// shards.
async fn dial<E: Env>(
    env: E,
    manager: Rc<ConnectionManager>,
    (member, core): (NodeId, CoreId),
    peer: Rc<Peer>,
    dialled: Dialled,
) {
    let (mut pause, mut reported) = (Pause::at(&manager, member), String::new());
    let is_needed = || shared_cores(&manager, member).contains(&core);
    while !manager.is_stopping() && !peer.gone.get() && is_needed() {
        if manager.endpoint.cluster.identity.get().is_some() {
            match say_hello(&env, &manager, member, core, Purpose::PeerConnection).await {
                Ok((hello, reader, writer, received)) => {
                    pause.begin_anew();
                    reported.clear();
                    peer.meet.notify(); // the handshake may have reported a new core count
                    if is_needed() {
                        manager.run_link(&env, &hello, (reader, writer), received).await;
                    }
                }
                Err(error) => {
                    // A busy member may have lost its disk. Repeat the introductory handshake, from
                    // which it learns its cluster.
                    if matches!(error, DialError::Busy(_)) && peer.agrees.replace(false) {
                        peer.meet.notify();
                    }
                    report(&PeerCore { node: member, core }, &error, &mut reported);
                }
            }
        }
        if !manager.is_stopping() && !peer.gone.get() {
            pause.wait(&env, &peer.dial, false).await;
        }
    }
    dialled.borrow_mut().remove(&core);
}

/// Logs a failure, unless it is the same as the previous one.
pub(crate) fn report(peer: &impl fmt::Display, error: &DialError, reported: &mut String) {
    let text = error.to_string();
    if *reported != text {
        if matches!(error, DialError::Refused { .. } | DialError::Wire(WireError::Outdated(_))) {
            coracle_wal::log_error!("cannot join {peer}: {text}");
        } else {
            tracing::info!("cannot reach {peer} yet: {text}");
        }
        *reported = text;
    }
}

/// Exponential backoff with jitter between connection attempts.
pub(crate) struct Pause {
    longest: Duration,
    attempts: u32,
    /// The number of notifications that this task has seen.
    seen: u64,
}

impl Default for Pause {
    fn default() -> Self {
        Self { longest: DIAL_PAUSE_MAX, attempts: 0, seen: 0 }
    }
}

impl Pause {
    /// Creates the backoff for connecting to `member`.
    fn at(manager: &ConnectionManager, member: NodeId) -> Self {
        let view = manager.endpoint.cluster.view.borrow();
        // Host names are already resolved to addresses here.
        let is_local = |host: &str| host.starts_with("127.") || host == "[::1]";
        let longest = match view.member(member) {
            Some(known) if is_local(&known.peer_host) => DIAL_PAUSE_LOCAL_MAX,
            _ => DIAL_PAUSE_MAX,
        };
        Self { longest, ..Self::default() }
    }

    /// Resets the backoff to its initial delay.
    fn begin_anew(&mut self) {
        self.attempts = 0;
    }

    /// Waits for the backoff delay or a notification on `notifier`, whichever comes first. If
    /// `content` is set, waits only for the notification.
    pub(crate) async fn wait<E: Env>(&mut self, env: &E, notifier: &Notifier, content: bool) {
        if content {
            self.attempts = 0;
            return notifier.wait(&mut self.seen).await;
        }
        let base = DIAL_PAUSE_MIN.saturating_mul(1 << self.attempts.min(10)).min(self.longest);
        self.attempts += 1;
        let jitter = base.mul_f64((env.random() % 1000) as f64 / 2000.0);
        let sleep = pin!(env.sleep(base / 2 + jitter));
        let notified = pin!(notifier.wait(&mut self.seen));
        if let Either::Right(_) = select(sleep, notified).await {
            sometimes!(dial_poked);
            self.attempts = 0;
        }
    }
}

type Greeted<E> = (Hello, <E as Env>::Reader, <E as Env>::Writer, BytesMut);

/// Connects to a core of a member, sends HELLO and validates the reply.
async fn say_hello<E: Env>(
    env: &E,
    manager: &ConnectionManager,
    member: NodeId,
    core: CoreId,
    purpose: Purpose,
) -> Result<Greeted<E>, DialError> {
    let address = manager.address(member, core).ok_or(DialError::Closed)?;
    let greeted = exchange_hellos(env, manager, &address, purpose).await;
    let greeted = greeted.inspect_err(|error| manager.note_refusal(member, error, env.now()))?;
    let theirs = &greeted.0;
    if theirs.node != member || theirs.core != core {
        let text = format!("{address} is node {} core {}", theirs.node, theirs.core);
        return Err(DialError::Refused { peer: address, reason: RefuseReason::WrongCore, text });
    }
    match manager.other_timers(env, theirs, purpose).await {
        None => {}
        Some((RefuseReason::Busy, text)) => return Err(DialError::Busy(text)),
        Some((reason, text)) => {
            return Err(DialError::Refused { peer: "this node".to_owned(), reason, text });
        }
    }
    manager.note_member(theirs, purpose);
    Ok(greeted)
}

/// Connects to the core at `address` and completes the handshake. Falls back to older protocol
/// versions until the peer accepts one.
pub(super) async fn exchange_hellos<E: Env>(
    env: &E,
    manager: &ConnectionManager,
    address: &str,
    purpose: Purpose,
) -> Result<Greeted<E>, DialError> {
    if let Some(text) = manager.still_starting() {
        return Err(DialError::Busy(text));
    }
    let mut version = VERSION;
    loop {
        match exchange_in(env, manager, address, purpose, version).await {
            Err(DialError::Refused { reason: RefuseReason::Version, .. })
                if version > manager.version_min() =>
            {
                version -= 1;
            }
            result => return result,
        }
    }
}

async fn exchange_in<E: Env>(
    env: &E,
    manager: &ConnectionManager,
    address: &str,
    purpose: Purpose,
    version: u8,
) -> Result<Greeted<E>, DialError> {
    let (mut reader, mut writer) = env.connect(address, CONNECT_TIMEOUT).await?;
    let began = env.now();
    let table = manager.endpoint.cluster.member_table.borrow().clone();
    let ours = manager.hello();
    let greeting = |out: &mut OutBuf| {
        out.set_floor(table.floor());
        out.set_fingerprint(Fingerprint::in_version(&manager.properties, version));
        match purpose {
            // Include the member table: the peer may have an outdated address for this node and be
            // unable to dial it.
            Purpose::Introduction if !table.is_empty() => {
                out.push_introduction(&ours)?;
                out.push_members(ours.identity, table.records())
            }
            Purpose::Introduction => out.push_introduction(&ours),
            Purpose::PeerConnection => out.push_hello(&ours),
            Purpose::Snapshots => out.push_snapshot_hello(&ours),
        }
    };
    // Read while writing. A member table may exceed the socket buffers, so two sides that only
    // write would deadlock.
    let writing = write(env, &mut writer, version, greeting);
    let (written, read) = join(writing, read_frame(env, &mut reader)).await;
    let (frame, received, decoder) = match (read, written) {
        (Err(_), Err(error)) => return Err(error.into()),
        (read, _) => read?,
    };
    manager.judge_distance(address, env.now().saturating_sub(began));
    match frame {
        Frame::HelloReply(HelloReply::Accepted(theirs)) => match manager.foreign_answer(&theirs) {
            Some(text) => {
                let (peer, reason) = (address.to_owned(), RefuseReason::Cluster);
                Err(DialError::Refused { peer, reason, text })
            }
            None => {
                manager.note_acceptance(theirs.node);
                // A peer on an old copy learns of that once it greets this node, and is refused.
                let obstacle = manager.old_copy(&theirs);
                match obstacle.or_else(|| manager.note_floor(&theirs, decoder.floor(), purpose)) {
                    Some(text) => Err(DialError::Busy(text)),
                    None => Ok((theirs, reader, writer, received)),
                }
            }
        },
        Frame::HelloReply(HelloReply::Refused { reason: RefuseReason::Busy, text }) => {
            Err(DialError::Busy(text))
        }
        Frame::HelloReply(HelloReply::Refused { reason, text }) => {
            let text = manager.explain_refusal(reason, text);
            Err(DialError::Refused { peer: address.to_owned(), reason, text })
        }
        other => Err(DialError::BadFrame(format!("{other:?}"))),
    }
}
