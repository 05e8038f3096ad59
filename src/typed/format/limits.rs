//! The limits of the format, and the stack space that nested values need.

use super::Reason;

/// Maximum size of the buffer that a thread keeps for its next request.
pub(super) const SCRATCH_BYTES_MAX: usize = 64 << 10;

/// Maximum nesting of a command or query. This limit decides which commands are applied, so
/// changing it would change the result of replaying a log.
pub(super) const REQUEST_DEPTH_MAX: usize = 64;

/// Maximum nesting of a state or reply. The application has to drop such a value on its own stack.
pub(super) const STATE_DEPTH_MAX: usize = 2048;

/// The nesting for which [`with_stack`] finds enough room on an ordinary thread.
pub(super) const SHALLOW_DEPTH: usize = 24;

/// Maximum length of an error message, which may quote the input.
pub(super) const REASON_CHARS_MAX: usize = 256;

/// Maximum number of suspected losses in one value that are tested by decoding it again.
pub(super) const PROBES_MAX: usize = 64;

/// Maximum number of fields that are considered as the new name of a renamed field.
pub(super) const RENAMES_MAX: usize = 32;

/// How many options and newtypes may be nested for each level of a depth limit.
const WRAPPERS_PER_LEVEL: usize = 4;

/// Stack space for one level of a large type in an unoptimised build.
const LEVEL_STACK_BYTES: usize = 32 << 10;

/// Address space for encoding a state in steps: as much as [`with_stack`] reserves to decode it.
pub(super) const COROUTINE_STACK_BYTES: usize = 4 * STATE_DEPTH_MAX * LEVEL_STACK_BYTES;

/// Stack space for resuming a coroutine, and for passing on its panic.
pub(super) const RESUME_STACK_BYTES: usize = 256 << 10;

/// The work in one step of a snapshot, where a byte of a string counts as 1. A state below this is
/// also checked on the core, which should take no more than about a millisecond.
pub(super) const STEP_WORK: usize = 256 << 10;

/// The work for one CBOR item, without the bytes of a string.
pub(super) const ITEM_WORK: usize = 32;

const _: () = assert!(STEP_WORK.is_multiple_of(8), "long strings are hashed in whole words");
const _: () = assert!(SHALLOW_DEPTH < REQUEST_DEPTH_MAX && REQUEST_DEPTH_MAX < STATE_DEPTH_MAX);

/// Calls `run` with stack space for `depth` levels, on a temporary stack if necessary.
///
/// Serde decodes buffered content without calling the format, so that space is reserved up front.
#[inline]
pub(super) fn with_stack<T>(depth: usize, run: impl FnOnce() -> T) -> T {
    stacker::maybe_grow(depth * LEVEL_STACK_BYTES, 4 * depth * LEVEL_STACK_BYTES, run)
}

/// Calls `run` with stack space for one more level, even of a very large type.
#[inline]
pub(super) fn descend<T>(run: impl FnOnce() -> T) -> T {
    with_stack(8, run)
}

/// A kind of nesting.
#[derive(Clone, Copy)]
pub(super) enum Level {
    /// An array, map, enum or tag.
    Container,
    /// A `Some` or newtype, which takes stack space even if it takes no bytes.
    Wrapper,
}

/// The nesting at the current position in a value.
pub(super) struct Depth {
    pub max: usize,
    pub containers: usize,
    wrappers: usize,
    pub was_exceeded: bool,
}

impl Depth {
    #[inline]
    pub fn new(max: usize) -> Self {
        Self { max, containers: 0, wrappers: 0, was_exceeded: false }
    }

    #[inline]
    pub fn enter(&mut self, level: Level) -> Result<(), Reason> {
        match level {
            Level::Container if self.containers < self.max => self.containers += 1,
            Level::Wrapper if self.wrappers < self.max * WRAPPERS_PER_LEVEL => self.wrappers += 1,
            _ => return Err(self.exceeded()),
        }
        Ok(())
    }

    #[inline]
    pub fn leave(&mut self, level: Level) {
        match level {
            Level::Container => self.containers -= 1,
            Level::Wrapper => self.wrappers -= 1,
        }
    }

    pub fn exceeded(&mut self) -> Reason {
        self.was_exceeded = true;
        Reason::new(format_args!("it is nested more than {} levels deep", self.max))
    }
}
