//! The messages between balancers. `docs/wire-format.md` describes their layout.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::{Buf as _, BufMut as _, Bytes, BytesMut};
use coracle_base::{NodeId, ShardId, Term};
use coracle_raft::membership::NodeSet;

use super::survey::Report;
use crate::identity::ClusterUuid;
use crate::limits::{BALANCER_ORDERS_MAX, MEMBER_RECORDS_MAX};
use crate::placement::{Action, Directives, NodeRole, Settings, Shard, Zone};

const VERSION: u8 = 1;

/// Maximum length of a list of nodes.
const NODES_MAX: usize = 2 * MEMBER_RECORDS_MAX;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Request {
    pub(super) cluster: ClusterUuid,
    pub(super) from: NodeId,
    pub(super) to: NodeId,
    pub(super) body: Body,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Body {
    /// Passes on the sender's directives. The reply is [`Shared`].
    Share { directives: Directives, wants_report: bool },
    /// The reply is one byte, which is 1 if any order succeeded.
    Orders(Orders),
}

/// The result of a round, for one member.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Orders {
    pub(super) summary: Summary,
    /// How long nodes have been unreachable.
    pub(super) down: BTreeMap<NodeId, Duration>,
    pub(super) orders: Vec<Order>,
}

/// See [`Activity`](crate::placement::Activity).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Summary {
    pub(super) is_balanced: bool,
    pub(super) is_obstructed: bool,
    pub(super) moves: u32,
}

/// A step, and the members of the shard that it was planned for.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Order {
    pub(super) shard: ShardId,
    pub(super) voters: NodeSet,
    pub(super) learners: NodeSet,
    pub(super) action: Action,
}

/// The reply to [`Body::Share`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Shared {
    /// The node's directives, merged with those of the request.
    pub(super) directives: Directives,
    /// Whether the directives of the request are on the node's disk.
    pub(super) is_stored: bool,
    pub(super) report: Option<Report>,
}

impl Request {
    pub(super) fn encode(&self) -> Bytes {
        let mut out = Writer::default();
        out.0.put_u8(VERSION);
        out.0.put_u128_le(self.cluster.to_bits());
        out.node(self.from);
        out.node(self.to);
        match &self.body {
            Body::Share { directives, wants_report } => {
                out.0.put_u8(if *wants_report { 2 } else { 1 });
                out.directives(directives);
            }
            Body::Orders(Orders { summary, down, orders }) => {
                out.0.put_u8(3);
                out.flag(summary.is_balanced);
                out.flag(summary.is_obstructed);
                out.0.put_u32_le(summary.moves);
                out.list(down.iter(), |out, (node, time)| {
                    out.node(*node);
                    out.time(*time);
                });
                out.list(orders.iter(), Writer::order);
            }
        }
        out.0.freeze()
    }

    pub(super) fn decode(bytes: Bytes) -> Option<Self> {
        let mut bytes = Reader(bytes);
        bytes.u8().filter(|version| *version == VERSION)?;
        let cluster = ClusterUuid::from_bits(bytes.0.try_get_u128_le().ok()?);
        let (from, to) = (bytes.node()?, bytes.node()?);
        let body = match bytes.u8()? {
            kind @ (1 | 2) => {
                Body::Share { directives: bytes.directives()?, wants_report: kind == 2 }
            }
            3 => Body::Orders(Orders {
                summary: Summary {
                    is_balanced: bytes.flag()?,
                    is_obstructed: bytes.flag()?,
                    moves: bytes.u32()?,
                },
                down: bytes.list(NODES_MAX, |bytes| Some((bytes.node()?, bytes.time()?)))?,
                orders: bytes.list(BALANCER_ORDERS_MAX, Reader::order)?,
            }),
            _ => return None,
        };
        bytes.0.is_empty().then_some(Self { cluster, from, to, body })
    }
}

impl Shared {
    pub(super) fn encode(&self) -> Bytes {
        let mut out = Writer::default();
        out.directives(&self.directives);
        out.flag(self.is_stored);
        if let Some(report) = &self.report {
            out.list(report.zone.as_deref().unwrap_or("").bytes(), |out, it| out.0.put_u8(it));
            out.0.put_u16_le(report.cores);
            out.flag(report.has_room);
            out.0.put_i8(report.priority);
            out.flag(report.spreads_leaders);
            out.nodes(&report.reaches);
            out.list(report.shards.iter(), |out, (term, shard)| {
                out.0.put_u32_le(shard.id.0);
                out.0.put_u64_le(term.0);
                out.nodes(&shard.voters);
                out.nodes(&shard.learners);
                out.nodes(&shard.caught_up);
                out.0
                    .put_u8((shard.replicas.unwrap_or(0) as u8) << 1 | u8::from(shard.is_changing));
                out.0.put_u64_le(shard.bytes);
            });
        }
        out.0.freeze()
    }

    /// Decodes the reply of node `from`.
    pub(super) fn decode(from: NodeId, bytes: Bytes) -> Option<Self> {
        let mut bytes = Reader(bytes);
        let (directives, is_stored) = (bytes.directives()?, bytes.flag()?);
        let report = if bytes.0.is_empty() { None } else { Some(bytes.report(from)?) };
        bytes.0.is_empty().then_some(Self { directives, is_stored, report })
    }
}

/// Decodes a request or a reply, and encodes it again.
pub fn reencode(message: Bytes) -> Option<Bytes> {
    let request = Request::decode(message.clone()).map(|request| request.encode());
    request.or_else(|| Some(Shared::decode(NodeId(1), message)?.encode()))
}

#[derive(Default)]
struct Writer(BytesMut);

impl Writer {
    fn flag(&mut self, flag: bool) {
        self.0.put_u8(flag.into());
    }

    fn node(&mut self, node: NodeId) {
        self.0.put_u64_le(node.0);
    }

    fn time(&mut self, time: Duration) {
        self.0.put_u64_le(u64::try_from(time.as_millis()).unwrap_or(u64::MAX));
    }

    fn list<T>(&mut self, items: impl ExactSizeIterator<Item = T>, put: impl Fn(&mut Self, T)) {
        self.0.put_u32_le(items.len() as u32);
        items.for_each(|item| put(self, item));
    }

    fn nodes(&mut self, nodes: &NodeSet) {
        self.list(nodes.iter(), Self::node);
    }

    fn directives(&mut self, directives: &Directives) {
        let (version, settings) = directives.settings;
        self.0.put_u32_le(version);
        self.flag(settings.is_enabled);
        self.0.put_u32_le(settings.replicas.unwrap_or(0) as u32);
        self.time(settings.dead_after);
        self.0.put_u32_le(settings.moves_max as u32);
        self.list(directives.roles.iter(), |out, (node, (version, role))| {
            out.node(*node);
            out.0.put_u32_le(*version);
            out.0.put_u8(*role as u8);
        });
    }

    fn order(&mut self, order: &Order) {
        self.0.put_u32_le(order.shard.0);
        self.nodes(&order.voters);
        self.nodes(&order.learners);
        let (kind, node, replaces) = match order.action {
            Action::AddLearner(node) => (1, node, None),
            Action::Promote { learner, replaces } => (2, learner, replaces),
            Action::Remove(node) => (3, node, None),
            Action::Transfer(node) => (4, node, None),
        };
        self.0.put_u8(kind);
        self.node(node);
        self.node(replaces.unwrap_or_default());
    }
}

struct Reader(Bytes);

impl Reader {
    fn u8(&mut self) -> Option<u8> {
        self.0.try_get_u8().ok()
    }

    fn u32(&mut self) -> Option<u32> {
        self.0.try_get_u32_le().ok()
    }

    fn u64(&mut self) -> Option<u64> {
        self.0.try_get_u64_le().ok()
    }

    fn flag(&mut self) -> Option<bool> {
        self.u8().filter(|flag| *flag <= 1).map(|flag| flag == 1)
    }

    fn node(&mut self) -> Option<NodeId> {
        self.u64().map(NodeId)
    }

    fn time(&mut self) -> Option<Duration> {
        self.u64().map(Duration::from_millis)
    }

    fn list<T, C: FromIterator<T>>(
        &mut self,
        max: usize,
        get: impl Fn(&mut Self) -> Option<T>,
    ) -> Option<C> {
        let count = self.u32().filter(|count| *count as usize <= max)?;
        (0..count).map(|_| get(self)).collect()
    }

    fn nodes(&mut self) -> Option<NodeSet> {
        self.list(NODES_MAX, Self::node)
    }

    fn directives(&mut self) -> Option<Directives> {
        let version = self.u32()?;
        let settings = Settings {
            is_enabled: self.flag()?,
            replicas: Some(self.u32()? as usize).filter(|replicas| *replicas > 0),
            dead_after: self.time()?,
            moves_max: self.u32()? as usize,
        };
        settings.validate().ok()?;
        let roles = self.list(NODES_MAX, |bytes| {
            Some((bytes.node()?, (bytes.u32()?, *NodeRole::ALL.get(usize::from(bytes.u8()?))?)))
        })?;
        Some(Directives { settings: (version, settings), roles })
    }

    fn order(&mut self) -> Option<Order> {
        let (shard, voters, learners) = (ShardId(self.u32()?), self.nodes()?, self.nodes()?);
        let action = match (self.u8()?, self.node()?, Some(self.node()?).filter(|id| id.0 > 0)) {
            (1, node, None) => Action::AddLearner(node),
            (2, learner, replaces) => Action::Promote { learner, replaces },
            (3, node, None) => Action::Remove(node),
            (4, node, None) => Action::Transfer(node),
            _ => return None,
        };
        Some(Order { shard, voters, learners, action })
    }

    fn report(&mut self, leader: NodeId) -> Option<Report> {
        let zone = String::from_utf8(self.list(self.0.len(), Self::u8)?).ok()?;
        Some(Report {
            zone: Some(zone).filter(|zone| zone.parse::<Zone>().is_ok()),
            cores: self.0.try_get_u16_le().ok()?,
            has_room: self.flag()?,
            priority: self.0.try_get_i8().ok()?,
            spreads_leaders: self.flag()?,
            reaches: self.nodes()?,
            shards: self.list(self.0.len(), |bytes| {
                let (id, term) = (ShardId(bytes.u32()?), Term(bytes.u64()?));
                let (voters, learners, caught_up) =
                    (bytes.nodes()?, bytes.nodes()?, bytes.nodes()?);
                let (flags, bytes) = (bytes.u8()?, bytes.u64()?);
                let is_changing = flags & 1 == 1;
                let replicas = Some(usize::from(flags >> 1)).filter(|replicas| *replicas > 0);
                let shard =
                    Shard { id, leader, voters, learners, caught_up, is_changing, replicas, bytes };
                Some((term, shard))
            })?,
        })
    }
}

#[cfg(test)]
mod tests;
