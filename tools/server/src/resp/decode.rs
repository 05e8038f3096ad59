//! An incremental, bounded, zero-copy request decoder.

use std::ops::Range;

use thiserror::Error;

use super::inline::{self, Span};
use super::number::parse_i64;
use super::whole;
use crate::limits::{ARGS_MAX, BULK_BYTES_MAX, LINE_BYTES_MAX, REQUEST_BYTES_MAX};

/// The input is not valid RESP or exceeds a limit. The server sends the error and closes the
/// connection, because the start of the next request is unknown.
#[derive(Clone, Copy, Debug, Error, PartialEq, Eq)]
pub enum ProtocolError {
    /// An inline request is not terminated within the length limit.
    #[error("Protocol error: too big inline request")]
    InlineTooLong,
    /// Quotes that are not closed, or closed inside a word.
    #[error("Protocol error: unbalanced quotes in request")]
    UnbalancedQuotes,
    /// The line with the argument count is too long.
    #[error("Protocol error: too big mbulk count string")]
    CountLineTooLong,
    /// The number of arguments is not a number or too large.
    #[error("Protocol error: invalid multibulk length")]
    BadCount,
    /// An argument does not start with `$`.
    #[error("Protocol error: expected '$', got '{}'", char::from(*.0))]
    ExpectedBulk(u8),
    /// The line with an argument's length is too long.
    #[error("Protocol error: too big bulk count string")]
    LengthLineTooLong,
    /// The length of an argument is not a number.
    #[error("Protocol error: invalid bulk length")]
    BadLength,
    /// The length of an argument is above the limit.
    #[error(
        "Protocol error: invalid bulk length: an argument takes {0} bytes, more than is allowed (proto-max-bulk-len)"
    )]
    BulkTooLong(u64),
    /// A line or an argument does not end with CRLF.
    #[error("Protocol error: expected CRLF")]
    ExpectedCrlf,
    /// The request as a whole exceeds the limit.
    #[error("Protocol error: too big request")]
    RequestTooLong,
}

/// The arguments of one request; the first is the command's name.
#[derive(Clone, Copy, Debug)]
pub struct Args<'a> {
    source: &'a [u8],
    spans: &'a [Span],
}

impl<'a> Args<'a> {
    /// Returns the number of arguments. An empty request has none and gets no reply.
    #[must_use]
    pub fn len(&self) -> usize {
        self.spans.len()
    }

    /// Returns `true` if there are no arguments.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.spans.is_empty()
    }

    /// Returns the argument at `index`, or `None` if it is out of bounds.
    #[must_use]
    pub fn get(&self, index: usize) -> Option<&'a [u8]> {
        self.spans.get(index).map(|span| &self.source[span.start as usize..span.end as usize])
    }

    /// Returns the arguments starting at index `first`.
    #[must_use]
    pub fn from(&self, first: usize) -> Self {
        Self { source: self.source, spans: self.spans.get(first..).unwrap_or_default() }
    }

    /// Iterates over the arguments in order.
    pub fn iter(&self) -> impl ExactSizeIterator<Item = &'a [u8]> + Clone + use<'a> {
        let source = self.source;
        self.spans.iter().map(move |span| &source[span.start as usize..span.end as usize])
    }
}

/// An owned copy of a request's arguments.
#[derive(Clone, Debug)]
pub struct OwnedArgs {
    source: Vec<u8>,
    spans: Vec<Span>,
}

impl OwnedArgs {
    /// Borrows the arguments.
    #[must_use]
    pub fn args(&self) -> Args<'_> {
        Args { source: &self.source, spans: &self.spans }
    }
}

impl From<Args<'_>> for OwnedArgs {
    fn from(args: Args<'_>) -> Self {
        let mut source = Vec::new();
        let span = |arg: &[u8]| {
            // The offsets fit in a `u32`, because all request limits are far below 4 GiB.
            let start = source.len() as u32;
            source.extend_from_slice(arg);
            Span { start, end: source.len() as u32 }
        };
        let spans = args.iter().map(span).collect();
        Self { source, spans }
    }
}

impl std::ops::Index<usize> for Args<'_> {
    type Output = [u8];

    fn index(&self, index: usize) -> &[u8] {
        let span = self.spans[index];
        &self.source[span.start as usize..span.end as usize]
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum State {
    Start,
    Length,
    Body { bytes: usize },
}

/// A decoder for successive requests in a growing buffer.
///
/// Call [`Decoder::decode`] with a buffer that starts at the current request, and call it again
/// whenever the buffer grows. The decoder remembers its progress. When it yields a request, call
/// [`Decoder::args`] with the same buffer, then continue with the bytes after the request.
#[derive(Debug)]
pub struct Decoder {
    state: State,
    position: usize,
    searched: usize,
    missing: usize,
    spans: Vec<Span>,
    inline: Option<Vec<u8>>,
    /// Maximum sizes of an argument and of a request, in bytes.
    limits: (usize, usize),
}

impl Default for Decoder {
    fn default() -> Self {
        Self::new()
    }
}

impl Decoder {
    /// Creates a decoder for the start of a stream.
    #[must_use]
    pub fn new() -> Self {
        Self {
            state: State::Start,
            position: 0,
            searched: 0,
            missing: 0,
            spans: Vec::new(),
            inline: None,
            limits: (BULK_BYTES_MAX, REQUEST_BYTES_MAX),
        }
    }

    /// Sets the maximum sizes of an argument and of a whole request.
    pub fn set_limits(&mut self, arg_bytes_max: usize, request_bytes_max: usize) {
        self.limits = (arg_bytes_max, request_bytes_max);
    }

    /// Decodes the request at the start of `buffer`. Returns its length in bytes, or `None` if it
    /// is incomplete.
    ///
    /// # Errors
    /// Returns [`ProtocolError`] if the input is invalid. The decoder cannot be used afterward.
    pub fn decode(&mut self, buffer: &[u8]) -> Result<Option<usize>, ProtocolError> {
        if self.state == State::Start && self.position == 0 && self.searched == 0 {
            self.spans.clear();
            self.inline = None;
            // Give the fast path only a prefix that is too short to exceed any size limit.
            let short = &buffer[..buffer.len().min(self.limits.0).min(self.limits.1).min(ARGS_MAX)];
            let note = |arg: Range<usize>| {
                self.spans.push(Span { start: arg.start as u32, end: arg.end as u32 })
            };
            if let Some(bytes) = whole::scan(short, note) {
                return Ok(Some(bytes));
            }
            self.spans.clear();
        }
        loop {
            let go_on = match self.state {
                State::Start => match buffer.first() {
                    None => return Ok(None),
                    Some(b'*') => self.count(buffer)?,
                    Some(_) => return self.inline(buffer),
                },
                State::Length => self.length(buffer)?,
                State::Body { bytes } => self.body(buffer, bytes)?,
            };
            if self.state == State::Length && self.missing == 0 {
                return Ok(Some(self.finish()));
            }
            if !go_on {
                return Ok(None);
            }
        }
    }

    /// Returns the arguments of the request that [`Decoder::decode`] just found in `buffer`.
    #[must_use]
    pub fn args<'a>(&'a self, buffer: &'a [u8]) -> Args<'a> {
        Args { source: self.inline.as_deref().unwrap_or(buffer), spans: &self.spans }
    }

    /// Returns how many bytes, counted from the start of the request, are needed to make progress.
    /// This is a hint for sizing the receive buffer.
    #[must_use]
    pub fn needed(&self) -> usize {
        match self.state {
            State::Body { bytes } => self.position + bytes + 2,
            _ => self.position + 1,
        }
    }

    /// Frees memory after an unusually long request.
    pub fn trim(&mut self) {
        if self.spans.capacity() > 1024 && self.state == State::Start {
            self.spans = Vec::new();
            self.inline = None;
        }
    }

    fn finish(&mut self) -> usize {
        let bytes = self.position;
        self.state = State::Start;
        self.position = 0;
        self.searched = 0;
        bytes
    }

    fn count(&mut self, buffer: &[u8]) -> Result<bool, ProtocolError> {
        let Some(line) = self.line(buffer, ProtocolError::CountLineTooLong)? else {
            return Ok(false);
        };
        let count = parse_i64(&buffer[line]).ok_or(ProtocolError::BadCount)?;
        if count > ARGS_MAX as i64 {
            return Err(ProtocolError::BadCount);
        }
        self.missing = usize::try_from(count).unwrap_or(0);
        self.state = State::Length;
        Ok(true)
    }

    fn length(&mut self, buffer: &[u8]) -> Result<bool, ProtocolError> {
        match buffer.get(self.position) {
            None => return Ok(false),
            Some(b'$') => {}
            Some(&other) => return Err(ProtocolError::ExpectedBulk(other)),
        }
        let Some(line) = self.line(buffer, ProtocolError::LengthLineTooLong)? else {
            return Ok(false);
        };
        let bytes = parse_i64(&buffer[line]).and_then(|bytes| u64::try_from(bytes).ok());
        let bytes = bytes.ok_or(ProtocolError::BadLength)?;
        let bytes = usize::try_from(bytes)
            .ok()
            .filter(|bytes| *bytes <= self.limits.0)
            .ok_or(ProtocolError::BulkTooLong(bytes))?;
        if self.position + bytes + 2 > self.limits.1 {
            return Err(ProtocolError::RequestTooLong);
        }
        self.state = State::Body { bytes };
        Ok(true)
    }

    fn body(&mut self, buffer: &[u8], bytes: usize) -> Result<bool, ProtocolError> {
        let end = self.position + bytes;
        let Some(terminator) = buffer.get(end..end + 2) else { return Ok(false) };
        if terminator != b"\r\n" {
            return Err(ProtocolError::ExpectedCrlf);
        }
        // The offsets fit in a `u32`, because all request limits are far below 4 GiB.
        self.spans.push(Span { start: self.position as u32, end: end as u32 });
        self.position = end + 2;
        self.searched = self.position;
        self.missing -= 1;
        self.state = State::Length;
        Ok(true)
    }

    /// Returns the range between the type byte at `position` and the next CRLF, and advances past
    /// the CRLF.
    fn line(
        &mut self,
        buffer: &[u8],
        too_long: ProtocolError,
    ) -> Result<Option<Range<usize>>, ProtocolError> {
        let start = self.position + 1;
        let from = self.searched.max(start);
        // The line has only a few digits, so a plain loop is faster than `memchr`.
        let found = buffer.get(from..).and_then(|rest| rest.iter().position(|byte| *byte == b'\r'));
        let end = found.map_or(buffer.len(), |offset| from + offset);
        if end.saturating_sub(start) > LINE_BYTES_MAX {
            return Err(too_long);
        }
        self.searched = end;
        if found.is_none() {
            return Ok(None);
        }
        match buffer.get(end + 1) {
            None => Ok(None),
            Some(b'\n') => {
                self.position = end + 2;
                self.searched = self.position;
                Ok(Some(start..end))
            }
            Some(_) => Err(ProtocolError::ExpectedCrlf),
        }
    }

    fn inline(&mut self, buffer: &[u8]) -> Result<Option<usize>, ProtocolError> {
        let found = memchr::memchr(b'\n', &buffer[self.searched..]);
        let end = found.map_or(buffer.len(), |offset| self.searched + offset);
        if end > LINE_BYTES_MAX {
            return Err(ProtocolError::InlineTooLong);
        }
        self.searched = end;
        if found.is_none() {
            return Ok(None);
        }
        let line = buffer[..end].strip_suffix(b"\r").unwrap_or(&buffer[..end]);
        let mut words = Vec::with_capacity(line.len());
        inline::split(line, &mut words, &mut self.spans).ok_or(ProtocolError::UnbalancedQuotes)?;
        self.inline = Some(words);
        self.position = end + 1;
        Ok(Some(self.finish()))
    }
}
