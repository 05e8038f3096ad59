//! The messages of the load, and the [`Verifier`] that a reader passes them to.
//!
//! ```text
//! message = shard (4) | number (8) | time at which a probe was sent, or 0 (8) | filler
//! ```
//!
//! The messages of a shard's producer and its probes are numbered separately, from 0.

use std::sync::LazyLock;
use std::time::Instant;

use bytes::{Buf, BufMut};
use coracle::ShardId;
use coracle_bench::frame::Fallible;

/// The size of a message.
pub const MESSAGE_BYTES: usize = 256;
/// The size of a message as it counts towards a retention limit.
pub const RETAINED_BYTES: u64 = MESSAGE_BYTES as u64 + 16;

/// Returns the nanoseconds since the first call, and never 0.
pub fn now_ns() -> u64 {
    static EPOCH: LazyLock<Instant> = LazyLock::new(Instant::now);
    EPOCH.elapsed().as_nanos() as u64 + 1
}

/// Returns a message. Only a probe has the time `sent_ns`.
pub fn message(shard: ShardId, number: u64, sent_ns: Option<u64>) -> [u8; MESSAGE_BYTES] {
    let mut message = [number as u8; MESSAGE_BYTES];
    let mut head = &mut message[..];
    head.put_u32_le(shard.0);
    head.put_u64_le(number);
    head.put_u64_le(sent_ns.unwrap_or(0));
    message
}

/// Checks that the messages of one shard are intact and in order, without a gap or a duplicate.
pub struct Verifier {
    shard: ShardId,
    /// The number of the producer's next message, or `None` if any number may come first.
    next: Option<u64>,
    next_probe: Option<u64>,
}

impl Verifier {
    /// Creates a verifier for a log that has all its messages.
    pub fn new(shard: ShardId) -> Self {
        Self { shard, next: Some(0), next_probe: Some(0) }
    }

    /// Creates a verifier for a log whose oldest messages have been dropped.
    pub fn after_drops(shard: ShardId) -> Self {
        Self { shard, next: None, next_probe: None }
    }

    /// Returns the number after that of the producer's last verified message.
    pub fn end(&self) -> u64 {
        self.next.unwrap_or(0)
    }

    /// Verifies the next message. Returns the time at which it was sent, if it is a probe.
    pub fn verify(&mut self, payload: &[u8]) -> Fallible<Option<u64>> {
        let shard = self.shard;
        let foreign = || format!("shard {shard} has a message that was not appended to it");
        let mut rest = &<&[u8; MESSAGE_BYTES]>::try_from(payload).map_err(|_| foreign())?[..];
        let (owner, found) = (rest.get_u32_le(), rest.get_u64_le());
        let sent_ns = Some(rest.get_u64_le()).filter(|&ns| ns > 0);
        // Without an early exit, the compiler compares many bytes at once.
        let wrong_bits = rest.iter().fold(0, |bits, byte| bits | byte ^ found as u8);
        if owner != shard.0 || wrong_bits != 0 {
            return Err(foreign().into());
        }
        let next = if sent_ns.is_some() { &mut self.next_probe } else { &mut self.next };
        match next.replace(found.wrapping_add(1)) {
            Some(expected) if expected != found => {
                Err(format!("shard {shard} has message {found} in place of {expected}").into())
            }
            _ => Ok(sent_ns),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gaps_duplicates_and_foreign_or_damaged_messages_are_refused() {
        let shard = ShardId(1);
        let accepts_second = |second: &[u8]| {
            let mut verifier = Verifier::new(shard);
            assert!(verifier.verify(&message(shard, 0, None)).is_ok());
            verifier.verify(second).is_ok()
        };
        let mut next = message(shard, 1, None);
        assert!(accepts_second(&next) && accepts_second(&message(shard, 0, Some(7))));
        assert!(!accepts_second(&message(shard, 0, None)));
        assert!(!accepts_second(&message(shard, 2, None)));
        assert!(!accepts_second(&message(ShardId(2), 1, None)));
        assert!(!accepts_second(&next[..8]));
        next[MESSAGE_BYTES - 1] ^= 1;
        assert!(!accepts_second(&next));
    }
}
