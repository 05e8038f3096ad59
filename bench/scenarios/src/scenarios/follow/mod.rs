//! The scenario `follow`: measures the log for readers, with each node in its own process.
//!
//! | file | contents |
//! |---|---|
//! | `stream.rs`, `idle.rs`, `catch_up.rs`, `retention.rs`, `many.rs` | the phases |
//! | `message.rs` | the messages, and how a reader verifies them |
//! | `writers.rs`, `probes.rs`, `readers.rs`, `worker.rs` | the load, and its threads |
//! | `site.rs`, `node.rs` | the cluster of a phase, and a node's process |
//! | `options.rs`, `outcome.rs` | the settings and the results |

mod catch_up;
mod idle;
mod many;
mod message;
pub mod node;
mod options;
mod outcome;
mod probes;
mod readers;
mod retention;
mod site;
mod stream;
mod worker;
mod writers;

pub use self::options::FollowArgs;
use coracle_bench::frame::{self, Fallible};
use coracle_bench::report::Progress;

use self::options::Phase;
use self::outcome::Outcome;

/// Runs the scenario: runs each phase on a new cluster, and reports the results.
pub fn run(args: &FollowArgs) -> Fallible {
    frame::begin_in(&args.files.dir)?;
    let mut outcome = Outcome::new(args.settings);
    let ending = run_phases(args, &mut outcome);
    let ending = ending.and(outcome.report());
    frame::conclude(&outcome, ending)
}

fn run_phases(args: &FollowArgs, outcome: &mut Outcome) -> Fallible {
    let progress = Progress::new("follow", args.phases.len() as u64);
    let mut full_rate = None;
    for (done, phase) in (1..).zip(&args.phases) {
        let result = match phase {
            Phase::Stream => {
                let (result, rate) = stream::throughput(args)?;
                full_rate = Some(rate);
                result
            }
            Phase::Latency => match full_rate {
                Some(rate) => stream::latency(args, rate)?,
                None => stream::latency(args, stream::throughput(args)?.1)?,
            },
            Phase::Idle => idle::run(args)?,
            Phase::CatchUp => catch_up::run(args)?,
            Phase::Many => many::run(args)?,
            Phase::Retention => retention::run(args)?,
        };
        progress.step(done, phase.title());
        outcome.phases.push(result);
    }
    Ok(())
}
