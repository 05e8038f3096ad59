//! Walks and hashes the items of an encoded value without building a tree of them.

use std::borrow::Cow;
use std::cell::RefCell;
use std::collections::BTreeMap;
use std::iter::from_fn;

use ciborium_ll::Header;

use super::decode::{Decoder, Dialect};
use super::encode::Sink;
use super::hash::Hasher;
use super::limits::{Level, REREAD_BYTES_MAX, STATE_DEPTH_MAX};
use super::stack::descend;
use super::{PLAIN, Reason};

const WAS_READ: &str = "all items were read for the root";

/// An encoded value. Its small items are read again whenever they are needed.
pub(super) struct Outline<'a> {
    bytes: &'a [u8],
    /// The ends and hashes of large items by their starts. Without them, each level of a deep value
    /// would read all that is below it.
    large: RefCell<BTreeMap<usize, (usize, u64)>>,
}

/// A CBOR item with its position.
#[derive(Clone, Copy)]
pub(super) struct Item<'a> {
    outline: &'a Outline<'a>,
    pub header: Header,
    pub start: usize,
    pub end: usize,
    /// A hash that ignores the order of elements.
    pub hash: u64,
}

/// The work of reading some items again.
#[derive(Default)]
struct Reread {
    bytes_saved: usize,
    levels: usize,
}

impl<'a> Outline<'a> {
    pub fn new(bytes: &'a [u8]) -> Self {
        Self { bytes, large: RefCell::default() }
    }

    /// Returns the outermost item. Fails if any part of it is malformed.
    pub fn root(&'a self) -> Result<Item<'a>, Reason> {
        self.read(&mut self.decoder(0), &mut Reread::default())
    }

    fn decoder(&self, offset: usize) -> Decoder<'a> {
        // Tags are items too, so allow more levels than the value may have.
        let mut decoder = Decoder::new(self.bytes, Dialect::of(PLAIN), 2 * STATE_DEPTH_MAX);
        decoder.seek(offset);
        decoder
    }

    /// Reads an item, and adds it to `outer`.
    fn read(&'a self, decoder: &mut Decoder<'_>, outer: &mut Reread) -> Result<Item<'a>, Reason> {
        let (start, header) = (decoder.offset(), decoder.header()?);
        let (mut left, width) = contents(header);
        let is_string = matches!(header, Header::Text(_) | Header::Bytes(_));
        if (is_string || width > 0)
            && let Some(&(end, hash)) = self.large.borrow().get(&start)
        {
            decoder.seek(end);
            outer.bytes_saved += end - start - 1;
            return Ok(Item { outline: self, header, start, end, hash });
        }
        let (mut hasher, mut sum, mut inner) = (Hasher::default(), 0u64, Reread::default());
        if width > 0 {
            decoder.depth.enter(Level::Wrapper)?;
            descend(|| {
                while decoder.has_next(&mut left) {
                    for _ in 0..width {
                        hasher.mix(self.read(decoder, &mut inner)?.hash);
                    }
                    sum = sum.wrapping_add(hasher.take_hash());
                }
                Ok::<_, Reason>(())
            })?;
            decoder.depth.leave(Level::Wrapper);
        }
        hasher.header(header);
        hasher.bytes(&if is_string { decoder.string(header)? } else { Cow::default() });
        hasher.mix(sum);
        let (end, hash) = (decoder.offset(), hasher.finish());
        let levels = inner.levels + usize::from(width > 0);
        if (end - start - inner.bytes_saved) * levels.max(1) > REREAD_BYTES_MAX {
            self.large.borrow_mut().insert(start, (end, hash));
            outer.bytes_saved += end - start - 1;
        } else {
            outer.bytes_saved += inner.bytes_saved;
            outer.levels = outer.levels.max(levels);
        }
        Ok(Item { outline: self, header, start, end, hash })
    }
}

/// Returns how many elements follow a header, and how many items each has.
fn contents(header: Header) -> (Option<usize>, usize) {
    match header {
        Header::Array(len) => (len, 1),
        Header::Map(len) => (len, 2),
        Header::Tag(_) => (Some(1), 1),
        _ => (Some(0), 0),
    }
}

impl<'a> Item<'a> {
    pub fn size(self) -> usize {
        self.end - self.start
    }

    /// Returns the items directly within this one. In a map, keys and values alternate.
    pub fn children(self) -> impl Iterator<Item = Self> {
        let (mut decoder, (len, width)) = (self.after_header(), contents(self.header));
        let end = if width == 0 { self.start } else { self.end - usize::from(len.is_none()) };
        from_fn(move || {
            (decoder.offset() < end)
                .then(|| self.outline.read(&mut decoder, &mut Reread::default()).expect(WAS_READ))
        })
    }

    /// Returns the child that begins at `start`.
    pub fn child_at(self, start: usize) -> Self {
        self.outline.read(&mut self.outline.decoder(start), &mut Reread::default()).expect(WAS_READ)
    }

    /// Returns the keys and values, if this is a map.
    pub fn entries(self) -> impl Iterator<Item = [Self; 2]> {
        let (mut items, is_map) = (self.children(), matches!(self.header, Header::Map(_)));
        from_fn(move || if is_map { Some([items.next()?, items.next()?]) } else { None })
    }

    /// Returns the value of a field, if this is a map that has it.
    pub fn field(self, name: &str) -> Option<Self> {
        self.entries().find(|it| it[0].text().as_deref() == Some(name.as_bytes())).map(|it| it[1])
    }

    /// Returns the content, if this is a text string.
    pub fn text(self) -> Option<Cow<'a, [u8]>> {
        matches!(self.header, Header::Text(_))
            .then(|| self.after_header().string(self.header).expect(WAS_READ))
    }

    fn after_header(self) -> Decoder<'a> {
        let mut decoder = self.outline.decoder(self.start);
        decoder.header().expect(WAS_READ);
        decoder
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each level of the check reads the items below it, down to those that are remembered.
    #[test]
    fn deep_items_are_remembered_even_if_they_are_small() {
        let remembered = |arrays| {
            let bytes = [vec![0x81; arrays], vec![0]].concat();
            let outline = Outline::new(&bytes);
            assert!(outline.root().is_ok());
            outline.large.take().len()
        };
        assert_eq!([4, 60].map(remembered), [0, 5]);
    }
}
