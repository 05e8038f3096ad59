//! Encodes a state in steps of a fixed amount of work.
//!
//! Serde cannot return in the middle of a value, so the encoder runs in a coroutine, which its sink
//! suspends. The stack of a coroutine cannot grow, so a state that is too deep for it starts again
//! on a larger one.

use std::mem::replace;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::rc::Rc;

use ciborium_ll::Header;
use coracle_base::panics::contain_panic;
use coracle_shard::machine::versions;
use corosensei::{Coroutine, CoroutineResult, Yielder};
use serde::Serialize;

use super::encode::{Sink, encode};
use super::hash::Hasher;
use super::limits::{
    ITEM_WORK, RESUME_LEVELS, STATE_DEPTH_MAX, STATE_LEVELS_MIN, STEP_WORK, deeper,
};
use super::stack::{new_stack, on_new_stack};
use super::{Encoded, PLAIN, Reason, Unchecked};

/// The next action of a suspended encoder.
#[derive(Clone, Copy, PartialEq)]
enum Order {
    Continue,
    Cancel,
}

/// A coroutine that encodes a state, or returns `None` if that is too deep for its stack.
type Attempt = Coroutine<Order, (), Option<Result<Unchecked, String>>>;

/// An encoding in progress. It shares the state until it is dropped.
pub struct Encoding {
    coroutine: Attempt,
    /// The nesting for which the coroutine has room.
    depth: usize,
    start: Box<dyn Fn(usize) -> Result<Attempt, String>>,
    /// The version in effect at the start. A migration may be what completes the encoding.
    version: u32,
}

impl Encoding {
    /// Prepares to encode `state` under the machine version that is now in effect.
    pub fn new<M: Serialize + 'static>(state: Rc<M>) -> Result<Self, String> {
        let (start, depth) =
            (Box::new(move |depth| attempt(state.clone(), depth)), STATE_LEVELS_MIN);
        Ok(Self { coroutine: start(depth)?, depth, start, version: versions::in_effect() })
    }

    /// Does one step, and returns the result if it was the last. Panics if `Serialize` does.
    pub fn step(&mut self) -> Option<Result<Unchecked, String>> {
        self.try_step().transpose()
    }

    fn try_step(&mut self) -> Result<Option<Unchecked>, String> {
        loop {
            // A `Serialize` that uses stacker changes the thread's stack limit, which would then be
            // wrong while it is suspended. Leaving a temporary stack restores the limit.
            match on_new_stack(RESUME_LEVELS, || self.resume(Order::Continue))? {
                CoroutineResult::Yield(()) => return Ok(None),
                CoroutineResult::Return(Some(result)) => return result.map(Some),
                CoroutineResult::Return(None) => {
                    self.depth = deeper(self.depth);
                    self.coroutine = (self.start)(self.depth)?;
                }
            }
        }
    }

    fn resume(&mut self, order: Order) -> CoroutineResult<(), Option<Result<Unchecked, String>>> {
        versions::with_version(self.version, || self.coroutine.resume(order))
    }
}

fn attempt<M: Serialize + 'static>(state: Rc<M>, depth: usize) -> Result<Attempt, String> {
    Ok(Coroutine::with_stack(new_stack(depth)?, move |yielder: &Yielder<Order, ()>, order| {
        let (output, hasher) = (vec![PLAIN], Hasher::default());
        let mut sink = Paced { output, hasher, yielder, order, work: 0, depth, is_too_deep: false };
        let encode = |form| {
            let found = encode(&*state, &mut sink, form, STATE_DEPTH_MAX)?;
            let bytes = replace(&mut sink.output, vec![PLAIN]);
            Ok(Encoded { bytes, found, expected: Some(sink.take_hash()) })
        };
        // A `Serialize` may unwrap the error that ends an attempt.
        let result = catch_unwind(AssertUnwindSafe(|| Unchecked::new(encode)));
        (!sink.is_too_deep).then(|| result.unwrap_or_else(|panic| resume_unwind(panic)))
    }))
}

impl Drop for Encoding {
    fn drop(&mut self) {
        // Dropping a suspended coroutine unwinds it, which would poison the state's locks, or end a
        // program that is built with `panic = "abort"`. Let it return an error instead.
        if self.coroutine.started() && !self.coroutine.done() {
            let mut cancel = || self.resume(Order::Cancel);
            let _ = contain_panic(|| {
                on_new_stack(RESUME_LEVELS, &mut cancel).unwrap_or_else(|_| cancel())
            });
        }
    }
}

/// Writes and hashes items, and suspends the coroutine after each step.
struct Paced<'a> {
    output: Vec<u8>,
    hasher: Hasher,
    yielder: &'a Yielder<Order, ()>,
    order: Order,
    work: usize,
    /// The nesting for which the stack has room.
    depth: usize,
    is_too_deep: bool,
}

impl Paced<'_> {
    /// Is not called inside a number or a short string, whose `Serialize` may hold a lock, as that of
    /// an interned name does.
    #[inline]
    fn pause_if_due(&mut self) {
        if self.work >= STEP_WORK && self.order == Order::Continue {
            self.work = 0;
            self.order = self.yielder.suspend(());
        }
    }
}

impl Sink for Paced<'_> {
    #[inline]
    fn header(&mut self, header: Header) {
        self.output.header(header);
        self.hasher.header(header);
        self.work += ITEM_WORK;
    }

    #[inline]
    fn bytes(&mut self, mut bytes: &[u8]) {
        while let Some((piece, rest)) = bytes.split_at_checked(STEP_WORK) {
            if self.order == Order::Cancel {
                return;
            }
            self.output.extend_from_slice(piece);
            self.hasher.words(piece.as_chunks().0);
            self.work += piece.len();
            self.pause_if_due();
            bytes = rest;
        }
        self.output.extend_from_slice(bytes);
        self.hasher.bytes(bytes);
        self.work += bytes.len();
    }

    #[inline]
    fn take_hash(&mut self) -> u64 {
        self.hasher.take_hash()
    }

    #[inline]
    fn mix(&mut self, word: u64) {
        self.hasher.mix(word);
    }

    // Stacker does not know the coroutine's stack, so it cannot tell how much of it is left.
    const GROWS_STACK: bool = false;

    fn reach(&mut self, depth: usize) -> Result<(), Reason> {
        self.is_too_deep |= depth > self.depth;
        if self.is_too_deep { Err(Reason::new("it needs a larger stack")) } else { Ok(()) }
    }

    #[inline]
    fn proceed(&mut self) -> Result<(), Reason> {
        self.pause_if_due();
        match self.order {
            Order::Continue => Ok(()),
            Order::Cancel => Err(Reason::new("the snapshot was cancelled")),
        }
    }
}
