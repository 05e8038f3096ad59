//! Runs applications in the simulator.

use coracle::bytes::{Bytes, BytesMut};
use coracle::durable::{Commit, DiskUse, DurableMachine, MachineError, StateView};
use coracle::{App, Apply, Kind, Log};
use coracle_tools::sim::app::{self, AppWorkload, Stop, User};
use coracle_tools::sim::campaign::run_caught;
use coracle_tools::sim::{Failure, services};

#[test]
fn all_kinds_run_together_and_a_seed_repeats_its_run() {
    let [first, second] = [(); 2].map(|()| services::run(&services::draw(0), false));
    assert_eq!(first.failure, None);
    assert!(first.faults["app.verified"] >= 10, "five kinds, both fixed and created");
    assert_eq!(
        (first.trace_hash, first.polls, first.faults),
        (second.trace_hash, second.polls, second.faults)
    );
}

/// Makes no requests, and ends each check in the same way.
struct Ends(Stop);

impl AppWorkload for Ends {
    async fn step(&self, _: &mut User) -> Result<(), Stop> {
        Ok(())
    }

    async fn check(&self, user: &mut User) -> Result<(), Stop> {
        user.world.sleep(std::time::Duration::from_secs(10)).await;
        Err(self.0.clone())
    }
}

fn failure_of(kind: impl Into<Kind>, stop: &Stop) -> Failure {
    let app = App::new().fixed("only", kind, 1);
    let plan = (0..).map(|seed| app::draw(seed, &app)).find(|it| it.settings.nodes == 1).unwrap();
    let runner = |plan: &_, story| app::run(plan, &app, &|| Ends(stop.clone()), story);
    run_caught(&plan, &runner, false).failure.unwrap()
}

#[test]
fn a_check_that_fails_or_never_finishes_fails_the_run() {
    for (stop, invariant) in
        [(Stop::Violation("why".into()), "history"), (Stop::Unfinished("why".into()), "progress")]
    {
        let failure = failure_of(Log::new(), &stop);
        assert!(failure.invariant == invariant && failure.message.ends_with("why"), "{failure:?}");
    }
}

enum OwnFiles {}

#[rustfmt::skip]
impl DurableMachine for OwnFiles {
    fn records(&mut self) -> Result<Vec<(u64, Vec<u8>)>, MachineError> { match *self {} }
    fn apply(&mut self, _: Apply<'_>, _: &mut BytesMut) -> Result<(), MachineError> { match *self {} }
    fn commit(&mut self, _: &Commit) -> Result<(), MachineError> { match *self {} }
    fn query(&self, _: &Bytes, _: &mut BytesMut) -> Result<(), MachineError> { match *self {} }
    fn flush(&mut self) -> Result<(), MachineError> { match *self {} }
    fn view(&mut self) -> Result<Box<dyn StateView>, MachineError> { match *self {} }
    fn clear(&mut self) -> Result<(), MachineError> { match *self {} }
    fn load(&mut self, _: &[u8]) -> Result<(), MachineError> { match *self {} }
    fn disk_use(&self) -> DiskUse { match *self {} }
}

#[test]
fn a_machine_with_its_own_files_is_refused() {
    let kind = Kind::files::<OwnFiles>(|_, _| Err(MachineError::failed("it was opened")));
    let failure = failure_of(kind, &Stop::Violation("it ran".into()));
    assert!(failure.message.contains("cannot run a machine that has its own files"), "{failure:?}");
}
