//! [`Payloads`]: a sequence of byte strings in one shared buffer.
//!
//! In the *packed* form, each payload follows its length as a little-endian `u32`. Batches, log
//! records and frames all use this form, so a run of entries is copied and checksummed as a whole.
//! A single payload is held without its length, which lets a proposal become a run without a copy.

use bytes::{Buf, BufMut, Bytes, BytesMut};
use coracle_wal::prefetch;

use crate::limits::ENTRY_COST_BYTES;

/// Bytes in front of each packed payload.
pub const LENGTH_BYTES: usize = 4;

/// A sequence of byte strings in one shared buffer, such as the replies to a
/// `Batch`. Cloning is cheap.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Payloads {
    count: u32,
    /// The payload itself if `count` is 1, and the packed form otherwise.
    bytes: Bytes,
}

impl Payloads {
    /// Returns the number of payloads.
    #[inline]
    #[must_use]
    pub fn len(&self) -> usize {
        self.count as usize
    }

    /// Returns true if there are no payloads.
    #[inline]
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.count == 0
    }

    /// Iterates over the payloads in order.
    #[inline]
    pub fn iter(&self) -> PayloadIter<'_> {
        iter_parts(self.count, &self.bytes)
    }

    /// Iterates over the payloads as handles to the shared buffer.
    pub fn iter_shared(&self) -> impl ExactSizeIterator<Item = Bytes> {
        self.iter().map(|payload| self.bytes.slice_ref(payload))
    }

    /// Removes the first `count` payloads, or all if there are fewer, and returns them.
    #[must_use]
    pub fn split_to(&mut self, count: usize) -> Self {
        if count >= self.len() {
            return std::mem::take(self);
        } else if count == 0 {
            return Self::default();
        }
        let bytes = self.iter().take(count).map(|payload| LENGTH_BYTES + payload.len()).sum();
        let front = from_valid(count as u32, self.bytes.split_to(bytes));
        *self = from_valid(self.count - front.count, std::mem::take(&mut self.bytes));
        front
    }
}

/// Like [`from_packed`], for bytes that are known to be valid.
#[inline]
pub fn from_valid(count: u32, mut packed: Bytes) -> Payloads {
    if count == 1 {
        packed.advance(LENGTH_BYTES);
    }
    Payloads { count, bytes: packed }
}

/// Returns the number of payloads and their [buffer].
#[inline]
pub fn into_parts(payloads: Payloads) -> (u32, Bytes) {
    (payloads.count, payloads.bytes)
}

/// Returns the sum of `Entry::cost` over entries with these payloads.
#[inline]
pub fn cost(payloads: &Payloads) -> usize {
    cost_of_parts(payloads.count, &payloads.bytes)
}

/// Returns the payload itself if there is only one, and the packed form otherwise.
pub fn buffer(payloads: &Payloads) -> &Bytes {
    &payloads.bytes
}

/// Reads `count` payloads in the packed form. Returns `None` unless they fill `packed` exactly
/// and none is longer than `payload_bytes_max`.
#[must_use]
pub fn from_packed(count: u32, packed: Bytes, payload_bytes_max: usize) -> Option<Payloads> {
    is_packed(count, &packed, payload_bytes_max).then(|| from_valid(count, packed))
}

/// Returns the length of the packed form.
#[must_use]
pub fn packed_bytes(payloads: &Payloads) -> usize {
    payloads.bytes.len() + if payloads.count == 1 { LENGTH_BYTES } else { 0 }
}

/// Appends the packed form to `out`.
pub fn put_packed(payloads: &Payloads, out: &mut BytesMut) {
    if payloads.count == 1 { pack(&payloads.bytes, out) } else { out.put_slice(&payloads.bytes) }
}

impl From<Bytes> for Payloads {
    /// Holds one payload, without copying it.
    #[inline]
    fn from(payload: Bytes) -> Self {
        Self { count: 1, bytes: payload }
    }
}

impl<P: AsRef<[u8]>> FromIterator<P> for Payloads {
    /// # Panics
    /// If a payload has 4 GiB or more.
    fn from_iter<I: IntoIterator<Item = P>>(payloads: I) -> Self {
        let (mut count, mut packed) = (0, BytesMut::new());
        for payload in payloads {
            pack(payload.as_ref(), &mut packed);
            count += 1;
        }
        from_valid(count, packed.freeze())
    }
}

impl<'a> IntoIterator for &'a Payloads {
    type Item = &'a [u8];
    type IntoIter = PayloadIter<'a>;

    fn into_iter(self) -> PayloadIter<'a> {
        self.iter()
    }
}

impl std::fmt::Debug for Payloads {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_list().entries(self.iter_shared()).finish()
    }
}

/// An iterator over [`Payloads`].
#[derive(Clone, Debug)]
pub struct PayloadIter<'a> {
    rest: &'a [u8],
    left: u32,
    is_packed: bool,
}

/// Creates an iterator from the [parts](into_parts) of a [`Payloads`].
#[inline]
pub fn iter_parts(count: u32, bytes: &[u8]) -> PayloadIter<'_> {
    PayloadIter { rest: bytes, left: count, is_packed: count != 1 }
}

/// Iterates over bytes that [`is_packed`] has accepted.
#[inline]
pub fn iter_packed(count: u32, packed: &[u8]) -> PayloadIter<'_> {
    PayloadIter { rest: packed, left: count, is_packed: true }
}

/// Returns the bytes that have not been visited.
pub fn unvisited<'a>(iter: &PayloadIter<'a>) -> &'a [u8] {
    iter.rest
}

impl<'a> Iterator for PayloadIter<'a> {
    type Item = &'a [u8];

    #[inline]
    fn next(&mut self) -> Option<&'a [u8]> {
        self.left = self.left.checked_sub(1)?;
        if self.is_packed { unpack(&mut self.rest) } else { Some(std::mem::take(&mut self.rest)) }
    }

    #[inline]
    fn size_hint(&self) -> (usize, Option<usize>) {
        (self.left as usize, Some(self.left as usize))
    }
}

impl ExactSizeIterator for PayloadIter<'_> {}

/// Appends one payload in the packed form.
#[inline]
pub fn pack(payload: &[u8], out: &mut BytesMut) {
    let length = u32::try_from(payload.len()).expect("a payload is shorter than 4 GiB");
    out.reserve(LENGTH_BYTES + payload.len());
    out.extend_from_slice(&length.to_le_bytes());
    out.extend_from_slice(payload);
}

#[inline]
fn unpack<'a>(packed: &mut &'a [u8]) -> Option<&'a [u8]> {
    let (length, rest) = packed.split_first_chunk()?;
    let (payload, rest) = rest.split_at_checked(u32::from_le_bytes(*length) as usize)?;
    prefetch::later_header(rest, LENGTH_BYTES + payload.len());
    *packed = rest;
    Some(payload)
}

/// Returns true if `packed` consists of exactly `count` payloads of at most `payload_bytes_max`
/// bytes each.
pub fn is_packed(count: u32, mut packed: &[u8], payload_bytes_max: usize) -> bool {
    (0..count).all(|_| unpack(&mut packed).is_some_and(|it| it.len() <= payload_bytes_max))
        && packed.is_empty()
}

/// Computes the [`cost`] from the [parts](into_parts) of a [`Payloads`].
#[inline]
pub fn cost_of_parts(count: u32, bytes: &[u8]) -> usize {
    let lengths = if count == 1 { 0 } else { count as usize * LENGTH_BYTES };
    bytes.len() - lengths + count as usize * ENTRY_COST_BYTES
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn payloads_survive_packing(items: Vec<Vec<u8>>) {
            let payloads: Payloads = items.iter().collect();
            prop_assert!(payloads.iter().eq(items.iter().map(Vec::as_slice)));
            let cost: usize = items.iter().map(|item| item.len() + ENTRY_COST_BYTES).sum();
            prop_assert_eq!(super::cost(&payloads), cost);

            let mut packed = BytesMut::new();
            put_packed(&payloads, &mut packed);
            prop_assert_eq!(packed.len(), packed_bytes(&payloads));
            let (count, packed) = (items.len() as u32, packed.freeze());
            prop_assert_eq!(from_packed(count + 1, packed.clone(), usize::MAX), None);
            if let Some(longest) = items.iter().map(Vec::len).max().filter(|bytes| *bytes > 0) {
                prop_assert_eq!(from_packed(count - 1, packed.clone(), usize::MAX), None);
                prop_assert_eq!(from_packed(count, packed.clone(), longest - 1), None);
            }
            prop_assert_eq!(from_packed(count, packed, usize::MAX), Some(payloads));
        }
    }
}
