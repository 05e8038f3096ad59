//! The limits of the format, and the count of levels that enforces them.

use super::Reason;

/// Maximum size of the buffer that a thread keeps for the next value that it encodes.
pub(super) const SCRATCH_BYTES_MAX: usize = 64 << 10;

/// Maximum nesting of a command or query. This limit decides which commands are applied, so
/// changing it would change the result of replaying a log.
pub(super) const REQUEST_DEPTH_MAX: usize = 64;

/// Maximum nesting of a state or reply. The application has to drop such a value on its own stack.
pub(super) const STATE_DEPTH_MAX: usize = 2048;

/// Maximum nesting of a value for another language, whose readers recurse on an ordinary stack.
pub(super) const ANY_VALUE_DEPTH_MAX: usize = 128;

/// The nesting for which the stack of an ordinary thread has enough room.
pub(super) const SHALLOW_DEPTH: usize = 24;

/// The least nesting for which a whole state gets a stack. Large types need space at any depth, and
/// so does the application's own recursion. This gives them more than an ordinary thread has.
pub(super) const STATE_LEVELS_MIN: usize = 128;

/// Maximum length of an error message, which may quote the input.
pub(super) const REASON_CHARS_MAX: usize = 256;

/// Maximum number of suspected losses in one value that are tested by decoding it again.
pub(super) const PROBES_MAX: usize = 64;

/// Maximum number of fields that are considered as the new name of a renamed field.
pub(super) const RENAMES_MAX: usize = 32;

/// How many options and newtypes may be nested for each level of a depth limit.
const WRAPPERS_PER_LEVEL: usize = 4;

/// Stack space for one level of a large type in an unoptimised build.
pub(super) const LEVEL_STACK_BYTES: usize = 32 << 10;

/// How many times larger a new stack is than the space that was asked for.
pub(super) const STACK_GROWTH: usize = 4;

/// The stack space, in levels, that is enough for one level of a very large type.
pub(super) const SPARE_LEVELS: usize = 8;

/// The stack space, in levels, in which serde can buffer a value of [`STATE_DEPTH_MAX`] levels. In an
/// optimised build, an ordinary thread has that much.
pub(super) const BUFFER_LEVELS: usize = if cfg!(debug_assertions) { 256 } else { 32 };

/// The stack space, in levels, for resuming a coroutine and for passing on its panic.
pub(super) const RESUME_LEVELS: usize = 2;

/// How many containers and wrappers are entered before each further one checks the stack.
const UNCHECKED_LEVELS: usize = 6;

/// Maximum size of a type that is decoded in those levels without a check of the stack.
pub(super) const UNCHECKED_TYPE_BYTES_MAX: usize = 1024;

/// Maximum number of bytes that the check for losses reads to hash an item again, counted once for
/// each of the item's levels. Beyond that, it remembers the hash.
pub(super) const REREAD_BYTES_MAX: usize = 128;

/// The work in one step of a snapshot, where a byte of a string counts as 1. A state below this is
/// also checked on the core, which should take no more than about a millisecond.
pub(super) const STEP_WORK: usize = 256 << 10;

/// The work for one CBOR item, without the bytes of a string.
pub(super) const ITEM_WORK: usize = 32;

/// Maximum size of an encoded shape, which every shard stores. Further parts of a type are unknown.
pub(super) const SHAPE_BYTES_MAX: usize = 16 << 10;

/// Maximum number of made-up items that a type reads while it is traced, which bounds that pause.
pub(super) const TRACE_WORK_MAX: usize = 1 << 20;

/// Maximum nesting that is traced. It ends the recursion of types that give no name.
pub(super) const TRACE_DEPTH_MAX: usize = 48;

/// Maximum length of a traced tuple or array. The work grows with its square.
pub(super) const TRACE_TUPLE_MAX: usize = 128;

/// Like the last two, within serde's buffer, where each part is found by trial and error.
pub(super) const TRACE_BUFFERED_DEPTH_MAX: usize = 5;
pub(super) const TRACE_BUFFERED_TUPLE_MAX: usize = 32;

/// How often each byte may be read again, on average, to try the earlier forms of nested types.
pub(super) const REWOUND_PER_BYTE_MAX: usize = 16;

/// Maximum number of items or names that count as evidence for one place of a type.
pub(super) const SAMPLE_ITEMS_MAX: usize = 256;

/// Maximum number of changes suggested by a sample that are tested singly, each by decoding.
pub(super) const GUESSES_MAX: usize = 16;

/// How often an array must keep its order when it is decoded, to count as a list and not as a set.
pub(super) const REORDERINGS_MAX: usize = 64;

/// Maximum size of a state, in memory and encoded, that is fitted on the caller's stack.
pub(super) const SMALL_STATE_BYTES_MAX: usize = 2 << 10;

const _: () = assert!(SHAPE_BYTES_MAX < 1 << 16, "the number of a node takes at most three bytes");
const _: () = assert!(STEP_WORK.is_multiple_of(8), "long strings are hashed in whole words");
const _: () = assert!(SHALLOW_DEPTH < REQUEST_DEPTH_MAX && REQUEST_DEPTH_MAX < STATE_DEPTH_MAX);

/// Returns the nesting to make room for after `depth` was too little.
pub(super) fn deeper(depth: usize) -> usize {
    (4 * depth).next_power_of_two().min(STATE_DEPTH_MAX)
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

    /// Returns whether the stack has to be checked at this position.
    #[inline]
    pub fn is_deep(&self) -> bool {
        self.containers + self.wrappers > UNCHECKED_LEVELS
    }

    /// Returns the lowest limit that allows this position.
    pub fn levels(&self) -> usize {
        self.containers.max(self.wrappers.div_ceil(WRAPPERS_PER_LEVEL))
    }

    #[cold]
    pub fn exceeded(&mut self) -> Reason {
        self.was_exceeded = true;
        Reason::new(format_args!("it is nested more than {} levels deep", self.max))
    }
}
