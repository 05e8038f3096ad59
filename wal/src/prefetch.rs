//! Hints that load memory into the CPU cache before it is used.
//!
//! The CPU does this by itself for a plain copy. It does not keep up with a pass from record to
//! record, which then waits for memory at each one. A hint may point beyond its buffer.

#![allow(unsafe_code, reason = "the standard library has no safe, stable prefetch")]

const LINE_BYTES: usize = 64;

/// About as much as a CPU can wait for at once.
const START_BYTES: usize = 12 * LINE_BYTES;

/// How far a pass gets while a line is loaded, with a margin.
const BYTES_AHEAD: usize = 2 << 10;

/// The same for a pass that reads only headers.
const HEADERS_AHEAD: usize = 16;

/// Loads all of `items`.
#[inline]
pub fn all<T>(items: &[T]) {
    lines(items.as_ptr().cast(), size_of_val(items));
}

/// Loads the start of `value`, or all of a small one.
#[inline]
pub fn start_of<T: ?Sized>(value: &T) {
    lines(std::ptr::from_ref(value).cast(), size_of_val(value).min(START_BYTES));
}

/// Loads the `bytes` that follow `used`.
#[inline]
pub fn after(used: &[u8], bytes: usize) {
    lines(used.as_ptr_range().end, bytes);
}

/// Keeps ahead of a pass that reads or writes every byte, and has reached `record`.
#[inline]
pub fn ahead_of(record: &[u8]) {
    lines(record.as_ptr().wrapping_add(BYTES_AHEAD), record.len().min(BYTES_AHEAD));
}

/// Keeps ahead of a pass that skips from header to header, and has reached the start of `rest`. It
/// assumes that the next records also have `record_bytes` each.
#[inline]
pub fn later_header(rest: &[u8], record_bytes: usize) {
    line(rest.as_ptr().wrapping_add(record_bytes.wrapping_mul(HEADERS_AHEAD)));
}

#[inline]
fn lines(start: *const u8, bytes: usize) {
    let mut offset = 0;
    while offset < bytes {
        line(start.wrapping_add(offset));
        offset += LINE_BYTES;
    }
}

#[inline]
fn line(address: *const u8) {
    #[cfg(target_arch = "x86_64")]
    // SAFETY: every such CPU has the instruction, which changes nothing and accepts any address.
    unsafe {
        std::arch::x86_64::_mm_prefetch::<{ std::arch::x86_64::_MM_HINT_T0 }>(address.cast());
    }
    #[cfg(target_arch = "aarch64")]
    // SAFETY: as above.
    unsafe {
        std::arch::asm!("prfm pldl1keep, [{}]", in(reg) address, options(nostack, readonly, preserves_flags));
    }
    #[cfg(not(any(target_arch = "x86_64", target_arch = "aarch64")))]
    let _ = address;
}
