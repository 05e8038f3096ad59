//! Searches for a linearization of a history.
//!
//! The search processes starts and ends in order. A *configuration* is a possible current state of
//! the key, together with the set of pending operations that have already taken effect. An
//! operation must have taken effect by the time it ends, so each configuration in which it has not
//! is expanded at that point ("just in time", Lowe 2017). These rules limit the number of
//! configurations without losing any valid order:
//!
//! * An operation that changes nothing takes effect as soon as its reply matches the state, since
//!   waiting cannot help.
//! * A `SET` may be *hidden*: placed directly before a blind write (one that overwrites any state),
//!   where no operation observes it. The search never enumerates subsets of writes to hide.
//!   Instead, when a `SET` ends, it checks whether a blind write has taken effect since the `SET`
//!   began. For the same reason, a blind write never follows an unobserved write.
//! * An operation with an unknown outcome need not take effect, so it does only if it is observed
//!   before being overwritten. Among equivalent operations, the oldest goes first.
//! * A configuration is dropped if another one has the same state and has used only a subset of its
//!   unknown-outcome operations.

use std::collections::{BTreeMap, BTreeSet, HashSet};

use super::model::{Next, State, number};
use super::{Call, End, HistoryError, Operation, Reply};

/// Number of steps after which the search gives up, which takes well under a second.
const STEPS_MAX: u64 = 400_000;

/// The filler byte for values that are never read. Must not be a digit.
const UNSEEN: u8 = b'?';

/// Maximum number of operations listed in an error.
const STORY_MAX: usize = 40;

/// A set of operations, one bit each.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
struct Bits(Vec<u64>);

impl Bits {
    fn has(&self, at: usize) -> bool {
        self.0.get(at / 64).is_some_and(|word| word >> (at % 64) & 1 == 1)
    }

    fn set(&mut self, at: usize) {
        if self.0.len() <= at / 64 {
            self.0.resize(at / 64 + 1, 0);
        }
        self.0[at / 64] |= 1 << (at % 64);
    }

    fn clear(&mut self, at: usize) {
        if let Some(word) = self.0.get_mut(at / 64) {
            *word &= !(1 << (at % 64));
        }
        while self.0.last() == Some(&0) {
            self.0.pop();
        }
    }

    fn is_within(&self, other: &Self) -> bool {
        self.0
            .iter()
            .enumerate()
            .all(|(at, word)| word & !other.0.get(at).copied().unwrap_or(0) == 0)
    }
}

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
struct Config {
    state: State,
    /// Pending operations that have taken effect and will end with a reply.
    done: Bits,
    /// Operations of unknown outcome that have taken effect.
    used: Bits,
    /// Timestamp at which the last blind write took effect, or 0 if none has.
    blind_at: u64,
}

/// An operation, annotated for the search.
struct Op<'h> {
    operation: &'h Operation,
    /// `None` if the outcome is unknown.
    reply: Option<&'h Reply>,
    /// The equivalence class. Unknown-outcome operations in the same class are interchangeable.
    alike: Option<usize>,
}

impl<'h> Op<'h> {
    /// Returns the value that the operation read, or that it compared the key with.
    fn value_read(&self) -> Option<&'h [u8]> {
        match (&self.operation.call, self.reply) {
            (Call::CompareAndSet(value, _), _) | (_, Some(Reply::Value(value))) => Some(value),
            _ => None,
        }
    }

    /// Returns true if the operation changed nothing, judging by its reply.
    fn is_read(&self) -> bool {
        matches!(
            (&self.operation.call, self.reply),
            (Call::Get | Call::ExpireTime, _)
                | (Call::SetNx(_) | Call::CompareAndSet(..), Some(Reply::Nil))
                | (Call::Del | Call::Expire(_) | Call::Persist, Some(Reply::Int(0)))
                | (Call::Incr(_), Some(Reply::Error))
        )
    }

    /// Returns true if the operation's effect does not depend on the previous state.
    fn is_blind(&self) -> bool {
        match self.operation.call {
            Call::Set(..) => true,
            Call::Del => self.reply.is_none(),
            _ => false,
        }
    }

    /// Returns true if a `SET` can be hidden directly before this operation.
    fn hides(&self) -> bool {
        match self.operation.call {
            Call::Set(..) => true,
            Call::Del => self.reply.is_none_or(|reply| *reply == Reply::Int(1)),
            _ => false,
        }
    }
}

pub(super) struct Search<'h> {
    ops: Vec<Op<'h>>,
    /// All values that were read, sorted.
    read: Vec<&'h [u8]>,
    /// Each event is a timestamp, a flag that is true for an end, and an operation index.
    events: Vec<(u64, bool, usize)>,
    open: Vec<usize>,
    configs: Vec<Config>,
    steps: u64,
}

impl<'h> Search<'h> {
    pub(super) fn new(history: &'h [Operation]) -> Self {
        let mut ops: Vec<Op<'h>> = Vec::new();
        for operation in history {
            let reply = match &operation.end {
                End::Replied(_, reply) => Some(reply),
                // A read without a reply provides no information.
                End::Unknown if matches!(operation.call, Call::Get | Call::ExpireTime) => continue,
                End::Unknown => None,
                End::Refused => continue,
            };
            ops.push(Op { operation, reply, alike: None });
        }
        ops.sort_by_key(|op| op.operation.start);
        let mut read: Vec<&[u8]> = ops.iter().filter_map(Op::value_read).collect();
        read.sort_unstable();
        read.dedup();
        find_alike(&mut ops, &read);
        let starts = ops.iter().enumerate().map(|(at, op)| (op.operation.start, false, at));
        let ends = ops.iter().enumerate().filter_map(|(at, op)| match op.operation.end {
            End::Replied(end, _) => Some((end, true, at)),
            End::Unknown | End::Refused => None,
        });
        let mut events: Vec<_> = starts.chain(ends).collect();
        // At equal timestamps, starts sort first, so operations that touch count as overlapping.
        events.sort_unstable();
        let start = Config {
            state: State::NONE,
            done: Bits::default(),
            used: Bits::default(),
            blind_at: 0,
        };
        Self { ops, read, events, open: Vec::new(), configs: vec![start], steps: 0 }
    }

    /// Runs the search, and returns the number of steps taken.
    pub(super) fn run(mut self) -> Result<u64, HistoryError> {
        for (now, is_end, at) in std::mem::take(&mut self.events) {
            if !is_end {
                self.open.push(at);
                let mut configs = std::mem::take(&mut self.configs);
                configs.iter_mut().for_each(|config| {
                    self.read_eagerly(config);
                });
                self.configs = configs;
                continue;
            }
            let before = std::mem::take(&mut self.configs);
            let mut after = Vec::new();
            for config in &before {
                self.end(config, at, now, &mut after);
                self.steps += 1;
                if self.steps > STEPS_MAX {
                    return Err(HistoryError::Undecided { steps: self.steps });
                }
            }
            self.open.retain(|open| *open != at);
            self.configs = undominated(after);
            if self.configs.is_empty() {
                return Err(self.explain(at, &before));
            }
        }
        Ok(self.steps)
    }

    /// Handles the end of operation `at` by adding the configurations in which it has taken effect
    /// to `after`.
    fn end(&mut self, config: &Config, at: usize, now: u64, after: &mut Vec<Config>) {
        let finish = |mut config: Config, after: &mut Vec<Config>| {
            config.done.clear(at);
            after.push(config);
        };
        if config.done.has(at) {
            return finish(config.clone(), after);
        }
        let operation = self.ops[at].operation;
        if matches!(operation.call, Call::Set(..)) && operation.start < config.blind_at {
            finish(config.clone(), after); // hidden
        }
        // The configurations left to expand. The flag is set if the last step is useful only if a
        // later operation observes its effect.
        let mut ways = vec![(config.clone(), false)];
        let mut known: HashSet<(Config, bool)> = HashSet::new(); // never iterated
        while let Some((config, unseen)) = ways.pop() {
            self.steps += 1;
            if self.steps > STEPS_MAX {
                return;
            }
            if config.done.has(at) {
                finish(config, after);
                continue;
            }
            let steps = self.steps_from(&config, unseen, at, now);
            self.steps += steps.len() as u64;
            for (next, unseen) in steps {
                if next.done.has(at) {
                    finish(next, after);
                } else if known.insert((next.clone(), unseen)) {
                    ways.push((next, unseen));
                }
            }
        }
    }

    /// Returns the successor configurations that may help operation `wanted` take effect.
    fn steps_from(
        &self,
        config: &Config,
        unseen: bool,
        wanted: usize,
        now: u64,
    ) -> Vec<(Config, bool)> {
        let mut next = Vec::new();
        let mut alike: BTreeSet<usize> = BTreeSet::new();
        for &at in &self.open {
            let op = &self.ops[at];
            if op.is_read() || config.done.has(at) || config.used.has(at) {
                continue;
            }
            if op.alike.is_some_and(|class| !alike.insert(class)) {
                continue; // an older equivalent one goes first
            }
            if (op.is_blind() && unseen) || !self.may_lead_to(op, wanted) {
                continue;
            }
            let Operation { call, times, .. } = op.operation;
            let state = match config.state.after(call, times, op.reply) {
                Some(Next::Changed(state)) => self.without_what_nobody_sees(state),
                // A `DEL` that leaves the state unchanged still matters if a pending `SET` can be
                // placed directly before it, where no read observes the `SET`.
                Some(Next::Same) if op.hides() && self.could_be_hidden(config) => {
                    config.state.clone()
                }
                _ => continue,
            };
            let mut step = Config { state, ..config.clone() };
            if op.hides() {
                step.blind_at = now;
            }
            if op.reply.is_some() {
                step.done.set(at);
            } else {
                step.used.set(at);
            }
            let seen = self.read_eagerly(&mut step);
            let unseen = (op.is_blind() || op.reply.is_none()) && !seen;
            next.push((step, unseen));
        }
        if config.state.may_expire(self.ops[wanted].operation.times.high) {
            let mut step = Config { state: State::NONE, ..config.clone() };
            let seen = self.read_eagerly(&mut step);
            next.push((step, !seen));
        }
        next
    }

    /// Returns true if a pending `SET` began after the last blind write, so that only a new blind
    /// write can hide the `SET`.
    fn could_be_hidden(&self, config: &Config) -> bool {
        let could = |at: &usize| {
            let Operation { call, start, .. } = self.ops[*at].operation;
            let replied = self.ops[*at].reply.is_some() && !config.done.has(*at);
            replied && matches!(call, Call::Set(..)) && *start >= config.blind_at
        };
        self.open.iter().any(could)
    }

    /// Replaces a value with filler of the same length if no read returns a value that starts with
    /// it, since then only its length matters.
    fn without_what_nobody_sees(&self, mut state: State) -> State {
        if let Some(value) = &mut state.value {
            let may_be_number = value.first().is_none_or(|b| *b == b'-' || b.is_ascii_digit());
            // `self.read` is sorted, so only the first read value that is not less than `value`
            // needs to be tested for the prefix.
            let at = self.read.partition_point(|read| *read < &value[..]);
            let is_read = self.read.get(at).is_some_and(|read| read.starts_with(value));
            if !may_be_number && !is_read {
                *value = vec![UNSEEN; value.len()].into();
            }
        }
        state
    }

    /// Returns true if the write `op` may help to explain the reply of operation `wanted`. A `SET`
    /// with an unknown outcome does not help if `wanted` read a different value and no other
    /// pending operation could depend on the `SET`'s value or expiry.
    fn may_lead_to(&self, op: &Op<'_>, wanted: usize) -> bool {
        let Op { reply: Some(Reply::Value(value)), .. } = &self.ops[wanted] else { return true };
        let Call::Set(part, deadline) = &op.operation.call else { return true };
        let needs = |at: &usize| {
            let other = &self.ops[*at];
            let sets = matches!(other.operation.call, Call::Set(..));
            let compares = matches!(other.operation.call, Call::CompareAndSet(..));
            *at != wanted && (other.reply.is_some() || deadline.is_some() || compares) && !sets
        };
        op.reply.is_some()
            || value.starts_with(part)
            || number(part).is_some()
            || self.open.iter().any(needs)
    }

    /// Applies all pending read-only operations whose replies match the current state. Returns true
    /// if there were any.
    fn read_eagerly(&self, config: &mut Config) -> bool {
        let mut any = false;
        for &at in &self.open {
            let op = &self.ops[at];
            let Some(reply) = op.reply else { continue };
            if !op.is_read() || config.done.has(at) {
                continue;
            }
            let Operation { call, times, .. } = op.operation;
            let right = match call {
                Call::Get => config.state.reads(times, reply),
                _ => config.state.after(call, times, Some(reply)) == Some(Next::Same),
            };
            if right {
                config.done.set(at);
                any = true;
            }
        }
        any
    }

    fn explain(&self, at: usize, before: &[Config]) -> HistoryError {
        let operation = self.ops[at].operation.clone();
        let states: BTreeSet<_> = before.iter().map(|config| &config.state.value).collect();
        let mut possible: Vec<String> = states
            .iter()
            .map(|value| match value {
                Some(value) => format!("{:?}", String::from_utf8_lossy(value)),
                None => "nothing".to_owned(),
            })
            .collect();
        possible.truncate(10);
        let End::Replied(end, _) = operation.end else {
            return HistoryError::Undecided { steps: self.steps };
        };
        let mut earlier: Vec<_> =
            self.ops.iter().map(|op| op.operation).filter(|other| other.start < end).collect();
        let old = earlier.len().saturating_sub(STORY_MAX);
        let story: Vec<String> = earlier.drain(old..).map(ToString::to_string).collect();
        let (possible, story) = (possible.join(" or "), story.join("\n"));
        HistoryError::NotLinearizable { operation: Box::new(operation), possible, story }
    }
}

/// Groups indistinguishable unknown-outcome operations into equivalence classes.
fn find_alike(ops: &mut [Op<'_>], read: &[&[u8]]) {
    let was_seen = |part: &[u8]| {
        let digits = part.iter().all(u8::is_ascii_digit) || part.first() == Some(&b'-');
        let within =
            |value: &&[u8]| part.is_empty() || value.windows(part.len()).any(|w| w == part);
        digits || read.iter().any(within)
    };
    let mut classes: BTreeMap<(u8, i64), usize> = BTreeMap::new();
    let mut found = Vec::new();
    for op in ops.iter() {
        let class = match &op.operation.call {
            _ if op.reply.is_some() => None,
            Call::Incr(by) => Some((0, *by)),
            Call::Del => Some((1, 0)),
            Call::Persist => Some((2, 0)),
            Call::Set(part, None) if !was_seen(part) => Some((3, part.len() as i64)),
            Call::SetNx(part) if !was_seen(part) => Some((4, part.len() as i64)),
            Call::Append(part) if !was_seen(part) => Some((5, part.len() as i64)),
            _ => None,
        };
        let count = classes.len();
        found.push(class.map(|class| *classes.entry(class).or_insert(count)));
    }
    for (op, class) in ops.iter_mut().zip(found) {
        op.alike = class;
    }
}

/// Drops dominated configurations, which allow nothing that another configuration does not.
fn undominated(configs: Vec<Config>) -> Vec<Config> {
    let mut groups: BTreeMap<(State, Bits), Vec<(Bits, u64)>> = BTreeMap::new();
    for Config { state, done, used, blind_at } in configs {
        let group = groups.entry((state, done)).or_default();
        let is_better = |(u, b): &(Bits, u64)| u.is_within(&used) && *b >= blind_at;
        if group.iter().any(is_better) {
            continue;
        }
        group.retain(|(u, b)| !(used.is_within(u) && blind_at >= *b));
        group.push((used, blind_at));
    }
    let configs = groups.into_iter().flat_map(|((state, done), group)| {
        group.into_iter().map(move |(used, blind_at)| Config {
            state: state.clone(),
            done: done.clone(),
            used,
            blind_at,
        })
    });
    configs.collect()
}
