//! Encoding of requests, replies and snapshots.
//!
//! # Format
//! Values are [CBOR](https://www.rfc-editor.org/rfc/rfc8949). A struct is a map from field names to
//! values. An enum is the name of its variant, or a map from that name to the variant's content.
//! The first byte is the version of this format, and nothing may follow the value.
//!
//! ```text
//! command, query, snapshot = version | value
//! reply = version | 0x00 | value    the machine returned `Ok`
//!       | version | 0x01 | value    the machine returned `Err`
//!       | version | 0x02 | reason   the request could not be decoded; UTF-8, empty for a command
//!       | version | 0x02 | cause | reason   the command has failed; the cause is a byte below 0x04
//!       | version | 0x03            the machine's result could not be encoded
//! ```
//!
//! The version is 1, except for these values, which have version 2:
//!
//! - A value with a `Some` whose content is encoded as null, such as `Some(None)` or `Some(())`.
//!   Each such `Some` is written as the tag `0x536f6d65`.
//! - A command or query with a map key of more than 4,096 bytes.
//! - A state that Coracle 0.2 cannot read, such as one that is more than 128 levels deep.
//!
//! Version 3 is like 2, but types such as `IpAddr` have their human-readable form, and the keys of
//! a flattened map need not be strings. It is used only for values that do not read back otherwise.
//!
//! Sessions add their own framing to commands, their replies and
//! snapshots.

mod ascii;
mod decode;
mod encode;
pub mod fingerprint;
pub mod fit;
pub mod foreign;
mod forms;
mod grow;
mod hash;
mod legacy;
mod limits;
mod loss;
mod outline;
mod pauses;
mod place;
mod probe;
mod rewrite;
mod sample;
mod shape;
mod shrink;
mod stack;
mod steps;
mod stored;
#[cfg(test)]
mod tests;
mod trace;

use std::cell::Cell;
use std::convert::identity;
use std::fmt::Display;
use std::panic::{AssertUnwindSafe, catch_unwind};

use bytes::{BufMut, BytesMut};
use coracle_shard::machine::versions::scope;
use serde::Serialize;
use serde::de::{DeserializeOwned, IgnoredAny};

use self::decode::{Decoder, Dialect};
use self::encode::{Found, encode};
pub use self::fingerprint::fingerprint;
pub use self::fit::{
    SHAPES_QUERY, check_growth, decode_shapes, fit, fit_message, fit_request, fit_state, put_shapes,
};
pub use self::grow::fits;
use self::grow::{ADD_DEFAULT, Surplus, grow};
use self::hash::Hasher;
use self::limits::{
    REASON_CHARS_MAX, REQUEST_DEPTH_MAX, SCRATCH_BYTES_MAX, SHALLOW_DEPTH, STATE_DEPTH_MAX, deeper,
};
pub use self::pauses::Stepped;
use self::probe::Subject;
pub use self::shape::Shape;
pub use self::stack::NoStack;
use self::stack::{catch_no_stack, has_stack, on_state_stack, resume_no_stack, with_stack};
pub use self::steps::Encoding;
pub use self::stored::{digest_of_lists, digest_stored, digest_stored_as};

/// The format version that every release reads.
const PLAIN: u8 = 1;
/// The format version of values that Coracle 0.2 would refuse or misread.
const EXTENDED: u8 = 2;
/// The format version of values in [`Form::Text`].
const TEXT: u8 = 3;
/// Is added to the version of a row or a timer's command if none of its arrays can be a set.
const ORDERED: u8 = 4;

const OK: u8 = 0;
const ERR: u8 = 1;
const UNDECODABLE: u8 = 2;
const UNENCODABLE: u8 = 3;

/// The CBOR tag of a `Some` that would otherwise look like `None`.
const SOME_TAG: u64 = u32::from_be_bytes(*b"Some") as u64;

// The enum and the variants through which ciborium's types pass CBOR tags to a format.
const TAG_ENUM: &str = "@@TAG@@";
const TAGGED: &str = "@@TAGGED@@";
const UNTAGGED: &str = "@@UNTAGGED@@";

/// The reason why a request cannot be encoded.
#[derive(Debug, PartialEq, Eq)]
pub struct Unencodable(pub String);

/// The reason why a reply holds no result of the machine.
#[derive(Debug, PartialEq, Eq)]
pub enum NoResult {
    /// The node could not decode the request.
    Undecodable(String),
    /// The command has changed nothing, for this reason.
    Failed(Failure, String),
    /// The reply cannot be decoded here, or the node could not encode it.
    UnreadableReply(String),
}

/// Why a command that the leader has run has no result.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Failure {
    /// It has panicked, or has left fields that cannot be stored.
    Fault = 1,
    /// It adds data, and a node has reached its memory limit.
    NoMemory = 2,
    /// It does not free space, and the disks are full.
    NoSpace = 3,
}

/// How to write the types that have more than one encoding.
#[derive(Clone, Copy, PartialEq)]
pub enum Form {
    /// As Coracle 0.3 does, which has no other form.
    Original,
    /// Like `Original`, but the features of `serde_json` do not change how numbers are written.
    Compact,
    /// Like `Compact`, for a format that is human readable.
    Text,
}

impl Form {
    /// Returns the form for the results and effects of the current command, which is the same on
    /// all replicas and in every replay.
    #[inline]
    pub fn in_effect() -> Self {
        if scope::allows_text() { Self::Compact } else { Self::Original }
    }
}

/// Encodes a value into the empty `bytes`. An error leaves a part of it there.
#[cfg_attr(not(debug_assertions), inline(always))]
fn put_compact(value: &impl Serialize, bytes: &mut Vec<u8>, form: Form) -> Result<Found, String> {
    debug_assert!(bytes.is_empty(), "the version must be the first byte");
    bytes.push(PLAIN);
    let found = encode(value, bytes, form, REQUEST_DEPTH_MAX)?;
    if found.some_tag || found.long_key {
        bytes[0] = EXTENDED;
    }
    Ok(found)
}

/// Replaces the result of [`put_compact`] with the text form, if the value needs that.
#[cfg_attr(not(debug_assertions), inline(always))]
fn settle_form<T>(value: &T, bytes: &mut Vec<u8>, found: &mut Found)
where
    T: Serialize + DeserializeOwned,
{
    if found.may_need_text.get() {
        prefer_text(value, bytes, found);
    }
}

#[cold]
fn prefer_text<T: Serialize + DeserializeOwned>(value: &T, bytes: &mut Vec<u8>, found: &mut Found) {
    if let Some((text, in_text)) = forms::better_text(value, &bytes[1..], REQUEST_DEPTH_MAX) {
        bytes.clear();
        bytes.push(TEXT);
        bytes.extend_from_slice(&text);
        *found = in_text;
    }
}

/// Encodes a command or query into the empty `bytes`. An error leaves a part of it there.
#[inline]
fn put_request<T>(value: &T, bytes: &mut Vec<u8>) -> Result<(), String>
where
    T: Serialize + DeserializeOwned,
{
    catch_no_stack(|| {
        let mut found = put_compact(value, bytes, Form::Compact)?;
        settle_form(value, bytes, &mut found);
        Ok(())
    })?
}

/// Encodes a command or a query into a new buffer.
pub fn encode_request<T: Serialize + DeserializeOwned>(value: &T) -> Result<Vec<u8>, String> {
    let mut bytes = Vec::new();
    put_request(value, &mut bytes).map(|()| bytes)
}

/// The readers of a value that a command stores.
#[derive(Clone, Copy, PartialEq)]
pub enum Readers {
    /// The replicas, which also [compare](digest_stored) it.
    Replicas,
    /// Clients, which may be of an earlier release.
    Clients,
}

/// Encodes a value into the empty `bytes`, and checks that it can be read back. Any other would
/// later suspend all replicas, or stop readers. An error may leave a part of it there.
pub fn put_effect<T>(
    value: &T,
    form: Form,
    readers: Readers,
    bytes: &mut Vec<u8>,
) -> Result<(), String>
where
    T: Serialize + DeserializeOwned,
{
    let mut found = put_compact(value, bytes, form)?;
    let is_settled = found.may_need_text.get() && forms::unbuffered::<T>(bytes).is_some();
    if form != Form::Original {
        if !is_settled {
            settle_form(value, bytes, &mut found);
        }
        if readers == Readers::Replicas && found.tuple && !found.sequence {
            bytes[0] |= ORDERED;
        }
    }
    if is_settled { Ok(()) } else { read_exact_with(bytes, REQUEST_DEPTH_MAX, drop::<T>) }
}

/// Encodes `request` and passes it to `send`, without an allocation. No code of the application
/// then runs under the lock of a round.
#[inline]
pub fn with_request<T>(
    request: &(impl Serialize + DeserializeOwned),
    send: impl FnOnce(&mut Vec<u8>) -> T,
) -> Result<T, Unencodable> {
    with_scratch(|bytes| put_request(request, bytes).map(|()| send(bytes))).map_err(Unencodable)
}

/// Calls `run` with an empty buffer that the thread reuses.
#[inline]
fn with_scratch<T>(run: impl FnOnce(&mut Vec<u8>) -> T) -> T {
    thread_local! {
        static SCRATCH: Cell<Vec<u8>> = const { Cell::new(Vec::new()) };
    }
    let mut bytes = SCRATCH.try_with(Cell::take).unwrap_or_default();
    let result = run(&mut bytes);
    if bytes.capacity() <= SCRATCH_BYTES_MAX {
        bytes.clear();
        let _ = SCRATCH.try_with(|scratch| scratch.set(bytes));
    }
    result
}

/// Decodes a command or query. Fails if `T` would lose a part of it.
#[cfg_attr(not(debug_assertions), inline(always))]
pub fn decode_request<T: Serialize + DeserializeOwned>(bytes: &[u8]) -> Result<T, String> {
    read_exact_with(bytes, REQUEST_DEPTH_MAX, identity)
}

/// Decodes a command as Coracle 0.2 does, ignoring unknown fields.
pub fn decode_unchecked<T: DeserializeOwned>(bytes: &[u8]) -> Result<T, String> {
    match bytes {
        [PLAIN, value @ ..] => legacy::read(value, REQUEST_DEPTH_MAX),
        [version, ..] => Err(format!("its format version is {version}, not {PLAIN}")),
        [] => Err("it is empty".into()),
    }
}

/// Encodes a snapshot, and checks that it decodes to the same state.
pub fn encode_state<M: Serialize + DeserializeOwned>(state: &M) -> Result<Vec<u8>, String> {
    let encode = |form| {
        let mut bytes = vec![PLAIN];
        let found = encode(state, &mut bytes, form, STATE_DEPTH_MAX)?;
        Ok(Encoded { bytes, found, expected: digest_in(state, form) })
    };
    on_state_stack(SHALLOW_DEPTH, || Unchecked::new(encode))??.check::<M>()?
}

/// Like [`encode_state`], and cheaper for a state that is shallow. Returns `None` if it still has
/// the encoding `before`.
pub fn encode_changed_state<M: Serialize + DeserializeOwned>(
    state: &M,
    before: &[u8],
) -> Result<Option<Vec<u8>>, String> {
    let is_same = |copy: M| digest(&copy) == digest(state);
    with_scratch(|bytes| {
        let is_valid = put_compact(state, bytes, Form::Compact).is_ok_and(|mut found| {
            let is_settled = || forms::unbuffered(bytes).is_some_and(is_same);
            if bytes == before || found.may_need_text.get() && is_settled() {
                return true;
            }
            settle_form(state, bytes, &mut found);
            bytes == before || decode_request(bytes).is_ok_and(is_same)
        });
        if is_valid {
            return Ok((bytes != before).then(|| bytes.clone()));
        }
        Ok(Some(encode_state(state)?).filter(|bytes| bytes != before))
    })
}

/// An encoded state that has not been read back, and whose format version is not decided yet.
pub struct Unchecked {
    compact: Encoded,
    /// The state may have changed by the time that the check finds a need for this form.
    text: Option<Encoded>,
}

/// A snapshot, or the reason why the state cannot be saved.
pub type Checked = Result<Vec<u8>, String>;

/// A state in one form.
struct Encoded {
    bytes: Vec<u8>,
    found: Found,
    /// The digest of the state in this form.
    expected: Option<u64>,
}

impl Unchecked {
    fn new(mut encode: impl FnMut(Form) -> Result<Encoded, Reason>) -> Result<Self, String> {
        let compact = encode(Form::Compact)?;
        let text = compact.found.may_need_text.get().then(|| encode(Form::Text).ok()).flatten();
        Ok(Self { compact, text })
    }

    /// Returns the snapshot if it decodes to the state that was encoded.
    pub fn check<M: Serialize + DeserializeOwned>(self) -> Result<Checked, NoStack> {
        let Self { compact: Encoded { mut bytes, found, expected }, text } = self;
        let expected_text = text.as_ref().map(|text| text.expected);
        let depth = found.depth().max(text.as_ref().map_or(0, |text| text.found.depth()));
        // Returns whether the text form of the copy is right too.
        let read_back = |bytes: &[u8]| {
            let copy: M = read_exact(bytes, STATE_DEPTH_MAX).map_err(|reason| {
                format!("it cannot be decoded from its own encoding: {reason}")
            })?;
            if digest(&copy) != expected {
                return Err("its encoding decodes to a different state; make `Deserialize` \
                            restore everything that `Serialize` writes"
                    .to_owned());
            }
            Ok(expected_text.is_none_or(|it| digest_in(&copy, Form::Text) == it))
        };
        // Dropping the decoded copies is recursive too.
        on_state_stack(depth, || {
            let is_plain = !found.some_tag
                && (!found.maybe_extended
                    || legacy::read::<M>(&bytes[1..], legacy::STATE_DEPTH_MAX)
                        .is_ok_and(|copy| digest(&copy) == expected));
            if !is_plain {
                bytes[0] = EXTENDED;
            }
            let outcome = read_back(&bytes);
            if let Some(mut text) = text.filter(|_| outcome != Ok(true)) {
                text.bytes[0] = TEXT;
                match read_back(&text.bytes) {
                    Ok(true) => return Ok(text.bytes),
                    Err(reason) if outcome.is_err() => return Err(reason),
                    _ => {}
                }
            }
            outcome.map(|_| bytes)
        })
    }
}

/// Decodes a snapshot. The inner error says what `M` cannot read, or would lose.
pub fn try_decode_state<M: Serialize + DeserializeOwned>(
    bytes: &[u8],
) -> Result<Result<M, String>, NoStack> {
    // Most states need no stack of their own, so a lack of memory must not keep them from loading.
    let read = || read_exact(bytes, STATE_DEPTH_MAX);
    if pauses::remaining_stack().is_some() {
        return catch_no_stack(read);
    }
    on_state_stack(SHALLOW_DEPTH, read).or_else(|_| catch_no_stack(read))
}

/// Returns whether decoding a state takes more than one step.
pub fn is_large_state(bytes: &[u8]) -> bool {
    bytes.len() > limits::STEP_WORK
}

/// Returns whether an encoded request or state has a version that Coracle 0.2 does not read.
#[inline]
pub(super) fn needs_upgrade(bytes: &[u8]) -> bool {
    bytes.first() == Some(&EXTENDED)
}

/// Returns whether an encoded request or state has a version that Coracle 0.3 does not read.
#[inline]
pub fn needs_text(bytes: &[u8]) -> bool {
    bytes.first() > Some(&EXTENDED)
}

/// Returns whether `T` reads a request only as an earlier form of itself, as Coracle 0.3 does not.
pub fn needs_growing<T: Serialize + DeserializeOwned>(bytes: &[u8]) -> bool {
    let read = |(dialect, bytes)| read::<T>(bytes, dialect, REQUEST_DEPTH_MAX, loss::check);
    split_version(bytes).and_then(read).is_err()
}

/// Hashes a value, ignoring the order within maps, structs and sequences, but not within tuples.
/// Returns `None` if the value cannot be encoded.
pub fn digest(value: &impl Serialize) -> Option<u64> {
    digest_in(value, Form::Compact)
}

/// Like [`digest`], for the given form.
pub fn digest_in(value: &impl Serialize, form: Form) -> Option<u64> {
    digest_with(Hasher::default(), value, form)
}

/// Like [`digest`], and notices the order in a `Vec`, a `VecDeque`, a `LinkedList` or a slice. A type that
/// encodes a hash set by copying its elements into one of those must sort them.
pub fn digest_with_order(value: &impl Serialize) -> Option<u64> {
    digest_with(Hasher::with_order(), value, Form::Compact)
}

fn digest_with(mut hasher: Hasher, value: &impl Serialize, form: Form) -> Option<u64> {
    let hash = AssertUnwindSafe(|| encode(value, &mut hasher, form, STATE_DEPTH_MAX));
    catch_unwind(hash).map_err(resume_no_stack).ok()?.ok()?;
    Some(hasher.finish())
}

/// Writes the machine's result into the empty `reply`.
pub fn put_result(
    result: &Result<impl Serialize + DeserializeOwned, impl Serialize + DeserializeOwned>,
    form: Form,
    reply: &mut BytesMut,
) {
    match result {
        Ok(value) => put_reply(OK, value, form, reply),
        Err(error) => put_reply(ERR, error, form, reply),
    }
}

#[inline]
fn put_reply<T>(status: u8, value: &T, form: Form, reply: &mut BytesMut)
where
    T: Serialize + DeserializeOwned,
{
    reply.extend_from_slice(&[PLAIN, status]);
    let Ok(found) = encode(value, reply, form, STATE_DEPTH_MAX) else {
        reply.clear();
        return put_unencodable(reply);
    };
    if found.may_need_text.get()
        && form != Form::Original
        && let Some((text, _)) = forms::better_text(value, &reply[2..], STATE_DEPTH_MAX)
    {
        reply.clear();
        reply.put_slice(&[TEXT, status]);
        reply.put_slice(&text);
    } else if found.some_tag {
        reply[0] = EXTENDED;
    }
}

/// Like [`put_result`], with the bytes that Coracle 0.2 stores in its sessions for the same result.
pub fn put_plain_result(
    result: &Result<impl Serialize + DeserializeOwned, impl Serialize + DeserializeOwned>,
    reply: &mut BytesMut,
) {
    put_result(result, Form::Original, reply);
    if needs_upgrade(reply) {
        reply.truncate(2);
        reply[0] = PLAIN;
        let found = encode(result, &mut Hasher::default(), Form::Original, STATE_DEPTH_MAX);
        let depth = found.map_or(STATE_DEPTH_MAX, |found| found.depth());
        // The value has just been encoded, and a truncated reply would only be reported as lost.
        let _ = with_stack(depth, || match result {
            Ok(value) => ciborium::into_writer(value, reply.writer()),
            Err(error) => ciborium::into_writer(error, reply.writer()),
        });
    }
}

/// Writes the reply to a request that could not be decoded.
pub fn put_undecodable(reason: &str, reply: &mut BytesMut) {
    reply.put_slice(&[PLAIN, UNDECODABLE]);
    reply.put_slice(reason.as_bytes());
}

/// Writes the reply to a command that has failed. A client of Coracle 0.4 takes it for one that was not decoded,
/// so it knows that nothing was applied.
pub fn put_failure(failure: Failure, reason: &str, reply: &mut BytesMut) {
    reply.put_slice(&[PLAIN, UNDECODABLE, failure as u8]);
    reply.put_slice(reason.as_bytes());
}

/// Writes the reply to a command whose result is too large for the log.
pub fn put_unencodable(reply: &mut BytesMut) {
    reply.put_slice(&[PLAIN, UNENCODABLE]);
}

/// Decodes a reply into the machine's result.
pub fn decode_reply<T, E>(reply: &[u8]) -> Result<Result<T, E>, NoResult>
where
    T: DeserializeOwned,
    E: DeserializeOwned,
{
    use NoResult::{Undecodable, UnreadableReply};
    let (dialect, body) = split_version(reply).map_err(UnreadableReply)?;
    match body {
        [OK, value @ ..] => read_lenient(value, dialect).map(Ok).map_err(UnreadableReply),
        [ERR, value @ ..] => read_lenient(value, dialect).map(Err).map_err(UnreadableReply),
        [UNDECODABLE] => Err(Undecodable("the nodes log the reason".into())),
        [UNDECODABLE, cause @ 1..=3, reason @ ..] => {
            let failure =
                [Failure::Fault, Failure::NoMemory, Failure::NoSpace][usize::from(cause - 1)];
            Err(NoResult::Failed(failure, String::from_utf8_lossy(reason).into_owned()))
        }
        [UNDECODABLE, reason @ ..] => {
            Err(Undecodable(String::from_utf8_lossy(reason).into_owned()))
        }
        [UNENCODABLE] => {
            Err(UnreadableReply("the node could not encode it, or it exceeds 16 MiB".into()))
        }
        _ => Err(UnreadableReply("it is not from a typed state machine".into())),
    }
}

/// Decodes an event, ignoring unknown fields.
pub fn decode_event<T: DeserializeOwned>(event: &[u8]) -> Result<T, String> {
    let (dialect, value) = split_version(event)?;
    read_lenient(value, dialect)
}

#[inline(always)]
fn split_version(bytes: &[u8]) -> Result<(Dialect, &[u8]), String> {
    match bytes {
        [version, rest @ ..] if matches!(version & !ORDERED, PLAIN..=TEXT) => {
            Ok((Dialect::of(version & !ORDERED), rest))
        }
        [version, ..] => Err(format!("its format version is {version}, which is unknown")),
        [] => Err("it is empty".into()),
    }
}

fn read_exact<T: Serialize + DeserializeOwned>(
    bytes: &[u8],
    depth_max: usize,
) -> Result<T, String> {
    read_exact_with(bytes, depth_max, identity)
}

/// Passes the value to `take`. Most values need one attempt, on the caller's stack. It is apart from
/// the further ones, because the value would be copied wherever their paths join.
#[cfg_attr(not(debug_assertions), inline(always))]
fn read_exact_with<T: Serialize + DeserializeOwned, R>(
    bytes: &[u8],
    depth_max: usize,
    take: impl Fn(T) -> R,
) -> Result<R, String> {
    let (dialect, bytes) = split_version(bytes)?;
    let (mut decoder, mut failure) = (Decoder::new(bytes, dialect, SHALLOW_DEPTH), None);
    if has_stack(SHALLOW_DEPTH) {
        match catch_panic(|| attempt(&mut decoder, loss::check).map(&take)) {
            Ok(result) => return Ok(result),
            Err(reason) => failure = Some(reason),
        }
    }
    read_exact_again(&mut decoder, depth_max, failure).map(take)
}

/// Continues after a `failure` of the decoder. Also reads what an earlier form of `T` wrote.
#[cold]
#[inline(never)]
fn read_exact_again<T: Serialize + DeserializeOwned>(
    decoder: &mut Decoder<'_>,
    depth_max: usize,
    failure: Option<Reason>,
) -> Result<T, String> {
    let (bytes, dialect) = (decoder.input, decoder.dialect);
    let prepared = failure.map_or(Ok(()), |reason| prepare_retry(decoder, depth_max, reason));
    prepared.and_then(|()| read_from(decoder, depth_max, loss::check)).or_else(|reason| {
        let grown = grow(bytes, dialect, depth_max, &Shape::of::<T>(), Surplus::Refused)?;
        read(&grown.ok_or(reason)?, dialect, depth_max, loss::check)
    })
}

fn read_lenient<T: DeserializeOwned>(bytes: &[u8], dialect: Dialect) -> Result<T, String> {
    let has_skipped = Cell::new(false);
    let read = |bytes: &[u8]| {
        read(bytes, dialect, STATE_DEPTH_MAX, |_, decoder| {
            has_skipped.set(!decoder.seen.skipped.is_empty());
            Ok(())
        })
    };
    catch_no_stack(|| match read(bytes) {
        Ok(value) if !has_skipped.get() => Ok(value),
        first => match grow_leniently(bytes, dialect, probe::read_only::<T>, first.is_ok()) {
            Ok(Some(grown)) => read(&grown),
            Ok(None) => first,
            Err(reason) => first.map_err(|_| reason.into()),
        },
    })?
}

#[cold]
fn grow_leniently(
    bytes: &[u8],
    dialect: Dialect,
    subject: Subject,
    was_read: bool,
) -> Result<Option<Vec<u8>>, Reason> {
    let shape = Shape::of_subject(subject);
    // The fields that a struct has skipped may be those of its content.
    if was_read && !shape.has_content_field() {
        return Ok(None);
    }
    grow(bytes, dialect, STATE_DEPTH_MAX, &shape, Surplus::Ignored)
}

/// Decodes a value that passes `check`.
#[inline]
fn read<T: DeserializeOwned>(
    bytes: &[u8],
    dialect: Dialect,
    depth_max: usize,
    check: impl Fn(&T, &Decoder<'_>) -> Result<(), Reason>,
) -> Result<T, String> {
    read_from(&mut Decoder::new(bytes, dialect, SHALLOW_DEPTH), depth_max, check)
}

#[inline]
fn read_from<T: DeserializeOwned>(
    decoder: &mut Decoder<'_>,
    depth_max: usize,
    check: impl Fn(&T, &Decoder<'_>) -> Result<(), Reason>,
) -> Result<T, String> {
    loop {
        match with_stack(decoder.depth.max, || catch_panic(|| attempt(decoder, &check))) {
            Ok(value) => return Ok(value),
            Err(reason) => prepare_retry(decoder, depth_max, reason)?,
        }
    }
}

#[cfg_attr(not(debug_assertions), inline(always))]
fn attempt<T: DeserializeOwned>(
    decoder: &mut Decoder<'_>,
    check: impl Fn(&T, &Decoder<'_>) -> Result<(), Reason>,
) -> Result<T, Reason> {
    let result = T::deserialize(&mut *decoder);
    if let Ok(value) = &result {
        decoder.finish()?;
        check(value, decoder)?;
    }
    result
}

/// Resets a decoder that has failed, or returns the error if no other attempt can succeed.
#[cold]
fn prepare_retry(
    decoder: &mut Decoder<'_>,
    depth_max: usize,
    reason: Reason,
) -> Result<(), String> {
    let (bytes, mut dialect, mut depth) = (decoder.input, decoder.dialect, decoder.depth.max);
    if decoder.depth.was_exceeded && depth < depth_max {
        depth = deeper(depth).min(depth_max);
    } else if decoder.seen.untyped_null && !dialect.null_is_unit {
        dialect.null_is_unit = true;
    } else {
        // Malformed input explains more than the type mismatch that it causes.
        let malformed = Decoder::new(bytes, dialect, depth_max).read::<IgnoredAny>().err();
        return Err(malformed.unwrap_or(reason).into());
    }
    *decoder = Decoder::new(bytes, dialect, depth);
    Ok(())
}

/// Keeps a panic in an application's `Deserialize` from stopping every replica of the shard.
#[cfg_attr(not(debug_assertions), inline(always))]
fn catch_panic<T>(run: impl FnOnce() -> Result<T, Reason>) -> Result<T, Reason> {
    catch_unwind(AssertUnwindSafe(run)).unwrap_or_else(|panic| {
        resume_no_stack(panic);
        Err(Reason::new("its `Deserialize` implementation panicked"))
    })
}

/// Why a value cannot be encoded or decoded. It is one word, so that results fit into registers.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
struct Reason(Box<Box<str>>);

impl Reason {
    #[cold]
    fn new(text: impl Display) -> Self {
        Self(Box::new(text.to_string().chars().take(REASON_CHARS_MAX).collect()))
    }
}

impl From<Reason> for String {
    fn from(reason: Reason) -> Self {
        (*reason.0).into()
    }
}

impl serde::ser::Error for Reason {
    fn custom<T: Display>(text: T) -> Self {
        Self::new(text)
    }
}

impl serde::de::Error for Reason {
    #[cold]
    fn missing_field(field: &'static str) -> Self {
        Self::new(format_args!("missing field `{field}`; {ADD_DEFAULT}"))
    }

    fn custom<T: Display>(text: T) -> Self {
        Self::new(text)
    }
}
