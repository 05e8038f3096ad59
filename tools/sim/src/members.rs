//! A simulated node's cluster identity and member table. Runs the real membership logic on a file
//! that is replaced atomically.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::future::poll_fn;
use std::pin::pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::Context;
use std::time::Duration;

use coracle_base::NodeId;
use coracle_base::env::Env;
use coracle_engine::AdminError;
use coracle_engine::core::{Mailbox, MemberUpdate, MemberView, MembershipEvent, MembershipEvents};
use coracle_engine::transport::members::{
    Alone, Floor, Knowledge, MemberRecord, MembershipService, Start,
};
use futures_util::future::{Either, select};

use super::env::SimEnv;

/// Client port of core 0 on every node.
pub const CLIENT_PORT: u16 = 7000;
/// Peer port of core 0 on every node.
pub const PEER_PORT: u16 = 9000;

/// Interval at which a node without a cluster checks whether to bootstrap one, and at which a full
/// mailbox is retried.
const LOOK_INTERVAL: Duration = Duration::from_millis(10);

/// The membership file on a node's disk, which outlives the process.
pub type File = Rc<RefCell<Option<Knowledge>>>;

/// A node's startup options, other than its ID.
pub struct Beginning {
    /// All nodes that will ever exist. Every node knows their addresses.
    pub nodes: Vec<NodeId>,
    /// The initial voters. Other nodes belong to no shard until a membership change adds them.
    pub voters: Vec<NodeId>,
    /// The number that identifies the node's disk.
    pub disk: u128,
    /// Whether the operator has declared this the first start of a single-node cluster.
    pub ordered: bool,
    /// How long the node waits for contact from others before it bootstraps a cluster.
    pub found_after: Duration,
}

/// Creates the membership service of a starting process.
#[must_use]
pub fn open(own: NodeId, beginning: Beginning, file: &File) -> MembershipService {
    let Beginning { nodes, voters, disk, ordered, found_after } = beginning;
    let first = || {
        let mut known = Knowledge::default();
        known.member_table_mut().merge(nodes.into_iter().map(record));
        known
    };
    let found = file.borrow().clone().unwrap_or_else(first);
    let start = Start {
        own: MemberRecord { incarnation: Some(disk), ..record(own) },
        named: voters.iter().copied().map(record).collect(),
        alone: if ordered { Alone::Ordered } else { Alone::Waits },
        found_after,
    };
    let service = MembershipService::new(Some(found), voters, start);
    file.replace(Some(service.knowledge().clone()));
    service
}

fn record(id: NodeId) -> MemberRecord {
    let host = format!("n{id}");
    MemberRecord::new(id, (&host, CLIENT_PORT), (&host, PEER_PORT))
}

/// Returns the membership update for the cores of a process. With `is_upgrading`, the update never
/// reports the cluster upgrade as complete.
#[must_use]
pub fn update(service: &MembershipService, is_upgrading: bool) -> MemberUpdate {
    let (identity, table) = (&service.knowledge().identity, service.knowledge().member_table());
    let own = service.own();
    let others = table.members().filter(|record| record.id != own.id);
    let view = |record: &MemberRecord| MemberView {
        id: record.id,
        client_host: record.client_host.clone(),
        client_port: record.client_port,
        peer_host: record.peer_host.clone(),
        peer_port: record.peer_port,
        cores: None,
        protocol: None,
        up: false,
    };
    let members = others.chain([own]).map(view).collect();
    let mut table = table.clone();
    if is_upgrading {
        table.set_floor(Floor::new(table.floor().committed(), Floor::default().complete()));
    }
    MemberUpdate::new(*identity, Arc::new(table), members)
}

/// Runs the membership service for the lifetime of the process.
pub async fn keep(
    env: SimEnv,
    mut service: MembershipService,
    file: File,
    events: MembershipEvents,
    mailboxes: Vec<Mailbox>,
    until_upgrade: Duration,
) {
    let (began, mut formed) = (env.now(), BTreeSet::new());
    let mut untold: Vec<Mailbox> = Vec::new();
    let mut is_upgrading = !until_upgrade.is_zero();
    let mut told = Arc::new(update(&service, is_upgrading));
    loop {
        let random = || u128::from(env.random()) << 64 | u128::from(env.random());
        let now = env.now() - began;
        let timeout = match untold.is_empty() && told.identity.is_some() {
            true => is_upgrading.then(|| until_upgrade.saturating_sub(now).max(LOOK_INTERVAL)),
            false => Some(LOOK_INTERVAL),
        };
        let event = next(&env, &events, timeout).await;
        std::iter::from_fn(|| events.next_report()).for_each(|report| service.report(report));
        match event {
            Some(MembershipEvent::Heard { from, protocol, list }) => {
                service.hear(now, (from, protocol), list);
            }
            Some(MembershipEvent::Formed(core)) => {
                formed.insert(core);
                if formed.len() == mailboxes.len() {
                    service.note_formed();
                }
            }
            Some(MembershipEvent::Add { record, answer }) => {
                let added = service.add(record).map_err(|_| AdminError::TooManyMembers);
                let _ = answer.send(added);
            }
            Some(MembershipEvent::Remove { id, answer }) => {
                let removed = service.remove(id).ok_or(AdminError::UnknownMember(id));
                let _ = answer.send(removed);
            }
            Some(MembershipEvent::AskWaiting(answer)) => drop(answer.send(None)), // unused here
            Some(MembershipEvent::Stop) => return,
            None => service.look(now, random),
        }
        service.advance_upgrade();
        if service.is_misknown() {
            let _ = service.announce();
        }
        let upgrades_now = is_upgrading && env.now() - began >= until_upgrade;
        is_upgrading &= !upgrades_now;
        if upgrades_now || file.borrow().as_ref() != Some(service.knowledge()) {
            file.replace(Some(service.knowledge().clone()));
            told = Arc::new(update(&service, is_upgrading));
            untold.clone_from(&mailboxes);
        }
        untold.retain(|mailbox| !mailbox.update_members(told.clone()));
    }
}

/// Returns the next event, or `None` after `timeout`.
async fn next(
    env: &SimEnv,
    events: &MembershipEvents,
    timeout: Option<Duration>,
) -> Option<MembershipEvent> {
    let mut arrived = pin!(poll_fn(|cx: &mut Context<'_>| events.poll_next(cx)));
    let Some(timeout) = timeout else { return Some(arrived.await) };
    match select(arrived.as_mut(), pin!(env.sleep(timeout))).await {
        Either::Left((event, _)) => Some(event),
        Either::Right(_) => None,
    }
}
