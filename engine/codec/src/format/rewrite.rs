//! [`Rewriter`]: copies an encoded value item by item, without its type.

use std::borrow::Cow;
use std::mem::take;
use std::ops::Range;

use ciborium_ll::{Header, simple};

use super::decode::{Decoder, Dialect};
use super::encode::Sink;
use super::{Reason, SOME_TAG};

pub(super) type Result<T = ()> = std::result::Result<T, Reason>;

pub(super) const NULL: Header = Header::Simple(simple::NULL);
pub(super) const SOME: Header = Header::Tag(SOME_TAG);

pub(super) struct Rewriter<'a> {
    pub input: Decoder<'a>,
    pub out: Vec<u8>,
}

/// A position in the input and in the output.
#[derive(Clone, Copy)]
pub(super) struct Mark {
    pub input: usize,
    pub out: usize,
}

impl<'a> Rewriter<'a> {
    pub fn new(bytes: &'a [u8], dialect: Dialect, depth_max: usize) -> Self {
        // A level of a value may take several nodes of a shape.
        let input = Decoder::new(bytes, dialect, 2 * depth_max);
        Self { input, out: Vec::with_capacity(bytes.len() + 1) }
    }

    pub fn mark(&self) -> Mark {
        Mark { input: self.input.offset(), out: self.out.len() }
    }

    pub fn rewind(&mut self, mark: Mark) {
        self.input.seek(mark.input);
        self.out.truncate(mark.out);
    }

    /// Reads a whole item, and passes each of its headers to `each`.
    pub fn scan(&mut self, mut each: impl FnMut(Header)) -> Result<&'a [u8]> {
        // The items that are due, and those that were due when a collection without a length began.
        let (start, mut due, mut outer) = (self.input.offset(), 1usize, Vec::new());
        while due > 0 || !outer.is_empty() {
            let (header, may_end) = (self.input.header()?, due == 0);
            each(header);
            due = due.saturating_sub(1);
            match header {
                Header::Array(Some(len)) => due = due.saturating_add(len),
                Header::Map(Some(len)) => due = due.saturating_add(len.saturating_mul(2)),
                Header::Tag(_) => due += 1,
                Header::Array(None) | Header::Map(None) => outer.push(take(&mut due)),
                Header::Break if may_end => due = outer.pop().unwrap_or(0),
                Header::Break => return Err(Reason::new("its CBOR has a misplaced break")),
                Header::Text(_) | Header::Bytes(_) => drop(self.input.string(header)?),
                _ => {}
            }
        }
        Ok(&self.input.input[start..self.input.offset()])
    }

    pub fn skip(&mut self) -> Result {
        self.scan(drop).map(drop)
    }

    pub fn copy(&mut self) -> Result {
        self.scan(drop).map(|item| self.out.extend_from_slice(item))
    }

    /// Copies the next header, and returns its range in the output.
    pub fn copy_header(&mut self) -> Result<Range<usize>> {
        let start = self.out.len();
        self.out.header(self.input.header()?);
        Ok(start..self.out.len())
    }

    pub fn replace_header(&mut self, range: Range<usize>, header: Header) {
        let end = self.out.len();
        self.out.header(header);
        if self.out.len() - end == range.len() {
            self.out.copy_within(end.., range.start);
            self.out.truncate(end);
        } else {
            let header = self.out.split_off(end);
            self.out.splice(range, header);
        }
    }

    /// Ends a collection whose header has this length.
    pub fn close(&mut self, len: Option<usize>) {
        if len.is_none() {
            self.out.header(Header::Break);
        }
    }

    /// Reads the next item if it is a string.
    pub fn name(&mut self) -> Result<Option<Cow<'a, [u8]>>> {
        let start = self.input.offset();
        if let header @ Header::Text(_) = self.input.header()? {
            return self.input.string(header).map(Some);
        }
        self.input.seek(start);
        Ok(None)
    }

    /// Returns the string in a field of the next item, if that is a map with such a field.
    pub fn peek_field(&mut self, field: &str) -> Result<Option<Cow<'a, [u8]>>> {
        let (start, mut value) = (self.input.offset(), None);
        if let Header::Map(mut left) = self.input.header()? {
            while self.input.has_next(&mut left)
                && let Some(name) = self.name()?
            {
                if *name == *field.as_bytes() {
                    value = self.name()?;
                    break;
                }
                self.skip()?;
            }
        }
        self.input.seek(start);
        Ok(value)
    }
}
