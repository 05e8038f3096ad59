//! Tests of the rules by which nodes agree on the time.

use super::*;

const START_MS: u64 = 1_000_000_000_000;
const DAY_MS: i64 = 86_400_000;
const TIMEOUT: Duration = Duration::from_secs(1);

/// The nodes of a cluster. Their ids are their positions.
struct Nodes {
    now: Duration,
    nodes: Vec<Node>,
}

struct Node {
    clock: ClusterClock,
    wall_error_ms: i64,
    /// The time that the monotonic clock has not counted.
    frozen: Duration,
}

impl Nodes {
    /// Starts a node for each error of a wall clock.
    fn start(errors_ms: &[i64]) -> Self {
        let node = |wall_error_ms: &i64| Node {
            clock: ClusterClock::new(NodeId(0)),
            wall_error_ms: *wall_error_ms,
            frozen: Duration::ZERO,
        };
        let now = Duration::from_secs(100_000);
        let mut nodes = Self { now, nodes: errors_ms.iter().map(node).collect() };
        for at in 0..errors_ms.len() {
            nodes.restart(at);
        }
        nodes
    }

    fn restart(&mut self, at: usize) {
        self.nodes[at].clock = ClusterClock::new(NodeId(at as u64));
        self.nodes[at].clock.require_comparison(TIMEOUT);
        self.nodes[at].clock.begin(Company::Absent, self.own(at));
    }

    fn own(&self, at: usize) -> OwnClocks {
        let node = &self.nodes[at];
        let wall_ms = (START_MS + millis(self.now)).saturating_add_signed(node.wall_error_ms);
        OwnClocks { wall_ms, monotonic: self.now - node.frozen }
    }

    fn reply(&self, from: usize, to: usize) -> ClockReply {
        self.nodes[from].clock.reply(ClusterClock::query(self.own(to).monotonic), self.own(from))
    }

    fn deliver(&self, from: usize, to: usize, reply: ClockReply) {
        self.nodes[to].clock.record(NodeId(from as u64), reply, self.own(to), self.nodes.len());
    }

    /// Lets the nodes that are `up` read each other's clocks until all earlier readings have expired.
    fn compare(&mut self, up: &[usize]) {
        for _ in 0..=CLOCK_READING_LIFETIME.as_secs() + 1 {
            self.now += Duration::from_secs(1);
            for &to in up {
                for &from in up.iter().filter(|from| **from != to) {
                    self.deliver(from, to, self.reply(from, to));
                }
            }
        }
    }

    fn note_company(&self, at: usize, company: Company) {
        self.nodes[at].clock.note_company(company, self.own(at));
    }

    /// Returns the error of the time that a node would put into an entry.
    fn error_ms(&self, at: usize) -> Option<i64> {
        let (clock, own) = (&self.nodes[at].clock, self.own(at));
        let time_ms = clock.correct(own.wall_ms, || own.monotonic);
        clock.has_time().then(|| time_ms as i64 - (START_MS + millis(self.now)) as i64)
    }

    fn errors_ms(&self, nodes: &[usize]) -> Vec<Option<i64>> {
        nodes.iter().map(|at| self.error_ms(*at)).collect()
    }

    fn problem(&self, at: usize) -> Option<ClockProblem> {
        self.nodes[at].clock.problem(self.own(at))
    }
}

#[test]
fn one_wrong_clock_is_named_and_replaced_until_it_is_corrected() {
    for (size, error_ms) in
        [(3, 2 * DAY_MS), (3, -2 * DAY_MS), (4, DAY_MS), (4, -DAY_MS), (5, 6000)]
    {
        let all = Vec::from_iter(0..size);
        for &wrong in &all {
            let errors =
                Vec::from_iter(all.iter().map(|at| if *at == wrong { error_ms } else { 0 }));
            let mut nodes = Nodes::start(&errors);
            nodes.compare(&all);
            assert_eq!(nodes.errors_ms(&all), vec![Some(0); size]);
            let named =
                Vec::from_iter(all.iter().filter_map(|at| Some((*at, nodes.problem(*at)?))));
            assert_eq!(named, [(wrong, ClockProblem::Wrong { ahead_ms: error_ms })]);
            nodes.nodes[wrong].wall_error_ms = 0;
            assert_eq!(nodes.problem(wrong), None);
        }
    }
}

#[test]
fn a_jump_is_not_used_before_the_next_comparison_or_without_one() {
    for up in [&[0, 1, 2][..], &[0, 1], &[0]] {
        let mut nodes = Nodes::start(&[0, 0, 0]);
        nodes.compare(&[0, 1, 2]);
        nodes.nodes[0].wall_error_ms = DAY_MS;
        assert_eq!(nodes.error_ms(0), Some(0));
        nodes.compare(up);
        nodes.note_company(0, Company::Absent);
        assert_eq!(nodes.errors_ms(up), vec![Some(0); up.len()]);
    }
}

#[test]
fn the_time_follows_a_majority_of_the_clocks() {
    let (mut nodes, all) = (Nodes::start(&[0; 5]), [0, 1, 2, 3, 4]);
    nodes.compare(&all);
    for (count, expected_ms) in [(1, 0), (2, 0), (3, DAY_MS)] {
        nodes.nodes[count - 1].wall_error_ms = DAY_MS;
        nodes.compare(&all);
        assert_eq!(nodes.errors_ms(&all), [Some(expected_ms); 5]);
    }
}

#[test]
fn an_even_split_keeps_the_time() {
    for size in [2, 4] {
        let (mut nodes, all) = (Nodes::start(&vec![0; size]), Vec::from_iter(0..size));
        nodes.compare(&all);
        for node in &mut nodes.nodes[..size / 2] {
            node.wall_error_ms = -DAY_MS;
        }
        nodes.compare(&all);
        assert_eq!(nodes.errors_ms(&all), vec![Some(0); size]);
    }
}

#[test]
fn clocks_that_all_differ_agree_on_the_median() {
    let mut nodes = Nodes::start(&[60_000, 0, 20_000]);
    nodes.compare(&[0, 1, 2]);
    assert_eq!(nodes.errors_ms(&[0, 1, 2]), [Some(20_000); 3]);
}

#[test]
fn a_node_that_restarts_takes_the_agreed_time_from_one_peer() {
    let mut nodes = Nodes::start(&[DAY_MS, 0, 0]);
    nodes.compare(&[0, 1, 2]);
    for restarted in [0, 1] {
        nodes.restart(restarted);
        assert_eq!(nodes.error_ms(restarted), None);
        nodes.compare(&[0, 1]);
        assert_eq!(nodes.errors_ms(&[0, 1]), [Some(0); 2]);
    }
}

#[test]
fn two_new_nodes_that_disagree_wait_for_a_third_or_a_correction() {
    for is_corrected in [false, true] {
        let mut nodes = Nodes::start(&[DAY_MS, 0, 0]);
        nodes.compare(&[0, 1]);
        assert_eq!(nodes.problem(1), Some(ClockProblem::Disputed { other: NodeId(0) }));
        // Losing the peer settles nothing.
        nodes.now += 100 * TIMEOUT;
        nodes.note_company(0, Company::Absent);
        assert_eq!(nodes.errors_ms(&[0, 1]), [None; 2]);
        assert!(!nodes.nodes[0].clock.take_regained());

        if is_corrected {
            nodes.nodes[0].wall_error_ms = 0;
        }
        nodes.compare(if is_corrected { &[0, 1] } else { &[0, 1, 2] });
        assert_eq!(nodes.errors_ms(&[0, 1]), [Some(0); 2]);
        assert!(nodes.nodes[0].clock.take_regained());
    }
}

#[test]
fn a_dispute_ends_once_only_older_releases_are_left() {
    let mut nodes = Nodes::start(&[DAY_MS, 0, 0]);
    nodes.compare(&[0, 1]);
    assert_eq!(nodes.errors_ms(&[1]), [None]);
    nodes.note_company(1, Company::Unable);
    assert_eq!(nodes.errors_ms(&[1]), [Some(0)]);
}

#[test]
fn no_dispute_stops_a_cluster_in_the_middle_of_its_upgrade() {
    let mut nodes = Nodes::start(&[6000, 0, 0]);
    for _ in 0..2 {
        for at in [0, 1] {
            nodes.note_company(at, Company::Mixed);
        }
        nodes.compare(&[0, 1]);
        assert_eq!(nodes.errors_ms(&[0, 1]), [Some(6000), Some(0)]);
    }
    for at in 0..3 {
        nodes.note_company(at, Company::Expected);
    }
    nodes.compare(&[0, 1, 2]);
    assert_eq!(nodes.errors_ms(&[0, 1, 2]), [Some(0); 3]);
}

#[test]
fn a_minority_that_is_cut_off_does_not_move_the_time() {
    let mut nodes = Nodes::start(&[0; 5]);
    nodes.compare(&[0, 1, 2, 3, 4]);
    nodes.nodes[0].wall_error_ms = DAY_MS;
    nodes.nodes[1].wall_error_ms = DAY_MS;
    nodes.compare(&[0, 1]);
    nodes.compare(&[0, 1, 2]);
    assert_eq!(nodes.errors_ms(&[0, 1, 2]), [Some(0); 3]);
}

#[test]
fn a_node_whose_clocks_both_stood_still_convinces_no_other() {
    for (up, expected) in [(&[0, 1][..], None), (&[0, 1, 2], Some(0))] {
        let mut nodes = Nodes::start(&[0; 5]);
        nodes.compare(&[0, 1, 2, 3, 4]);
        nodes.now += Duration::from_secs(3600);
        nodes.nodes[0].frozen = Duration::from_secs(3600);
        nodes.nodes[0].wall_error_ms = -3_600_000;
        nodes.compare(up);
        assert_eq!(nodes.errors_ms(up), vec![expected; up.len()]);
    }
}

#[test]
fn replies_that_were_held_up_do_not_set_the_time_back() {
    let mut nodes = Nodes::start(&[0, 0, 0]);
    nodes.compare(&[0, 1, 2]);
    let replies = [1, 2].map(|from| (from, nodes.reply(from, 0)));
    nodes.now += Duration::from_secs(60);
    for (from, reply) in replies {
        nodes.deliver(from, 0, reply);
    }
    assert_eq!((nodes.error_ms(0), nodes.problem(0)), (Some(0), None));
}

#[test]
fn a_node_uses_its_own_clock_only_while_it_has_no_peer_to_ask() {
    let mut nodes = Nodes::start(&[DAY_MS, 0, 0]);
    nodes.note_company(0, Company::Absent);
    assert_eq!(nodes.error_ms(0), None);
    nodes.now += CLOCK_WAIT_TIMEOUTS * TIMEOUT;
    nodes.note_company(0, Company::Absent);
    assert_eq!(nodes.error_ms(0), Some(DAY_MS));
    assert_eq!(nodes.reply(0, 1).agreed_ms, None);
    nodes.note_company(0, Company::Expected);
    assert_eq!(nodes.error_ms(0), None);
    nodes.note_company(0, Company::Unable);
    assert_eq!(nodes.error_ms(0), Some(DAY_MS));
}

#[test]
fn an_only_member_follows_its_clock_and_keeps_its_time_when_another_joins() {
    let mut nodes = Nodes::start(&[DAY_MS, -DAY_MS]);
    nodes.note_company(0, Company::Sole);
    nodes.nodes[0].wall_error_ms = 0;
    assert_eq!(nodes.error_ms(0), Some(0));
    nodes.note_company(0, Company::Sole);
    nodes.note_company(0, Company::Expected);
    nodes.compare(&[0, 1]);
    assert_eq!(nodes.errors_ms(&[0, 1]), [Some(0); 2]);
}

#[test]
fn extreme_replies_cause_no_panic() {
    let nodes = Nodes::start(&[0, 0, 0]);
    for asked_ms in [0, millis(nodes.now), u64::MAX] {
        for (from, time_ms) in [(1, 0), (2, u64::MAX), (1, u64::MAX), (2, 0)] {
            let query = ClockQuery { asked_ms };
            nodes.deliver(
                from,
                0,
                ClockReply { query, wall_ms: time_ms, agreed_ms: Some(time_ms) },
            );
            let own = nodes.own(0);
            nodes.nodes[0].clock.correct(own.wall_ms, || own.monotonic);
            nodes.problem(0);
        }
    }
}
