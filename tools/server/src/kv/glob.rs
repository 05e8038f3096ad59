//! Glob patterns of `KEYS` and `SCAN`: `*`, `?`, `[abc]`, `[^a-z]`, `\` before any character.

use crate::limits::PATTERN_BYTES_MAX;

/// Checks the length of a client's pattern.
///
/// # Errors
/// Returns the error reply if the pattern is too long.
pub(crate) fn check(pattern: &[u8]) -> Result<(), &'static str> {
    match pattern.len() {
        ..=PATTERN_BYTES_MAX => Ok(()),
        _ => Err("ERR the pattern is longer than 1024 bytes"),
    }
}

const WORDS_MAX: usize = PATTERN_BYTES_MAX / 64 + 1;

/// A pattern that is compiled to match many keys, each in one pass without backtracking.
///
/// This is the shift-and algorithm. Bit `n` of the state is set if the text so far can match the
/// first `n` elements of the pattern. An element matches one byte; stars lie between elements.
#[derive(Debug)]
pub(super) struct Pattern {
    elements: usize,
    /// Length of the state in 64-bit words.
    words: usize,
    /// For each byte, the elements that match it.
    accepts: Vec<u64>,
    /// The elements that follow a star.
    stars: [u64; WORDS_MAX],
}

impl Pattern {
    /// Compiles a pattern.
    ///
    /// # Errors
    /// As [`check`].
    pub(super) fn new(pattern: &[u8]) -> Result<Self, &'static str> {
        check(pattern)?;
        let words = pattern.len() / 64 + 1;
        let (mut accepts, mut stars) = (vec![0; 256 * words], [0; WORDS_MAX]);
        let (mut p, mut elements) = (0, 0);
        while let Some(&first) = pattern.get(p) {
            let (word, bit) = (elements / 64, 1 << (elements % 64));
            let candidates = match first {
                b'*' => {
                    stars[word] |= bit;
                    p += 1;
                    continue;
                }
                b'?' | b'[' | b'\\' => 0..=u8::MAX,
                literal => literal..=literal,
            };
            for byte in candidates.filter(|byte| one(pattern, p, *byte).is_some()) {
                accepts[usize::from(byte) * words + word] |= bit;
            }
            p = element(pattern, p, 0).1;
            elements += 1;
        }
        Ok(Self { elements, words, accepts, stars })
    }

    pub(super) fn matches(&self, text: &[u8]) -> bool {
        let (last, end) = (self.elements / 64, 1 << (self.elements % 64));
        let mut state = [0; WORDS_MAX];
        state[0] = 1;
        for &byte in text {
            if state[last] & self.stars[last] & end != 0 {
                return true;
            }
            let accepts = &self.accepts[usize::from(byte) * self.words..][..self.words];
            let (mut carry, mut alive) = (0, 0);
            for ((word, accepts), stars) in state.iter_mut().zip(accepts).zip(&self.stars) {
                let advancing = *word & accepts;
                *word = advancing << 1 | carry | *word & stars;
                carry = advancing >> 63;
                alive |= *word;
            }
            if alive == 0 {
                return false;
            }
        }
        state[last] & end != 0
    }
}

/// Returns whether `text` matches `pattern`. The worst-case time is the product of their lengths,
/// so use [`Pattern`] if clients control both.
pub(crate) fn matches(pattern: &[u8], text: &[u8]) -> bool {
    let (mut p, mut t) = (0, 0);
    // Backtracking point: after a mismatch, resume after the last star, which consumes one more
    // byte of text.
    let mut retry: Option<(usize, usize)> = None;
    loop {
        if p == pattern.len() && t == text.len() {
            return true;
        }
        if p < pattern.len() {
            if pattern[p] == b'*' {
                retry = Some((p + 1, t));
                p += 1;
                continue;
            }
            if t < text.len()
                && let Some(next) = one(pattern, p, text[t])
            {
                p = next;
                t += 1;
                continue;
            }
        }
        match retry {
            Some((after_star, from)) if from < text.len() => {
                retry = Some((after_star, from + 1));
                p = after_star;
                t = from + 1;
            }
            _ => return false,
        }
    }
}

/// Returns the start of the next element if the pattern element at `p` matches `byte`.
pub(super) fn one(pattern: &[u8], p: usize, byte: u8) -> Option<usize> {
    let (is_match, next) = element(pattern, p, byte);
    is_match.then_some(next)
}

/// Returns whether the element at `p` matches `byte`, and where the next element starts.
fn element(pattern: &[u8], p: usize, byte: u8) -> (bool, usize) {
    match pattern[p] {
        b'?' => (true, p + 1),
        b'[' => class(pattern, p + 1, byte),
        b'\\' if p + 1 < pattern.len() => (pattern[p + 1] == byte, p + 2),
        literal => (literal == byte, p + 1),
    }
}

fn class(pattern: &[u8], mut p: usize, byte: u8) -> (bool, usize) {
    let negated = pattern.get(p) == Some(&b'^');
    p += usize::from(negated);
    let mut found = false;
    loop {
        match pattern[p.min(pattern.len())..] {
            // An unclosed class extends to the end of the pattern.
            [] => break,
            [b'\\', escaped, ..] => {
                found |= escaped == byte;
                p += 2;
            }
            [b']', ..] => {
                p += 1;
                break;
            }
            [low, b'-', high, ..] => {
                found |= (low.min(high)..=low.max(high)).contains(&byte);
                p += 3;
            }
            [literal, ..] => {
                found |= literal == byte;
                p += 1;
            }
        }
    }
    (found != negated, p)
}
