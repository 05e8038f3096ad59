//! Splits an input into steps. Each has one byte for its kind, one for its length, and a payload.

use bytes::Bytes;

pub(super) fn steps(mut data: &[u8]) -> impl Iterator<Item = (u8, Bytes)> {
    std::iter::from_fn(move || {
        let (&[kind, length], rest) = data.split_first_chunk()?;
        let payload;
        (payload, data) = rest.split_at(rest.len().min(length.into()));
        Some((kind, Bytes::copy_from_slice(payload)))
    })
}

pub(super) fn step(kind: u8, payload: impl AsRef<[u8]>) -> Vec<u8> {
    let length = u8::try_from(payload.as_ref().len()).expect("the steps of seeds are short");
    [&[kind, length], payload.as_ref()].concat()
}
