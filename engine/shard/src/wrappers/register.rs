//! A register: one small value stored alongside a state machine and replaced by compare-and-set.
//! The server stores its users in it.
//!
//! ```text
//! entry    = 0xC1 | expected version u64 LE | value
//! reply    = 1 if the value was written, else 0
//! query    = 0xC1 | known version u64 LE
//! response = version u64 LE | value, if the version is newer than the known one
//! snapshot = "CRG1" | version LEB128 | length LEB128 | value | crc32 u32 LE
//! ```
//!
//! The version counts the writes. A register that was never written is omitted from snapshots.

use bytes::{Buf, BufMut, Bytes, BytesMut};
use coracle_base::delegate;
use coracle_base::limits::PAYLOAD_BYTES_MAX;

use super::forward::forward_run;
use super::observe::Observed;
use crate::machine::contract::{Apply, Restore, SnapshotError, SnapshotStream, StateMachine};
use crate::machine::digests::Digest;
use crate::machine::gauges::Gauges;
use crate::machine::hook::LeaderHook;
use crate::machine::layers::section::{DecodeError, Records, Section, take_bytes, take_numbers};
use crate::machine::layers::snapshots::Snapshots;
use crate::machine::layers::{Layer, varint};
use crate::machine::run::ApplyRun;
use crate::machine::versions::{Schema, upgrade};

const MARK: u8 = 0xc1;

/// The reply to an entry that has replaced the value.
pub const WRITTEN: &[u8] = &[1];

/// The content of a register.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Content {
    /// The number of writes so far.
    pub version: u64,
    /// The value.
    pub value: Bytes,
}

impl Content {
    /// Returns an entry that writes `value` if the register still has this version.
    #[must_use]
    pub fn replacement(&self, value: &[u8]) -> Bytes {
        [&[MARK][..], &self.version.to_le_bytes(), value].concat().into()
    }

    /// Returns a query for newer content.
    #[must_use]
    pub fn query(&self) -> Bytes {
        self.replacement(&[])
    }

    /// Decodes a response to [`Content::query`] and returns its content if that is newer than
    /// `self`.
    #[must_use]
    pub fn newer(&self, answer: Bytes) -> Option<Self> {
        Self::decode(answer).filter(|other| other.version > self.version)
    }

    /// Returns the expected version and the new value if `payload` is a register entry.
    #[must_use]
    pub fn of_entry(payload: &Bytes) -> Option<Self> {
        if payload.first() == Some(&MARK) { Self::decode(payload.slice(1..)) } else { None }
    }

    fn decode(mut value: Bytes) -> Option<Self> {
        Some(Self { version: value.try_get_u64_le().ok()?, value })
    }
}

/// Adds a register to a state machine. See the [module](self) documentation.
///
/// The inner machine's payloads and queries must not begin with `0xC1`, and its snapshots must not
/// begin with `CRG1`.
#[derive(Debug)]
pub struct Register<M> {
    machine: M,
    content: Content,
    snapshots: Snapshots<Content>,
    _observed: Observed,
}

impl<M: StateMachine> Register<M> {
    /// Wraps `machine` with an empty register.
    pub fn new(machine: M) -> Self {
        let _observed = Observed::new(Layer::Register);
        Self { machine, content: Content::default(), snapshots: Snapshots::new(true), _observed }
    }

    /// Returns the inner state machine.
    pub fn machine(&self) -> &M {
        &self.machine
    }

    /// Returns the register's content.
    pub fn content(&self) -> &Content {
        &self.content
    }
}

impl<M: StateMachine> StateMachine for Register<M> {
    fn apply(&mut self, entry: Apply<'_>, reply: &mut BytesMut) {
        let Some(Content { version, value }) = Content::of_entry(entry.payload) else {
            return self.machine.apply(entry, reply);
        };
        let is_expected = version == self.content.version && version < u64::MAX;
        if is_expected {
            self.content = Content { version: version + 1, value: Bytes::copy_from_slice(&value) };
        }
        reply.put_u8(is_expected.into());
    }

    fn apply_run(&mut self, run: &mut ApplyRun<'_>, scratch: &mut BytesMut) {
        let header_bytes = |entry: &[u8]| (entry.first() != Some(&MARK)).then_some(0);
        forward_run(self, |this| &mut this.machine, header_bytes, run, scratch);
    }

    fn query(&self, request: &Bytes, reply: &mut BytesMut) {
        let Some(known) = Content::of_entry(request) else {
            return self.machine.query(request, reply);
        };
        reply.put_u64_le(self.content.version);
        if known.version < self.content.version {
            reply.put_slice(&self.content.value);
        }
    }

    fn prefetch(&self, payloads: &mut dyn Iterator<Item = &Bytes>) {
        self.machine.prefetch(&mut payloads.filter(|payload| payload.first() != Some(&MARK)));
    }

    fn frees_space(&self, payload: &Bytes) -> bool {
        match Content::of_entry(payload) {
            Some(new) => new.value.len() < self.content.value.len(),
            None => self.machine.frees_space(payload),
        }
    }

    /// Reports no growth for register writes: the register holds one bounded value and can always
    /// be changed.
    fn memory_growth(&self, payload: &Bytes) -> u64 {
        if payload.first() == Some(&MARK) { 0 } else { self.machine.memory_growth(payload) }
    }

    fn schema(&self) -> Schema {
        self.machine
            .schema()
            .inside(|entry| Ok(Content::of_entry(entry).is_none().then(|| entry.clone())))
    }

    fn snapshot(&mut self) -> Result<Box<dyn SnapshotStream>, SnapshotError> {
        Ok(self.snapshots.snapshot(&self.content, self.machine.snapshot()?))
    }

    fn restore(&mut self, part: Restore<'_>) -> Result<(), SnapshotError> {
        self.snapshots.restore(part, &mut self.content, |it| self.machine.restore(it))
    }

    delegate! {
        to self.machine;
        fn migrate(&mut self, version: u32);
        fn serve_upgrade(&mut self, request: upgrade::Request<'_>) -> upgrade::Answer;
        fn digest(&self) -> Option<Digest>;
        fn gauges(&self, gauges: &mut Gauges);
        fn is_self_contained(&self) -> bool;
        fn read(&self, payload: &Bytes, reply: &mut BytesMut);
        fn memory_bytes(&self) -> u64;
        fn hook(&self) -> Option<&dyn LeaderHook>;
    }
}

impl Section for Content {
    const MAGIC: &'static [u8; 4] = b"CRG1";
    const NAME: &'static str = "register section";
    type Cursor = ();

    fn encode(&self, header: &mut Vec<u8>) -> Records {
        varint::put_all(header, [self.version, self.value.len() as u64]);
        let mut value = Some(self.value.clone());
        Box::new(move |out| value.take().map(|value| out.put(value)).is_some())
    }

    fn decode_header(rest: &mut &[u8]) -> Result<(Self, u64), DecodeError> {
        let [version] = take_numbers(rest)?;
        Ok((Self { version, value: Bytes::new() }, 1))
    }

    fn decode_record(&mut self, (): &mut (), rest: &mut &[u8]) -> Result<u64, DecodeError> {
        let [length] = take_numbers(rest)?;
        if length > PAYLOAD_BYTES_MAX as u64 {
            return Err("it is too long".into());
        }
        self.value = take_bytes(rest, length)?;
        Ok(0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::machine::layers::testing::{assert_damage_is_detected, round_trip};

    #[test]
    fn the_section_round_trips_and_damage_is_detected() {
        for value in [Bytes::new(), vec![7; 300].into()] {
            let content = Content { version: 200, value };
            round_trip(&content);
            assert_damage_is_detected(&content);
        }
    }
}
