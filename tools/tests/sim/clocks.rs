//! Scenarios in which the clock of one node is days ahead or behind.

use coracle_tools::sim::plan::{Fault, Who};
use coracle_tools::sim::script::Script;
use coracle_tools::sim::settings::{Settings, TierSettings};
use coracle_tools::sim::{Scope, durable};

/// Starts three nodes with one shard, which node 0 leads whenever it may.
fn start() -> Script {
    let mut script = Script::start(Settings {
        nodes: 3,
        joiners: 0,
        cores: vec![1; 3],
        shards: 1,
        election_timeout_ms: 1000,
        heartbeat_interval_ms: 333,
        priorities: vec![1],
        sleepless: false,
        tight_limits: false,
        frame_faults: false,
        net_weather: false,
        disk_weather: false,
        tiers: TierSettings::default(),
        ..durable::draw(1).settings
    });
    script.wait(15).unwrap();
    assert_eq!(script.led_by(0), 1);
    script
}

#[test]
fn a_node_with_a_wrong_clock_does_not_lead_until_it_is_corrected() {
    let (mut script, who) = (start(), Who::Node(0));
    for days in [2, -2] {
        script.inflict(Fault::WrongClock { who, days });
        script.wait(5).unwrap();
        assert_eq!(script.led_by(0), 0);
        script.inflict(Fault::Crash { who, down_ms: 100 });
        script.wait(15).unwrap();
        assert_eq!((script.led_by(0), script.led_by(1) + script.led_by(2)), (0, 1));

        script.inflict(Fault::WrongClock { who, days: 0 });
        script.wait(15).unwrap();
        assert_eq!(script.led_by(0), 1);
    }
}

#[test]
fn every_mode_draws_clocks_that_are_days_ahead_and_behind() {
    use Scope::{
        Balancer, Batches, Connections, Durable, Engine, Messages, Once, Services, Upgrades,
    };
    for scope in
        [Engine, Connections, Batches, Durable, Balancer, Services, Upgrades, Messages, Once]
    {
        let faults = Vec::from_iter((0..200).flat_map(|seed| scope.draw(seed).faults));
        for sign in [1, -1] {
            let has_sign =
                |fault| matches!(fault, Fault::WrongClock { days, .. } if days * sign > 0);
            assert!(faults.iter().any(|timed| has_sign(timed.fault)), "{scope:?} {sign}");
        }
    }
}
