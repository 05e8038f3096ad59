//! Shared helpers for testing the snapshot sections of layers.
#![allow(clippy::unwrap_used)]

use std::fmt::Debug;

use coracle_wal::AlignedBuf;

use crate::SnapshotError;
use crate::layers::{ImageReader, ImageWriter, Parse, Records};
use crate::state_machine::ChunkSink;

/// Encodes `records` into chunks of about `target` bytes, calling `between` between chunks.
pub(crate) fn chunks_with(
    records: impl Records,
    target: usize,
    mut between: impl FnMut(),
) -> Vec<Vec<u8>> {
    let mut writer = ImageWriter::new(records);
    let mut buf = AlignedBuf::zeroed(4096);
    let mut chunks = Vec::new();
    loop {
        let mut chunk = ChunkSink::with_target(&mut buf, target);
        let more = writer.fill(&mut chunk).unwrap();
        chunks.push(chunk.bytes().to_vec());
        if !more {
            return chunks;
        }
        between();
    }
}

/// Encodes `records` into chunks of about `target` bytes.
pub(crate) fn chunks(records: impl Records, target: usize) -> Vec<Vec<u8>> {
    chunks_with(records, target, || {})
}

/// Decodes a state from `chunks`. Returns `None` if the section is incomplete.
pub(crate) fn read<P: Parse>(chunks: &[Vec<u8>]) -> Result<Option<P::State>, SnapshotError> {
    let mut reader = ImageReader::<P>::default();
    let mut state = None;
    for chunk in chunks {
        assert!(state.is_none(), "it had ended");
        state = reader.chunk(chunk)?;
    }
    Ok(state)
}

/// Asserts that `state` round-trips with several chunk sizes, and returns the decoded copies.
pub(crate) fn come_back<P: Parse, R: Records>(
    state: &P::State,
    records: impl Fn(&P::State) -> R,
) -> Vec<P::State>
where
    P::State: Debug,
{
    let whole = chunks(records(state), 4096);
    assert_eq!(whole.len(), 1);
    let cut_near = |target| {
        let cut = chunks(records(state), target);
        assert_eq!(cut.concat(), whole[0]);
        let back = read::<P>(&cut).unwrap().unwrap();
        assert_eq!(back, *state);
        back
    };
    [1, 2, 7, 50, 4096].map(cut_near).into()
}

/// Asserts that corrupting any byte of `image`, truncating it or appending to it is detected.
pub(crate) fn assert_changes_are_noticed<P: Parse>(image: &[u8])
where
    P::State: Debug,
{
    let is_noticed = |image: Vec<u8>| {
        let found = read::<P>(&[image]);
        assert!(matches!(found, Ok(None) | Err(SnapshotError::Damaged(_))), "{found:?}");
    };
    (0..image.len()).for_each(|cut| is_noticed(image[..cut].to_vec()));
    for at in 0..image.len() {
        let mut wrong = image.to_vec();
        wrong[at] ^= 0x11;
        is_noticed(wrong);
    }
    assert!(read::<P>(&[[image, b"x"].concat()]).is_err());
}
