//! The [effects] of a command whose outcome is logged.
//!
//! On the leader, each function changes the services of the lookahead, and records the call. Every replica
//! then [repeats](repeat) the call on its committed services. Both start from the same state, so both come to
//! the same result.
#![allow(clippy::disallowed_types, reason = "the time comes from the log, and no clock is read")]

use std::time::{Duration, SystemTime};

use bytes::Bytes;

use super::effects::{self, EffectError, TimerId, check_size};
use super::mail::capacity;
use super::mail::outbox::{self, Obstacle as Blockage};
use super::parts;
use crate::limits::{EVENT_BYTES_MAX, ROW_COST_BYTES, TIMER_COST_BYTES};
use crate::machine::outcome::{Effect, Obstacle, Record, Recorder};

/// In the order of their numbers in [`Effect::Blocked`].
const BLOCKAGES: [Blockage; 3] = [Blockage::Closed, Blockage::FullLink, Blockage::FullOutbox];

/// Gives the shard the leader's time. Only the commands that need it pay for it in the log.
fn take_time(recorder: &Recorder) {
    match recorder.unix_ms {
        Some(now_ms) if effects::set_time(now_ms) => recorder.add_lasting(Effect::Time(now_ms)),
        Some(_) => {}
        None => recorder.obstruct(Obstacle::NoTime),
    }
}

fn add(recorder: &Recorder, effect: Effect<'_>, bytes: usize, overhead: u64) {
    recorder.add(Record::Effect(effect), bytes as i64 + overhead as i64);
}

/// Like [`effects::now`].
pub fn now(recorder: &Recorder) -> SystemTime {
    take_time(recorder);
    effects::now().unwrap_or(SystemTime::UNIX_EPOCH)
}

/// Like [`effects::name`].
pub fn name(recorder: &Recorder) -> String {
    // A shard that was restored alone still has the name of its original.
    let is_own = effects::with_rows(|rows, _| rows.totals.named == Some(recorder.shard));
    effects::name().filter(|_| is_own == Some(true)).unwrap_or_else(|| {
        recorder.obstruct(Obstacle::NoName);
        String::new()
    })
}

/// Like [`effects::after`].
pub fn after(recorder: &Recorder, delay: Duration, command: &[u8]) -> Result<TimerId, EffectError> {
    take_time(recorder);
    let timer = effects::after(delay, command)?;
    let effect = Effect::After(effects::whole_ms(delay), command);
    add(recorder, effect, command.len(), TIMER_COST_BYTES);
    Ok(timer)
}

/// Like [`effects::cancel`].
pub fn cancel(recorder: &Recorder, timer: TimerId) -> bool {
    take_time(recorder);
    let has_existed = effects::cancel(timer);
    if has_existed {
        recorder.add(Record::Effect(Effect::Cancel(timer.0)), -(TIMER_COST_BYTES as i64));
    }
    has_existed
}

/// Like [`effects::emit`]. The lookahead has no feed, so no reader sees the event before it is committed.
pub fn emit(recorder: &Recorder, event: &[u8]) -> Result<(), EffectError> {
    check_size("an event", event.len(), EVENT_BYTES_MAX)?;
    if !recorder.takes_events {
        return Err(EffectError::NoFeed);
    } else if let Some(obstacle) = &recorder.feed_obstacle
        && recorder.can_be_refused
    {
        recorder.obstruct(obstacle.clone());
    }
    add(recorder, Effect::Emit(event), event.len(), 0);
    Ok(())
}

/// Like [`effects::send`].
pub fn send(
    recorder: &Recorder,
    target: &str,
    (hash, describe): (u64, &dyn Fn() -> Bytes),
    command: &[u8],
) -> Result<(), EffectError> {
    take_time(recorder);
    if let Err(blockage) = effects::try_send(target, (hash, describe), command)? {
        let number = BLOCKAGES.iter().position(|known| *known == blockage).unwrap_or(0);
        recorder.add_lasting(Effect::Blocked(target, number as u64));
        return Err(effects::note_obstacle(blockage, target));
    }
    let effect = Effect::Send { target, machine: (hash, &describe()), command };
    add(recorder, effect, command.len(), ROW_COST_BYTES);
    Ok(())
}

/// Makes the change that the leader has recorded.
///
/// # Errors
/// This replica's services differ from the leader's.
pub fn repeat(effect: Effect<'_>) -> Result<(), EffectError> {
    match effect {
        Effect::Time(now_ms) => drop(effects::set_time(now_ms)),
        Effect::After(delay_ms, command) => {
            effects::after(Duration::from_millis(delay_ms), command)?;
        }
        Effect::Cancel(id) => drop(effects::cancel(TimerId(id))),
        Effect::Emit(event) => effects::emit_large(event.to_vec())?,
        Effect::Send { target, machine: (hash, machine), command } => {
            effects::send(target, (hash, &|| Bytes::copy_from_slice(machine)), command)?;
        }
        Effect::Blocked(target, number) => {
            // The capacity may be all that is in the way, and only the committed services propose another.
            effects::with_rows(|rows, _| {
                let link = outbox::link(rows, target).unwrap_or_default();
                capacity::review(rows, target, &link);
            });
            let blockage = BLOCKAGES.get(number as usize).copied();
            effects::note_obstacle(blockage.unwrap_or(Blockage::FullOutbox), target);
        }
    }
    Ok(())
}

/// Removes the shard's parts, and returns the outcome that they form with its `end`.
#[cold]
#[must_use]
pub fn join_parts(end: &[u8]) -> Vec<u8> {
    let mut outcome = effects::with_rows(|rows, _| parts::take(rows)).unwrap_or_default();
    outcome.extend_from_slice(end);
    outcome
}
