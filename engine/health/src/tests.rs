//! A table of situations and what the model makes of each, and properties of arbitrary reports.
#![allow(clippy::unwrap_used)]

use proptest::prelude::*;

use super::*;
use crate::problem::Kind::*;
use crate::problem::Status::{Degraded, Healthy, Unavailable, Warning};

const NOW: u64 = 1_800_000_000;
const DAY: u64 = 86_400;
const CREATED: u32 = 1_000_001;

/// A cluster in which node 1 leads shard 0, node 2 leads shard 1, and so on.
#[derive(Clone, Debug)]
struct World(Observation);

impl World {
    fn of(size: u64) -> Self {
        let ids = || 1..=size;
        let replica = |leader: u64| Replicas {
            shards: vec![leader as u32 - 1],
            state: State::CaughtUp,
            leader: Some(leader),
            voters: ids().collect(),
            ..Replicas::default()
        };
        let report = |node| Report {
            node,
            cores: vec![CoreReport::default()],
            links: ids().filter(|id| *id != node).map(|id| (id, Link::Up)).collect(),
            replicas: ids().map(replica).collect(),
            absent_shards: Some(Vec::new()),
            ..Report::default()
        };
        Self(Observation {
            shards: size as u32,
            members: ids().map(|id| (id, format!("db{id}:8001"))).collect(),
            reports: ids().map(|id| (id, Ok(report(id)))).collect(),
            unix_s: NOW,
        })
    }

    fn node(mut self, id: u64, change: impl FnOnce(&mut Report)) -> Self {
        change(self.0.reports.get_mut(&id).unwrap().as_mut().unwrap());
        self
    }

    fn replicas(self, id: u64, change: impl Fn(&mut Replicas)) -> Self {
        self.node(id, |report| report.replicas.iter_mut().for_each(change))
    }

    fn everywhere(mut self, change: impl Fn(&mut Replicas)) -> Self {
        self.0.reports.values_mut().flatten().flat_map(|it| &mut it.replicas).for_each(change);
        self
    }

    /// Makes node 1 the leader of all shards.
    fn led_by_first(self) -> Self {
        self.everywhere(|replicas| replicas.leader = Some(1))
    }

    fn leaderless(self) -> Self {
        self.everywhere(|replicas| (replicas.leader, replicas.state) = (None, State::Behind))
    }

    fn in_state(self, id: u64, state: State) -> Self {
        self.led_by_first().replicas(id, |replicas| replicas.state = state)
    }

    fn down(mut self, id: u64) -> Self {
        self.0.reports.remove(&id);
        let links = self.0.reports.values_mut().flatten().filter_map(|it| it.links.get_mut(&id));
        links.for_each(|link| *link = Link::Down);
        self.led_by_first()
    }

    /// Breaks a link. Each end loses contact with the shards that the other leads.
    fn cut(self, a: u64, b: u64) -> Self {
        [(a, b), (b, a)].into_iter().fold(self, |world, (from, to)| {
            world.node(from, |report| {
                report.links.insert(to, Link::Failed);
                for replicas in report.replicas.iter_mut().filter(|it| it.leader == Some(to)) {
                    (replicas.leader, replicas.state) = (None, State::Behind);
                }
            })
        })
    }

    fn blocked(self, id: u64, core: CoreReport) -> Self {
        self.led_by_first()
            .replicas(id, |it| it.is_blocked = true)
            .node(id, |it| it.cores[0] = core)
    }

    fn certificate(self, expires_unix_s: u64) -> Self {
        let (role, file) = ("node".to_owned(), "node.crt".to_owned());
        self.node(2, |it| it.certificates.push(Certificate { role, file, expires_unix_s }))
    }

    /// Removes node 3 from the cluster. It keeps running, and the others ignore it.
    fn without_third(self) -> Self {
        let mut world = self.led_by_first().everywhere(|replicas| replicas.voters = vec![1, 2]);
        world.0.members.remove(&3);
        world.0.reports.values_mut().flatten().for_each(|it| it.links.retain(|id, _| *id != 3));
        world.replicas(3, |it| (it.leader, it.state) = (None, State::Behind)).node(3, |report| {
            report.is_removed = true;
            report.links.values_mut().for_each(|link| *link = Link::Down);
        })
    }

    /// Keeps only the report of `id`, as its own health checks do.
    fn seen_from(mut self, id: u64) -> Self {
        self.0.reports.retain(|node, _| *node == id);
        self
    }

    fn text(&self) -> String {
        let health = assess(&self.0);
        let problems = health.problems.iter().map(|it| format!("\n{} {}", it.text, it.advice));
        health.summary.clone() + &problems.collect::<String>()
    }

    fn failing(&self, least: Severity) -> Vec<u64> {
        let assessment = examine(&self.0, |_| NameMap::new());
        let fails = |id: &u64| assessment.failures_of(*id, least).next().is_some();
        self.0.reports.keys().copied().filter(fails).collect()
    }

    fn safe_to_stop(&self) -> Vec<u64> {
        self.0
            .members
            .keys()
            .copied()
            .filter(|id| check_stop(&self.0, &[*id].into()).is_ok())
            .collect()
    }
}

fn usage(used_mib: u64, limit_mib: u64) -> Usage {
    Usage { used_bytes: used_mib << 20, limit_bytes: limit_mib << 20 }
}

/// A situation; its status, problems and tolerated failures; the nodes that are not ready; the nodes
/// that are safe to stop; and a part of the text.
type Row =
    (World, Status, &'static [Kind], Option<usize>, &'static [u64], &'static [u64], &'static str);

#[rustfmt::skip]
fn situations() -> Vec<Row> {
    let three = || World::of(3);
    let full = || CoreReport { disk_is_full: true, ..CoreReport::default() };
    let stalled = CoreReport { disk_is_stalled: true, ..CoreReport::default() };
    let failed = CoreReport { log_failure: Some("EIO".to_owned()), ..CoreReport::default() };
    let silent = |mut world: World| { world.0.reports.insert(3, Err("too old".to_owned())); world };
    let drained = |world: World, id| world.led_by_first().node(id, |it| it.is_drained = true);
    let wiped = |world: World, id| world.replicas(id, |it| it.state = State::Recovering);
    let stopped = |world: World, id| world.replicas(id, |it| (it.state, it.reason, it.leader) = (State::Stopped, Some("it panicked".to_owned()), None));
    let log_failed = |world: World| stopped(world.blocked(2, failed.clone()), 2).node(2, |it| it.links.values_mut().for_each(|link| *link = Link::Down)).node(1, |it| _ = it.links.insert(2, Link::Down));
    let fourth = |state, voters: &[u64]| World::of(4).led_by_first().everywhere(|it| it.voters = vec![1, 2, 3]).replicas(4, |it| (it.state, it.leader, it.voters) = (state, None, voters.to_vec()));
    let joint = || World::of(4).led_by_first().everywhere(|it| (it.voters, it.outgoing) = (vec![1, 2, 4], vec![1, 2, 3]));
    let not_a_member = |mut world: World| { world.0.members.remove(&3); world };
    let lacking = |world: World, ids: &[u64]| ids.iter().fold(world, |world, id| world.node(*id, |it| it.absent_shards = Some(vec![CREATED])));
    let held = |voters: &[u64], leader| lacking(three(), &[2, 3]).node(1, |it| it.replicas.push(Replicas { shards: vec![CREATED], state: State::CaughtUp, leader, voters: voters.to_vec(), ..Replicas::default() }));
    let suspended = |world: World, ids: &[u64]| ids.iter().fold(world.led_by_first(), |world, id| world.replicas(*id, |it| (it.state, it.reason, it.leader) = (State::Suspended, Some("it cannot read entry 7".to_owned()), None)));
    let diverged = |world: World, id, shard, index, odd: &[u64]| world.node(id, |it| it.diverged.push(Divergence { shard, index, odd: odd.to_vec() }));
    let skips = Skips { count: 3, first: 5, last: 9, reason: "missing field".to_owned() };
    vec![
        (three(), Healthy, &[], Some(1), &[], &[1, 2, 3], "All voters are caught up. Any one node may fail."),
        (World::of(1), Healthy, &[], Some(0), &[], &[], "One more failure can stop writes."),
        (World::of(4), Healthy, &[], Some(1), &[], &[1, 2, 3, 4], "Any one node"),
        (World::of(5), Healthy, &[], Some(2), &[], &[1, 2, 3, 4, 5], "Any 2 nodes"),
        (joint(), Healthy, &[], Some(1), &[], &[1, 2, 3, 4], "Any one node"),
        (drained(drained(three(), 2), 3), Healthy, &[], Some(0), &[], &[2, 3], "One more failure"),
        // Replicas.
        (three().in_state(3, State::Behind), Degraded, &[ReplicasBehind], Some(0), &[3], &[3], "Under-replicated: 3 of 3 shards. One more failure can stop writes.\nNode 3 is behind in shards 0-2."),
        (three().replicas(3, |it| if it.shards == [1] { it.state = State::Behind }), Degraded, &[ReplicasBehind], Some(0), &[3], &[3], "Under-replicated: 1 of 3 shards."),
        (World::of(5).in_state(3, State::Behind), Degraded, &[ReplicasBehind], Some(1), &[3], &[1, 2, 3, 4, 5], "Any one node"),
        (three().led_by_first().node(3, |it| it.replicas.clear()), Degraded, &[ReplicasBehind], Some(0), &[3], &[3], "Node 3 is behind"),
        (three().in_state(3, State::Recovering), Degraded, &[ReplicasRecovering], Some(0), &[3], &[3], "does not vote"),
        (stopped(three().led_by_first(), 3), Degraded, &[ReplicasStopped], Some(0), &[3], &[3], "Node 3 has stopped in shards 0-2: it panicked."),
        // Node 4 was never in these shards, left them while it was down, or is a new learner.
        (fourth(State::Recovering, &[]), Healthy, &[], Some(1), &[], &[1, 2, 3, 4], "All voters"),
        (fourth(State::Behind, &[1, 2, 4]), Healthy, &[], Some(1), &[], &[1, 2, 3, 4], "All voters"),
        (fourth(State::Recovering, &[]).replicas(1, |it| it.learners = vec![4]), Degraded, &[ReplicasRecovering], Some(1), &[4], &[1, 2, 3, 4], "Node 4 is new"),
        // A created shard is on one node, is being deleted, or has lost replicas.
        (held(&[1], Some(1)), Healthy, &[], Some(0), &[], &[2, 3], "All voters"),
        (lacking(three(), &[2, 3]), Healthy, &[], Some(1), &[], &[1, 2, 3], "All voters"),
        (lacking(three(), &[1, 2, 3]), Unavailable, &[NoQuorum], Some(0), &[], &[1, 2, 3], "bring back a lost disk, or delete these shards"),
        (lacking(three(), &[1, 2]).node(3, |it| it.absent_shards = None), Unavailable, &[NoQuorum], Some(0), &[], &[1, 2, 3], "writes fail in shard 1000001"),
        (lacking(three().down(3), &[1, 2]), Unavailable, &[NoQuorum, NodeDown], Some(0), &[], &[3], "writes fail in shard 1000001. Start node 3"),
        (held(&[1, 2], None).node(3, |it| it.unfinished_shards = vec![CREATED]), Healthy, &[], Some(1), &[], &[1, 2, 3], "All voters"),
        (held(&[1, 2], None), Unavailable, &[NoQuorum, ReplicasRecovering], Some(0), &[1, 2], &[3], "Node 2 is new or has lost data in shard 1000001"),
        // State machines.
        (suspended(three(), &[3]), Degraded, &[ReplicasSuspended], Some(1), &[3], &[1, 2, 3], "Node 3 is suspended in shards 0-2: it cannot read entry 7."),
        (suspended(three(), &[2, 3]), Degraded, &[ReplicasSuspended, ReplicasSuspended], Some(0), &[2, 3], &[2, 3], "One more failure"),
        (suspended(three().down(3), &[2]), Degraded, &[NodeDown, ReplicasSuspended], Some(0), &[2], &[3], "Under-replicated"),
        (suspended(three().down(3), &[1, 2]), Unavailable, &[NodeDown, ReplicasSuspended, ReplicasSuspended, NoLeader], Some(0), &[1, 2], &[1, 2, 3], "all reachable voters are suspended"),
        (diverged(diverged(diverged(three(), 1, 2, 30, &[1, 3]), 2, 2, 64, &[3]), 3, 2, 98, &[3]), Degraded, &[ReplicasDiverged], Some(1), &[], &[1, 2, 3], "Replicas differ in shard 2: at index 64, node 3 differs from the majority."),
        (diverged(diverged(three(), 1, 1, 30, &[1, 2, 3]), 2, 0, 64, &[1, 2, 3]), Degraded, &[ReplicasDiverged], Some(1), &[], &[1, 2, 3], "shards 0-1. Shard 0: at index 64, nodes 1, 2 and 3 agree with no majority."),
        (three().node(2, |it| it.unreadable = [(1, "corrupt".to_owned())].into()), Warning, &[FilesUnreadable], Some(1), &[], &[1, 2, 3], "Node 2 cannot read stored data in shard 1: corrupt."),
        (three().node(2, |it| it.stuck_messages = [(1, "the link to \"b\" is stopped".into())].into()), Warning, &[MessagesStuck], Some(1), &[], &[1, 2, 3], "Messages are stuck in shard 1: the link to \"b\" is stopped."),
        (three().node(2, |it| it.holding_readers = [(1, "the reader \"a\" holds 20 MiB".into())].into()), Warning, &[ReaderBehind], Some(1), &[], &[1, 2, 3], "Unread events pile up in shard 1: the reader \"a\" holds 20 MiB."),
        (three().node(2, |it| it.refusing = [(0, "busy".into()), (1, "full".into()), (2, "full".into())].into()), Warning, &[WritesRefused, WritesRefused], Some(1), &[], &[1, 2, 3], "Writes are refused in shards 1-2: full."),
        (three().node(2, |it| it.late_timers = [(1, 30)].into()), Warning, &[TimersLate], Some(1), &[], &[1, 2, 3], "Timers are late in shard 1: the next was due 30"),
        (three().node(2, |it| it.commands_in_log = [1, 2].into()), Warning, &[CommandsInLog], Some(1), &[], &[1, 2, 3], "Node 2 still has commands in the log of shards 1-2."),
        (three().node(2, |it| it.large_fields = [(1, "`Book` has 20 KiB".into())].into()), Warning, &[LargeFields], Some(1), &[], &[1, 2, 3], "Fields are large on node 2 in shard 1: `Book` has 20 KiB."),
        (three().node(2, |it| it.full_feeds = vec![1]), Warning, &[FeedFull], Some(1), &[], &[1, 2, 3], "Writes fail in shard 1, because the feed has reached its limit."),
        (three().node(2, |it| it.failing_snapshots = [(1, "too deep".to_owned())].into()), Warning, &[SnapshotsFailing], Some(1), &[], &[1, 2, 3], "Snapshots fail on node 2 in shard 1: too deep."),
        (three().node(2, |it| it.upgrade.failed = [(1, FailedRehearsal { version: 2, reason: "too large".to_owned(), is_excluded: false })].into()), Warning, &[RehearsalFailed], Some(1), &[], &[1, 2, 3], "The rehearsal of machine version 2 fails in shard 1: too large."),
        (three().node(2, |it| it.skipped = [(1, skips)].into()), Warning, &[CommandsSkipped], Some(1), &[], &[1, 2, 3], "Node 2 has skipped commands in shard 1: 3 from index 5 to 9 (missing field)."),
        (three().node(2, |it| it.machines = vec![MachineVersion { supported: 2, in_effect: 1, ..MachineVersion::default() }]), Healthy, &[], Some(1), &[], &[1, 2, 3], ""),
        // Nodes and links.
        (three().down(3), Degraded, &[NodeDown], Some(0), &[], &[3], "Node 3 is down or unreachable at db3:8001. Start it or check the network. If it is lost, use coraclectl replace."),
        (joint().down(4), Degraded, &[NodeDown], Some(0), &[], &[3, 4], "One more failure"),
        (three().cut(1, 3), Degraded, &[LinkDown, NoContact, NoContact], Some(0), &[1, 3], &[], "The link between nodes 1 and 3 is down."),
        (three().everywhere(|it| it.leader = Some(2)).cut(1, 3), Degraded, &[LinkDown], Some(0), &[], &[1, 3], "between db1:8001 and db3:8001"),
        (three().cut(1, 3).seen_from(1), Degraded, &[LinkDown, NoContact], Some(0), &[1], &[], "Node 1 has no contact with the leader of shard 2."),
        (three().led_by_first().cut(3, 1).cut(3, 2), Degraded, &[LinkDown, NoContact], Some(0), &[3], &[3], "The links from node 3 to nodes 1 and 2 are down."),
        (silent(three()), Degraded, &[NoReport], None, &[], &[3], "Node 3 is connected, but sends no health report: too old."),
        (three().node(1, |it| it.flapping = [(3, 4)].into()), Warning, &[Flapping], Some(1), &[], &[1, 2, 3], "Node 3 keeps failing: contact was lost 4 times"),
        (three().without_third(), Warning, &[Removed], Some(0), &[3], &[], "Node 3 was removed"),
        (three().without_third().seen_from(3), Unavailable, &[Removed], None, &[3], &[], "Node 3 was removed"),
        (not_a_member(three().down(3)), Degraded, &[FormerMember], Some(0), &[], &[], "Node 3 is not a member, but is still a voter"),
        (three().seen_from(1).node(1, |it| it.waits_for = Some("node 2".to_owned())), Unavailable, &[NoCluster], None, &[1], &[], "No cluster yet on node 1: node 2"),
        // Outages.
        (three().down(2).down(3).leaderless(), Unavailable, &[NoQuorum, NodeDown, NodeDown], Some(0), &[1], &[], "No quorum: writes fail in shards 0-2. Start nodes 2 and 3"),
        (three().down(2).down(3), Unavailable, &[NoQuorum, NodeDown, NodeDown], Some(0), &[1], &[], "Writes fail in 3 of 3 shards."),
        (wiped(wiped(three().leaderless(), 2), 3), Unavailable, &[NoQuorum, ReplicasRecovering, ReplicasRecovering], Some(0), &[1, 2, 3], &[], "Too few voters have their data."),
        (stopped(stopped(three().leaderless(), 2), 3), Unavailable, &[NoQuorum, ReplicasStopped, ReplicasStopped], Some(0), &[1, 2, 3], &[2, 3], "Too many replicas have stopped"),
        (three().leaderless(), Unavailable, &[NoLeader], Some(0), &[1, 2, 3], &[], "An election takes"),
        (drained(drained(three().down(3), 1), 2).leaderless(), Unavailable, &[NodeDown, NoLeader], Some(0), &[1, 2], &[], "were drained. Restart one"),
        // Disks, memory and certificates.
        (three().node(2, |it| it.cores[0].disk = usage(84, 100)), Healthy, &[], Some(1), &[], &[1, 2, 3], ""),
        (three().node(2, |it| it.cores[0].disk = usage(85, 100)), Warning, &[DiskNearlyFull], Some(1), &[], &[1, 2, 3], "Core 0 of node 2 is running out of disk space: 85 of 100 MiB"),
        (three().blocked(2, full()), Degraded, &[DiskFull], Some(0), &[], &[2], "for lack of space"),
        (three().blocked(1, full()), Unavailable, &[DiskFull], Some(0), &[], &[1], "Writes fail"),
        (three().blocked(2, full()).blocked(3, full()), Unavailable, &[DiskFull, DiskFull], Some(0), &[], &[], "Writes fail"),
        (three().blocked(2, stalled), Degraded, &[DiskStalled], Some(0), &[2], &[2], "no response from its disk"),
        (log_failed(three()), Degraded, &[LogFailed, ReplicasStopped], Some(0), &[2], &[2], "cannot write its log: EIO."),
        (log_failed(three().down(3)), Unavailable, &[NoQuorum, LogFailed, NodeDown, ReplicasStopped], Some(0), &[1, 2], &[2], "Start node 3"),
        (three().node(2, |it| (it.cores[0].is_hung, it.replicas) = (true, Vec::new())), Degraded, &[CoreHung], None, &[2], &[2], "Core 0 of node 2 does not answer."),
        (three().node(2, |it| it.memory = usage(900, 0)), Healthy, &[], Some(1), &[], &[1, 2, 3], ""),
        (three().node(2, |it| it.memory = usage(900, 1000)), Warning, &[MemoryNearlyFull], Some(1), &[], &[1, 2, 3], "900 of 1,000 MiB"),
        (three().node(2, |it| it.memory = usage(1000, 1000)), Unavailable, &[MemoryFull], Some(0), &[], &[1, 2, 3], "CONFIG SET maxmemory"),
        (three().certificate(NOW + 31 * DAY), Healthy, &[], Some(1), &[], &[1, 2, 3], ""),
        (three().certificate(NOW + 21 * DAY), Warning, &[CertificateExpiring], Some(1), &[], &[1, 2, 3], "node.crt on node 2 expires in 21 days."),
        (three().node(2, |it| it.clock_ahead_ms = Some(-172_799_998)), Degraded, &[ClockWrong], Some(1), &[], &[1, 2, 3], "The clock of node 2 is 2 days behind the cluster's time."),
        (three().node(2, |it| it.disputes_time_with = Some(1)), Unavailable, &[TimeDisputed], Some(1), &[], &[1, 2, 3], "Node 2 disagrees with node 1 about the time"),
        (three().certificate(NOW - 7200), Degraded, &[CertificateExpired], Some(1), &[2], &[1, 2, 3], "expired 2 hours ago."),
        (three().node(2, |it| it.rejected_files = vec!["users.acl: line 3".to_owned()]), Warning, &[FileRejected], Some(1), &[], &[1, 2, 3], "Node 2 has rejected a changed file: users.acl: line 3."),
        (three().down(2).down(3).node(1, |it| it.certificate_flaw = Some("wrong host".to_owned())), Unavailable, &[CertificateInvalid, NoQuorum, NodeDown, NodeDown], Some(0), &[1], &[], "Other nodes refuse the certificate of node 1: wrong host."),
    ]
}

#[test]
fn each_situation_is_assessed_as_the_table_says() {
    for (row, (world, status, kinds, tolerated, unready, safe, part)) in
        situations().iter().enumerate()
    {
        let (health, text) = (assess(&world.0), world.text());
        let found: Vec<_> = health.problems.iter().map(|problem| problem.kind).collect();
        assert_eq!(
            (health.status, &*found, health.failures_tolerated),
            (*status, *kinds, *tolerated),
            "row {row}: {text}"
        );
        assert_eq!(world.failing(Severity::NotReady), *unready, "not ready in row {row}: {text}");
        assert_eq!(world.safe_to_stop(), *safe, "safe to stop in row {row}: {text}");
        assert!(text.contains(part), "row {row}: {text}");
    }
}

#[test]
fn the_table_and_the_alerts_cover_every_kind_of_problem() {
    let tested: BTreeSet<_> = situations().iter().flat_map(|row| row.2).copied().collect();
    assert_eq!(Vec::from_iter(tested), Kind::ALL);
    let alerts = std::fs::read_to_string(concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/../../tools/monitoring/alerts.yml"
    ));
    let alerts = alerts.unwrap();
    let selectors = alerts.split("coracle_problems{kind").skip(1);
    let alerted = selectors.flat_map(|rest| rest.split('"').nth(1).unwrap().split('|'));
    // `CoracleMemberUnreachable` covers this one, and names the member.
    let alerted: BTreeSet<_> = alerted.chain(["node_down"]).collect();
    assert_eq!(alerted, Kind::ALL.iter().map(|kind| kind.name()).collect());
}

#[test]
fn a_node_that_is_not_ready_can_tell_from_its_own_report() {
    for (row, (world, ..)) in situations().into_iter().enumerate() {
        for least in [Severity::NotReady, Severity::Failed] {
            for id in world.failing(least) {
                // A node cannot know that it has yet to receive a replica.
                let own = world.0.reports[&id].as_ref().unwrap();
                let is_missing = (own.replicas.is_empty()
                    || own.absent_shards == Some(vec![CREATED]))
                    && !own.cores[0].is_hung;
                let alone = world.clone().seen_from(id).failing(least);
                assert!(is_missing || alone == [id], "row {row}: {}", world.text());
            }
        }
    }
}

#[test]
fn only_a_hung_core_or_a_failed_log_calls_for_a_restart() {
    for (world, _, kinds, ..) in situations() {
        let needs_restart = kinds.contains(&CoreHung) || kinds.contains(&LogFailed);
        assert_eq!(world.failing(Severity::Failed), if needs_restart { vec![2] } else { vec![] });
    }
}

#[test]
fn a_refusal_to_stop_names_the_obstacle() {
    let three = || World::of(3);
    for (world, nodes, reason) in [
        (three().in_state(3, State::Behind), &[2][..], "shards 0-2: node 3 is behind"),
        (three().down(3), &[1], "shards 0-2: node 3 is down"),
        (three().cut(2, 3).in_state(2, State::Stopped), &[1], "2: node 2 has stopped its replica"),
        (three(), &[1, 2], "shards 0-2: too few voters would be left"),
        (
            three().everywhere(|it| it.leader = Some(2)).cut(1, 3),
            &[2],
            "nodes 1 and 3 are not connected",
        ),
        (three().seen_from(1), &[2], "node 3 does not report whether it is caught up"),
    ] {
        let found = check_stop(&world.0, &nodes.iter().copied().collect()).unwrap_err();
        assert!(found.reason.contains(reason), "{found:?}");
        assert_eq!(found.is_lasting, nodes.len() == 2);
    }
    assert_eq!(check_stop(&World::of(5).0, &[1, 2].into()), Ok(()));
}

#[test]
fn a_node_is_not_called_behind_for_lack_of_a_leader() {
    let states =
        |world: World| Vec::from_iter(assess(&world.0).nodes.iter().map(|it| it.state.name()));
    assert_eq!(states(World::of(3).down(2).down(3).leaderless()), ["up", "down", "down"]);
    assert_eq!(states(World::of(3).cut(1, 3)), ["behind", "up", "behind"]);
    assert_eq!(
        states(World::of(3).in_state(2, State::Stopped).seen_from(2)),
        ["connected", "failed", "connected"]
    );
}

#[test]
fn lag_is_summed_over_the_leaders() {
    let world =
        World::of(3).node(1, |it| it.lag = [(3, 40)].into()).node(2, |it| it.lag = [(3, 2)].into());
    assert_eq!(Vec::from_iter(assess(&world.0).nodes.iter().map(|it| it.lag_entries)), [0, 0, 42]);
}

#[test]
fn a_report_of_a_later_version_is_understood() {
    let json =
        r#"{"node":2,"new":1,"links":{"1":"slow"},"replicas":[{"shards":[0],"state":"moving"}]}"#;
    let report: Report = serde_json::from_str(json).unwrap();
    assert_eq!((report.links[&1], report.replicas[0].state), (Link::Down, State::Unknown));
}

/// Returns clusters of up to five nodes in which arbitrary things are wrong.
fn worlds() -> impl Strategy<Value = World> {
    let faults = prop::collection::vec((0..10, 1..=5u64, 1..=5u64), 0..5);
    (1..=5u64, faults).prop_map(|(size, faults)| {
        faults.into_iter().fold(World::of(size), |world, (fault, a, b)| {
            let is_running = |id| world.0.reports.contains_key(&id);
            match fault {
                _ if !is_running(a) => world,
                0 => world.down(a),
                1 if a != b && is_running(b) => world.cut(a, b),
                2 => world.in_state(a, State::Behind),
                3 => world.in_state(a, State::Recovering),
                4 => world.in_state(a, State::Stopped),
                5 => world.node(a, |report| report.is_drained = true),
                6 => world.node(a, |report| report.replicas.truncate(b as usize)),
                7 => world.replicas(a, |replicas| replicas.shards.push(u32::MAX)),
                8 => world.replicas(a, |it| (it.state, it.leader) = (State::Suspended, None)),
                _ => world.leaderless(),
            }
        })
    })
}

proptest! {
    #[test]
    fn the_parts_of_an_assessment_agree(world in worlds()) {
        let (health, text) = (assess(&world.0), world.text());
        let has = |kind| health.problems.iter().any(|problem| problem.kind == kind);
        prop_assert!(!has(NoQuorum) || !text.contains("coraclectl replace"), "{}", text);
        prop_assert!(health.under_replicated_shards.is_empty() || health.status >= Degraded, "{}", text);
        prop_assert!(health.unavailable_shards.is_empty() || !health.problems.is_empty(), "{}", text);
        if let Some(tolerated) = health.failures_tolerated.filter(|_| health.status != Unavailable) {
            let any_may_stop = world.safe_to_stop().len() == world.0.members.len();
            prop_assert_eq!(any_may_stop, tolerated > 0, "{}", text);
        }
    }
}

#[test]
fn a_cluster_without_fixed_shards_needs_its_catalog() {
    let mut world =
        (1..=3).fold(World::of(3), |world, id| world.node(id, |it| it.replicas.clear()));
    world.0.shards = 0;
    assert_eq!(assess(&world.0).status, Unavailable);
    assert!(world.text().contains("The catalog of shards is not running."));
    assert_eq!(world.failing(Severity::NotReady), [1, 2, 3]);
}

#[test]
fn draining_all_nodes_leads_to_advice() {
    let world = (1..=3).fold(World::of(3), |world, id| world.node(id, |it| it.is_drained = true));
    assert!(world.text().contains("run coraclectl undrain"));
}

#[test]
fn a_problem_of_100_000_shards_has_a_few_escaped_names() {
    let many = |it: &mut Replicas| {
        let first = CREATED + 2 * it.shards[0];
        it.shards.extend((first..CREATED + 200_000).step_by(6));
    };
    let world = World::of(3).everywhere(many).in_state(3, State::Behind);
    let assessment = examine(&world.0, |ids| {
        assert_eq!(ids.len(), 3);
        ids.iter().map(|id| (*id, "a\x1b\u{202e}".to_owned())).collect()
    });
    assert_eq!(assessment.count(|group| group.members.contains(&3)), 100_003);
    let [Problem { text, .. }] = &assessment.health.problems[..] else {
        panic!("{}", world.text())
    };
    assert!(text.len() < 200 && text.ends_with(r#""a\u{1b}\u{202e}", ...)."#), "{text}");
}

#[test]
fn a_node_is_scrubbed_when_all_its_cores_are() {
    let cores = |times: [Option<u64>; 2]| {
        Vec::from(
            times.map(|scrubbed_unix_s| CoreReport { scrubbed_unix_s, ..CoreReport::default() }),
        )
    };
    let world = World::of(3).node(1, |it| it.cores = cores([Some(9), Some(7)]));
    let nodes = assess(&world.node(2, |it| it.cores = cores([Some(9), None])).0).nodes;
    assert_eq!(Vec::from_iter(nodes.iter().map(|it| it.scrubbed_unix_s)), [Some(7), None, None]);
}

#[test]
fn a_shard_that_has_stopped_everywhere_leaves_the_nodes_ready() {
    use State::{Behind, CaughtUp, Stopped, Suspended};
    let rows: [(_, &[u64]); 4] = [
        ([Stopped, Stopped, Behind], &[]),
        ([Suspended; 3], &[]),
        ([CaughtUp, CaughtUp, Suspended], &[3]),
        ([CaughtUp, CaughtUp, Stopped], &[3]),
    ];
    for (states, unready) in rows {
        let world = (1..).zip(states).fold(World::of(3).led_by_first(), |world, (id, state)| {
            let leader = (state == CaughtUp).then_some(1);
            world.node(id, |it| (it.replicas[2].state, it.replicas[2].leader) = (state, leader))
        });
        assert_eq!(world.failing(Severity::NotReady), unready, "{}", world.text());
        if unready.is_empty() {
            assert_eq!(assess(&world.0).unavailable_shards, [2]);
            let restarting = world.node(1, |it| _ = it.links.insert(2, Link::Down));
            let restarting = restarting.node(3, |it| _ = it.links.insert(2, Link::Down));
            let mut others = restarting.0;
            others.reports.remove(&2);
            assert_eq!(World(others).failing(Severity::NotReady), [0; 0]);
        }
    }
}

#[test]
fn a_shard_whose_leader_is_behind_leaves_the_nodes_ready() {
    let rows: [(&[u64], &[u64]); 3] = [(&[1, 2, 3], &[]), (&[1], &[]), (&[2, 3], &[2, 3])];
    for (behind, unready) in rows {
        let world = behind.iter().fold(World::of(3).led_by_first(), |world, id| {
            world.node(*id, |it| it.replicas[2].state = State::Behind)
        });
        assert_eq!(world.failing(Severity::NotReady), unready, "{}", world.text());
        assert_eq!(world.text().contains("state machine is slow"), unready.is_empty());
    }
}
