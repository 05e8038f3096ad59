//! Asks the processor to load memory that is about to be used.
//!
//! The state of thousands of replicas does not fit in the processor's caches. Visiting one replica
//! after another would wait for each cache miss in turn, so the event loop requests the state of
//! several replicas at once. A pointer can be followed only when the memory that holds it has
//! arrived, so this takes one pass for each [`Depth`].

#![allow(unsafe_code, reason = "the prefetch instruction has no safe wrapper")]

const CACHE_LINE_BYTES: usize = 64;

/// The number of pointers between a shard's slot in a table and the memory to load.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Depth {
    Slot,
    OnePointer,
    TwoPointers,
}

impl Depth {
    pub(crate) const ALL: [Self; 3] = [Self::Slot, Self::OnePointer, Self::TwoPointers];
}

/// Prefetches `value` into the CPU cache, but not what it points to. Does nothing except on x86-64.
#[inline]
pub(crate) fn prefetch<T: ?Sized>(value: &T) {
    let start = std::ptr::from_ref(value).cast::<i8>();
    let skipped = start.addr() % CACHE_LINE_BYTES;
    for offset in (0..skipped + size_of_val(value)).step_by(CACHE_LINE_BYTES) {
        prefetch_line(start.wrapping_sub(skipped).wrapping_add(offset));
    }
}

/// Prefetches the first cache line of a value that may be large.
#[inline]
pub(crate) fn prefetch_start<T: ?Sized>(value: &T) {
    prefetch_line(std::ptr::from_ref(value).cast());
}

/// Prefetches the first and the last item of a queue.
#[inline]
pub(crate) fn prefetch_ends<T>(queue: &std::collections::VecDeque<T>) {
    queue.front().into_iter().chain(queue.back()).for_each(prefetch);
}

#[cfg(target_arch = "x86_64")]
#[inline]
fn prefetch_line(address: *const i8) {
    use std::arch::x86_64::{_MM_HINT_T0, _mm_prefetch};
    // SAFETY: every x86-64 processor has SSE, and the instruction is a hint that accepts any
    // address.
    unsafe { _mm_prefetch::<_MM_HINT_T0>(address) }
}

#[cfg(not(target_arch = "x86_64"))]
#[inline]
fn prefetch_line(_: *const i8) {}
