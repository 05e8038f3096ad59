//! [`Scratch`]: the buffers that a thread reuses for keys and values.

use std::cell::Cell;

use crate::limits::ROW_SCRATCH_BYTES_MAX;

thread_local! {
    static SPARE: Cell<Option<Box<[Vec<u8>; 2]>>> = const { Cell::new(None) };
}

/// Two buffers, which go back to the thread when this is dropped.
pub(super) struct Scratch(Option<Box<[Vec<u8>; 2]>>);

impl Scratch {
    #[inline]
    pub fn take() -> Self {
        Self(SPARE.try_with(Cell::take).unwrap_or_default())
    }

    /// Returns the buffers, which start empty.
    #[inline]
    pub fn buffers(&mut self) -> &mut [Vec<u8>; 2] {
        self.0.get_or_insert_default()
    }
}

impl Drop for Scratch {
    #[inline]
    fn drop(&mut self) {
        let Some([first, second]) = self.0.as_deref_mut() else { return };
        if first.capacity() + second.capacity() <= ROW_SCRATCH_BYTES_MAX {
            first.clear();
            second.clear();
            let _ = SPARE.try_with(|spare| spare.set(self.0.take()));
        }
    }
}
