//! Decides which values a read of a key may return, for `--check`.
//!
//! A value is stale if its write had ended before another write of the key began, and that second
//! write was acknowledged before the read was sent. Writes that overlap may take effect in any
//! order, and a write with an unknown outcome may take effect at any later time.
//!
//! To apply this rule without a history, the ledger groups the writes of a key into *generations*,
//! and each value carries the generation of its write. At most two generations have writes in
//! flight: a write starts a new generation if the older of the two has none left. So each write
//! knows its *floor*, below which all generations had ended when it began. Once the write is
//! acknowledged, values below its floor are stale.
//!
//! The rule is exact for writes that do not overlap. In all other cases the ledger errs towards
//! accepting a value, so it never reports a linearizable server. It takes 24 bytes per key, and the
//! load threads share it without locks.

use std::sync::atomic::Ordering::SeqCst;
use std::sync::atomic::{AtomicU32, AtomicU64};

use super::workload::{Codec, Violation};

/// The position of a write among the writes of its key.
#[derive(Clone, Copy, Debug, Default)]
pub struct Ticket {
    generation: u32,
    floor: u32,
}

impl Ticket {
    /// Returns the sequence number for the write's value. `serial` distinguishes the values of one
    /// generation.
    pub fn sequence(self, serial: u32) -> u64 {
        u64::from(self.generation) << 32 | u64::from(serial)
    }
}

/// The way in which a write ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ending {
    /// The write took effect.
    Acknowledged,
    /// The server did not execute the write.
    Refused,
    /// The write may have taken effect, or may still do so.
    Unknown,
}

/// The newest generation of a key, and the writes in flight in it and in the previous one.
#[derive(Clone, Copy, Debug)]
struct Flight {
    generation: u32,
    current: u16,
    previous: u16,
}

impl Flight {
    fn unpack(word: u64) -> Self {
        let generation = (word >> 32) as u32;
        Self { generation, current: (word >> 16) as u16, previous: word as u16 }
    }

    fn pack(self) -> u64 {
        u64::from(self.generation) << 32 | u64::from(self.current) << 16 | u64::from(self.previous)
    }
}

#[derive(Debug)]
struct Entry {
    flight: AtomicU64,
    /// The highest floor of an acknowledged write, or 0 if there is none.
    floor: AtomicU32,
    /// The first and last generation that had a write with an unknown outcome.
    unknown: [AtomicU32; 2],
}

impl Entry {
    /// Changes the flight atomically, and returns the result.
    fn update(&self, change: impl Fn(Flight) -> Flight) -> Flight {
        let changed = |word| Some(change(Flight::unpack(word)).pack());
        let (Ok(before) | Err(before)) = self.flight.try_update(SeqCst, SeqCst, changed);
        change(Flight::unpack(before))
    }
}

/// The state of the writes of every key.
#[derive(Debug)]
pub struct Ledger {
    entries: Vec<Entry>,
}

impl Ledger {
    /// Creates a ledger for the keys below `keys`.
    pub fn new(keys: u32) -> Self {
        let entry = |_| Entry {
            flight: AtomicU64::new(0),
            floor: AtomicU32::new(0),
            unknown: [u32::MAX, 0].map(AtomicU32::new),
        };
        Self { entries: (0..keys).map(entry).collect() }
    }

    /// Registers a write. Call this before each attempt to send the write.
    pub fn begin_write(&self, key: u32) -> Ticket {
        let flight = self.entries[key as usize].update(|flight| {
            match flight.generation.checked_add(1).filter(|_| flight.previous == 0) {
                Some(generation) => Flight { generation, current: 1, previous: flight.current },
                None => Flight { current: flight.current.saturating_add(1), ..flight },
            }
        });
        let floor = flight.generation - u32::from(flight.previous > 0);
        Ticket { generation: flight.generation, floor }
    }

    /// Records the end of the attempt that got `ticket`.
    pub fn end_write(&self, key: u32, ticket: Ticket, ending: Ending) {
        let entry = &self.entries[key as usize];
        match ending {
            Ending::Acknowledged => drop(entry.floor.fetch_max(ticket.floor, SeqCst)),
            Ending::Refused => {}
            // Record the doubt first, because the floor can pass the write once it has ended.
            Ending::Unknown => {
                entry.unknown[0].fetch_min(ticket.generation, SeqCst);
                entry.unknown[1].fetch_max(ticket.generation, SeqCst);
            }
        }
        // A count that has overflowed stays at its maximum, so its generation never ends.
        let lower = |count: u16| if count == u16::MAX { count } else { count - 1 };
        entry.update(|flight| match flight.generation == ticket.generation {
            true => Flight { current: lower(flight.current), ..flight },
            false => Flight { previous: lower(flight.previous), ..flight },
        });
    }

    /// Returns the ticket of a read. Call this before each attempt to send the read.
    pub fn begin_read(&self, key: u32) -> Ticket {
        Ticket { generation: 0, floor: self.entries[key as usize].floor.load(SeqCst) }
    }

    /// Verifies the `value` that the read with `ticket` returned.
    pub fn verify(
        &self,
        codec: &Codec,
        key: u32,
        ticket: Ticket,
        value: Option<&[u8]>,
    ) -> Result<(), Violation> {
        let sequence = value.map_or(Ok(None), |value| codec.decode(key, value))?;
        let Some(generation) = sequence.map(|sequence| (sequence >> 32) as u32) else {
            return if ticket.floor == 0 { Ok(()) } else { Err(Violation::LostWrite) };
        };
        let entry = &self.entries[key as usize];
        let unknown = entry.unknown[0].load(SeqCst)..=entry.unknown[1].load(SeqCst);
        if generation > Flight::unpack(entry.flight.load(SeqCst)).generation {
            Err(Violation::Mangled)
        } else if generation < ticket.floor && !unknown.contains(&generation) {
            Err(Violation::Stale)
        } else {
            Ok(())
        }
    }

    /// Returns the keys that have an acknowledged write.
    pub fn acknowledged(&self) -> impl Iterator<Item = u32> {
        (0..self.entries.len() as u32).filter(|&key| self.begin_read(key).floor > 0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::load::mix::Random;
    use crate::load::workload::tests::value_of;

    struct Key {
        ledger: Ledger,
        codec: Codec,
    }

    impl Key {
        fn new() -> Self {
            Self { ledger: Ledger::new(1), codec: Codec::new(7, 48.into()) }
        }

        fn write(&self, ending: Ending) -> Ticket {
            let ticket = self.ledger.begin_write(0);
            self.ledger.end_write(0, ticket, ending);
            ticket
        }

        fn verify(&self, read: Ticket, write: Option<Ticket>) -> Result<(), Violation> {
            let value = write.map(|write| value_of(&self.codec, 0, write.sequence(0)));
            self.ledger.verify(&self.codec, 0, read, value.as_deref())
        }

        fn read(&self, write: Ticket) -> Result<(), Violation> {
            self.verify(self.ledger.begin_read(0), Some(write))
        }
    }

    #[test]
    fn after_an_acknowledged_write_neither_nothing_nor_an_older_run_may_show() {
        let key = Key::new();
        let before = key.ledger.begin_read(0);
        key.write(Ending::Acknowledged);
        let after = key.ledger.begin_read(0);
        let old = [64, 20, 3].map(|bytes| value_of(&Codec::new(6, bytes.into()), 0, 9));
        for value in old.iter().map(|value| Some(&value[..])).chain([None]) {
            assert_eq!(key.ledger.verify(&key.codec, 0, before, value), Ok(()));
            assert_eq!(key.ledger.verify(&key.codec, 0, after, value), Err(Violation::LostWrite));
        }
    }

    #[test]
    fn only_an_acknowledged_write_makes_a_value_stale() {
        let key = Key::new();
        let first = key.write(Ending::Acknowledged);
        key.write(Ending::Refused);
        let unknown = key.write(Ending::Unknown);
        assert_eq!(key.read(first), Ok(()));
        let last = key.write(Ending::Acknowledged);
        assert_eq!(key.read(first), Err(Violation::Stale));
        assert_eq!((key.read(unknown), key.read(last)), (Ok(()), Ok(())));
        assert_eq!(key.read(Ticket { generation: 99, floor: 0 }), Err(Violation::Mangled));
    }

    #[test]
    fn values_become_stale_although_a_write_is_always_in_flight() {
        let key = Key::new();
        let first = key.ledger.begin_write(0);
        let mut in_flight = first;
        for _ in 0..2 {
            assert_eq!(key.read(first), Ok(()));
            let next = key.ledger.begin_write(0);
            key.ledger.end_write(0, in_flight, Ending::Acknowledged);
            in_flight = next;
        }
        key.ledger.begin_write(0);
        key.ledger.end_write(0, in_flight, Ending::Acknowledged);
        assert_eq!(key.read(first), Err(Violation::Stale));
    }

    #[test]
    fn more_writes_in_flight_than_can_be_counted_raise_no_alarm() {
        let key = Key::new();
        let tickets = Vec::from_iter((0..70_000).map(|_| key.ledger.begin_write(0)));
        for &ticket in &tickets[..69_999] {
            key.ledger.end_write(0, ticket, Ending::Acknowledged);
        }
        for _ in 0..3 {
            key.write(Ending::Acknowledged);
        }
        assert_eq!(key.read(tickets[69_999]), Ok(()));
    }

    #[test]
    fn no_schedule_of_a_correct_register_raises_an_alarm() {
        #[derive(Clone, Copy)]
        enum Client {
            Idle,
            Writing(Ticket),
            Written(Ticket),
            Reading(Ticket),
            Read(Ticket, Option<Ticket>),
        }
        for seed in 0..200 {
            let (key, mut random) = (Key::new(), Random::new(seed));
            let mut clients = vec![Client::Idle; 1 + seed as usize % 6];
            let (mut register, mut delayed) = (None, Vec::new());
            let end = |ticket, ending| {
                key.ledger.end_write(0, ticket, ending);
                Client::Idle
            };
            for _ in 0..400 {
                if random.below(50) == 0 {
                    register = delayed.pop().or(register);
                }
                let index = random.below(clients.len() as u32) as usize;
                clients[index] = match (clients[index], random.below(20)) {
                    (Client::Idle, 0..10) => Client::Writing(key.ledger.begin_write(0)),
                    (Client::Idle, _) => Client::Reading(key.ledger.begin_read(0)),
                    (Client::Writing(ticket), 0) => {
                        delayed.push(ticket);
                        end(ticket, Ending::Unknown)
                    }
                    (Client::Writing(ticket), 1..3) => end(ticket, Ending::Refused),
                    (Client::Writing(ticket), _) => {
                        register = Some(ticket);
                        Client::Written(ticket)
                    }
                    (Client::Written(ticket), 0) => end(ticket, Ending::Unknown),
                    (Client::Written(ticket), _) => end(ticket, Ending::Acknowledged),
                    (Client::Reading(ticket), _) => Client::Read(ticket, register),
                    (Client::Read(ticket, value), _) => {
                        assert_eq!(key.verify(ticket, value), Ok(()), "seed {seed}");
                        Client::Idle
                    }
                };
            }
        }
    }
}
