//! The calls with which the engine rehearses and carries out a machine's part of an upgrade.
//!
//! A *step* is a piece of replicated work. The leader's machine encodes it, a marker carries it, and
//! the machine of each replica applies it. The engine does not read it.

use bytes::Bytes;
use coracle_base::LogIndex;

/// A request to a machine. Only [`Request::Apply`] changes its state.
#[derive(Clone, Copy, Debug)]
pub enum Request<'a> {
    /// Reads a bounded part of the stored data as the newest version would. Commands may run between
    /// two calls. The answer is `More`, `Done` or `Failed`.
    Read {
        /// Whether to start again, instead of continuing after the last call.
        from_start: bool,
    },
    /// Tries the migrations on a copy of the fields, and undoes their changes to the rows. The engine
    /// provides the time, and discards timers and events. The answer is `Done`, `Switch`, `Step` or
    /// `Failed`.
    Try {
        /// The version to reach.
        target: u32,
        /// The index that the migrations see.
        index: LogIndex,
    },
    /// Asks for the step that continues unfinished work. The answer is `Step` or `Done`.
    NextStep,
    /// Like `NextStep`, while memory or the disk is full. The step must not add data.
    FreeingStep,
    /// Encodes the fields, in order to [report](super::scope::note_large_fields) their size. The answer is `Done`.
    MeasureFields,
    /// Applies a step. The answer is `Done`.
    Apply {
        /// The index of the marker.
        index: LogIndex,
        /// The step.
        step: &'a [u8],
    },
}

/// A machine's answer to a [`Request`].
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Answer {
    /// All is well, and nothing is left to do.
    Done,
    /// More data is left to read.
    More,
    /// The shard must not switch, for this reason.
    Failed(String),
    /// This step is due. After a trial, it and its successors must precede the switch.
    Step(Bytes),
    /// The trial has passed. The switch must carry this step, which is applied before `migrate`.
    Switch(Bytes),
}
