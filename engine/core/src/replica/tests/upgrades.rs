//! Tests of a leader's rehearsal, steps and switch, with a machine that records its calls.
#![allow(clippy::disallowed_types, reason = "the time comes from the log, and no clock is read")]

use std::sync::Arc;
use std::time::SystemTime;

use coracle_shard::limits::REHEARSAL_PIECE_BYTES;
use coracle_shard::machine::digests::Digest;
use coracle_shard::machine::versions;
use coracle_shard::machine::versions::schema::typed;
use coracle_shard::machine::versions::upgrade::{Answer, Request};
use coracle_shard::machine::versions::{EventCheck, Marker, Rules, Schema, TypedSchema, scope};
use coracle_shard::services::effects;

use super::*;
use crate::intake::metrics::UpgradeState;
use crate::limits::{LAST_STEPS_PER_SNAPSHOT, STEPS_AHEAD};
use crate::replica::hook::Room;

#[derive(Default)]
struct Script {
    calls: Vec<String>,
    /// The steps that must precede the switch, and those that have yet to be applied.
    fills: u32,
    steps: u32,
    flaw: Option<fn() -> Answer>,
    on_command: Option<fn()>,
}

struct Fake(Rc<RefCell<Script>>);

fn readable(data: &[u8]) -> Result<(), String> {
    if data == b"old" { Err("unknown variant".to_owned()) } else { Ok(()) }
}

struct Types;

impl TypedSchema for Types {
    fn digest(&self, command: &[u8]) -> Digest {
        Digest::of(command)
    }

    fn first_step(&self, _: Rules, _: Rules) -> Option<Bytes> {
        Some("description".into())
    }

    fn event_check(&self) -> Option<EventCheck> {
        Some(readable)
    }
}

/// Has the effects of a migration, and describes all that it can see.
fn migration(index: LogIndex) -> String {
    effects::emit("migrated").unwrap();
    let had_timer = effects::cancel(effects::TimerId(1));
    let timer = effects::after(secs(1), b"new").unwrap();
    let now = effects::now().unwrap().duration_since(SystemTime::UNIX_EPOCH).unwrap();
    format!("at {index}, {now:?}, {had_timer}, timer {timer}")
}

impl StateMachine for Fake {
    fn apply(&mut self, _: Apply<'_>, _: &mut BytesMut) {
        self.0.borrow_mut().on_command.take().inspect(|effects| effects());
        self.0.borrow_mut().calls.push(format!("command {}", versions::in_effect()));
    }

    fn query(&self, _: &Bytes, _: &mut BytesMut) {}

    fn schema(&self) -> Schema {
        typed(Schema::new(2).check(|it| readable(it).map(|()| 1)), Arc::new(Types)).with_time()
    }

    fn migrate(&mut self, _: u32) {
        self.0.borrow_mut().calls.push(format!("migrate {}", migration(scope::switched_at())));
    }

    fn serve_upgrade(&mut self, request: Request<'_>) -> Answer {
        let script = &mut *self.0.borrow_mut();
        match request {
            Request::Read { from_start: true } => return Answer::More,
            Request::Try { .. } if script.fills > 0 => return Answer::Step("fill".into()),
            Request::Try { index, .. } => {
                script.calls.push(format!("try {}", migration(index)));
                return script.flaw.map_or(Answer::Switch("rename".into()), |flaw| flaw());
            }
            Request::NextStep if script.steps > 0 => return Answer::Step("fill".into()),
            Request::Apply { step: b"fill", .. } => {
                script.steps = script.steps + std::mem::take(&mut script.fills) - 1;
            }
            Request::Apply { step, .. } => script.calls.push(step.escape_ascii().to_string()),
            Request::Read { .. }
            | Request::NextStep
            | Request::FreeingStep
            | Request::MeasureFields => {}
        }
        Answer::Done
    }
}

struct Leader {
    shard: Replica,
    script: Rc<RefCell<Script>>,
    now: Rc<Cell<Duration>>,
    snapshots: usize,
}

impl Leader {
    /// Returns a leader that has applied one command with these effects, and has rehearsed.
    fn after(on_command: fn()) -> Self {
        let script = Script { on_command: Some(on_command), ..Script::default() };
        let (script, now) = (Rc::new(RefCell::new(script)), Rc::new(Cell::new(secs(2))));
        let mut shard = sole_leader(Fake(script.clone()));
        let (clock, wall_clock) = (now.clone(), Cell::new(0));
        shard.scratch.clock.get_or_init(|| Box::new(move || clock.get()));
        // No two readings are equal.
        let read = move || wall_clock.replace(wall_clock.get() + 1);
        shard.scratch.wall_clock.get_or_init(|| Box::new(read));
        shard.end_survey();
        shard.label("fake");
        let mut leader = Self { shard, script, now, snapshots: 0 };
        assert_eq!(leader.command()[..2], ["description", "command 1"]);
        leader
    }

    fn with_timer() -> Self {
        Self::after(|| drop(effects::after(secs(9), b"new")))
    }

    /// Visits the replica until it has nothing to do, and returns the machine's calls.
    fn settle(&mut self, room: Room) -> Vec<String> {
        while self.visit(room) {}
        std::mem::take(&mut self.script.borrow_mut().calls)
    }

    fn visit(&mut self, room: Room) -> bool {
        let (counters, before) = (&mut CoreCounters::default(), self.shard.applied());
        self.shard.submit(Duration::ZERO, counters);
        store(&mut self.shard);
        apply(&mut self.shard, counters);
        let needs = self.shard.advance_upgrade(room);
        self.snapshots += usize::from(needs.snapshot);
        needs.visit || self.shard.applied() > before
    }

    fn command(&mut self) -> Vec<String> {
        drop(propose(&mut self.shard));
        self.settle(Room::Enough)
    }

    fn begin_switch(&mut self) {
        let permit = self.shard.scratch.pacer.borrow().switches.try_take();
        self.shard.begin_switch(2, permit);
    }

    /// Returns a digest of the timers and the events, and the end of the log.
    fn state(&self) -> (Digest, LogIndex) {
        (self.shard.machine.applier().digest().unwrap(), self.shard.raft.last_index())
    }
}

#[test]
fn the_switch_repeats_its_trial_exactly_while_writes_and_timers_wait() {
    let mut leader = Leader::with_timer();
    assert_eq!(leader.shard.upgrade_state(), UpgradeState::Passed);
    drop(propose(&mut leader.shard));
    leader.begin_switch();
    assert!(!leader.shard.may_call_hook());
    let calls = leader.command();
    let (trial, migration) = (&calls[1], calls[1].replace("try", "migrate"));
    assert!(trial.starts_with("try") && trial.ends_with("true, timer 2"), "{calls:?}");
    assert_eq!(calls, ["command 1", trial, "rename", &migration, "command 2"]);
    assert_eq!(leader.shard.machine.services().unwrap().events().unwrap().end(), LogIndex(2));
    assert!(!leader.shard.is_upgrading() && leader.shard.may_call_hook());
}

#[test]
fn a_switch_that_does_not_follow_its_trial_does_nothing() {
    let mut leader = Leader::with_timer();
    let tried = leader.shard.raft.last_index().prev();
    let switch = Marker::SwitchAfter { version: 2, tried, unix_ms: None };
    leader.shard.append_with_step(switch, b"rename").unwrap();
    assert_eq!(leader.command(), ["command 1"]);
}

#[test]
fn a_failed_trial_leaves_no_trace_and_is_repeated_after_a_change_and_a_pause() {
    let flaws: [fn() -> Answer; 3] = [
        || Answer::Failed("too large".to_owned()),
        || panic!("too large"),
        || {
            versions::unreadable(LogIndex(1), "too large");
            Answer::Done
        },
    ];
    for flaw in flaws {
        let mut leader = Leader::with_timer();
        let before = leader.state();
        leader.script.borrow_mut().flaw = Some(flaw);
        leader.begin_switch();
        leader.settle(Room::Enough);
        assert!(leader.shard.rehearsal_failure().unwrap().contains("too large"));
        assert_eq!(leader.state(), before);

        leader.now.set(secs(100));
        assert!(leader.settle(Room::Enough).is_empty(), "the shard has not changed");
        assert_eq!(leader.command().len(), 2);
        leader.script.borrow_mut().flaw = None;
        assert_eq!(leader.command(), ["command 1"], "the pause is not over");
        leader.now.set(secs(200));
        leader.settle(Room::Enough);
        assert_eq!(leader.shard.upgrade_state(), UpgradeState::Passed);
    }
}

#[test]
fn only_a_changed_shard_repeats_its_trial_for_the_barrier() {
    let mut leader = Leader::with_timer();
    leader.script.borrow_mut().flaw = Some(|| Answer::Failed(String::new()));
    for expected in [UpgradeState::Passed, UpgradeState::Failed] {
        leader.shard.repeat_trial();
        leader.command();
        assert_eq!(leader.shard.upgrade_state(), expected);
    }
}

#[test]
fn a_rehearsal_reads_all_timers_and_events() {
    const LARGE: &[u8] = &[0; REHEARSAL_PIECE_BYTES / 2];
    const ALL: [&[u8]; 7] = [LARGE, LARGE, LARGE, b"old", LARGE, LARGE, LARGE];
    let timers = Leader::after(|| drop(ALL.map(|it| effects::after(secs(9), it))));
    let events = Leader::after(|| drop(ALL.map(effects::emit)));
    let expected = ["the command of timer 4", "event 4"];
    for (leader, what) in [timers, events].iter().zip(expected) {
        let reason = format!("{what} cannot be read: unknown variant");
        assert_eq!(leader.shard.rehearsal_failure(), Some(&*reason));
    }
}

#[test]
fn steps_before_a_switch_take_turns_with_writes_and_wait_for_room() {
    let mut leader = Leader::with_timer();
    leader.script.borrow_mut().fills = LAST_STEPS_PER_SNAPSHOT;
    leader.begin_switch();
    leader.visit(Room::Enough);
    drop(propose(&mut leader.shard));
    assert_eq!(leader.settle(Room::Short), ["command 1"]);
    assert_eq!(leader.script.borrow().steps, LAST_STEPS_PER_SNAPSHOT - 1);
    assert_eq!((leader.shard.upgrade_state(), leader.snapshots), (UpgradeState::Working, 0));

    // A restart forgets all but the machine.
    leader.shard.upgrade = None;
    leader.script.borrow_mut().steps += 1;
    leader.settle(Room::Enough);
    assert_eq!((leader.shard.upgrade_state(), leader.snapshots), (UpgradeState::Passed, 1));
}

#[test]
fn steps_after_a_switch_need_little_room_but_wait_for_a_slow_follower() {
    let mut leader = Leader::with_timer();
    leader.script.borrow_mut().steps = 4 * STEPS_AHEAD;
    leader.begin_switch();
    for (left, catches_up) in [(2 * STEPS_AHEAD, true), (STEPS_AHEAD, false)] {
        while leader.script.borrow().steps > left {
            assert!(leader.visit(Room::Short));
        }
        leader.shard.on_step_report(FRIEND, LogIndex(1));
        leader.settle(Room::Short);
        assert_eq!(leader.script.borrow().steps, left);
        match catches_up {
            true => assert!(leader.shard.on_step_report(FRIEND, leader.shard.applied())),
            false => leader.now.set(secs(100)),
        }
    }
    leader.settle(Room::Short);
    assert!(leader.script.borrow().steps == 0 && !leader.shard.is_upgrading());
}

/// A follower would otherwise agree to the next fill, although its build has failed the last one.
#[test]
fn a_replica_repeats_its_trial_after_the_last_step() {
    let mut leader = Leader::with_timer();
    leader.script.borrow_mut().fills = 3;
    leader.script.borrow_mut().flaw = Some(|| Answer::Failed("the fill has failed".to_owned()));
    leader.begin_switch();
    leader.settle(Room::Enough);
    assert_eq!(leader.shard.rehearsal_failure(), Some("the fill has failed"));
}
