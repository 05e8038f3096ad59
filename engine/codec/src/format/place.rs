//! [`Place`]: a part of a type that can be [probed](super::probe), and the search for a value that
//! it accepts.
//!
//! Serde reads tagged, untagged and flattened types into a buffer first. The parts of that buffer
//! all ask for any value, so only the errors of the whole type tell what they want.

use std::cell::{Cell, RefCell};
use std::rc::Rc;

use coracle_base::panics::contain_expected_panic;

use super::limits::{
    TRACE_BUFFERED_DEPTH_MAX, TRACE_BUFFERED_TUPLE_MAX, TRACE_DEPTH_MAX, TRACE_TUPLE_MAX,
    TRACE_WORK_MAX,
};
use super::outline::{Item, Outline};
use super::probe::{
    Container, Input, Name, Question, Refusal, Report, Result, Subject, Value, Wanted,
};

/// Strings for the common types that parse or validate one.
const TEXTS: [&str; 13] = [
    "1",
    "a",
    "",
    "abcdefgh",
    "00000000-0000-4000-8000-000000000001",
    "00000000000000000000000001",
    "2000-01-01T00:00:00Z",
    "2000-01-01T00:00:00",
    "2000-01-01",
    "192.0.2.1",
    "192.0.2.1:1",
    "https://example.com/",
    "a@example.com",
];
const INTEGERS: [u64; 4] = [1, 0, 100, 2000];
const BYTE_LENGTHS: [usize; 7] = [16, 0, 4, 12, 20, 32, 64];

pub(super) fn text(text: &str) -> Value {
    Value::Text(text.into())
}

/// Returns whether these names and values include `name`.
pub(super) fn has_field(entries: &[Value], name: &str) -> bool {
    entries.iter().step_by(2).any(|it| matches!(it, Value::Text(it) if **it == *name))
}

/// The state that the places of one type share.
pub(super) struct Search {
    subject: Subject,
    work: Cell<usize>,
    examples: RefCell<Vec<(Question, Value)>>,
    /// The types whose examples are being searched for, and so must not contain themselves.
    unfinished: RefCell<Vec<Question>>,
}

impl Search {
    pub fn new(subject: Subject) -> Self {
        let (work, examples, unfinished) = Default::default();
        Self { subject, work, examples, unfinished }
    }

    pub fn root(&self) -> Place<'_> {
        Place { search: self, step: None, depth: 0, buffered: 0 }
    }
}

pub(super) struct Place<'a> {
    search: &'a Search,
    step: Option<Step<'a>>,
    depth: usize,
    /// The number of steps since the start of what may be a buffer.
    pub buffered: usize,
}

/// The position of a place in its parent's value.
struct Step<'a> {
    parent: &'a Place<'a>,
    container: Container,
    before: Vec<Value>,
    after: Vec<Value>,
}

impl Place<'_> {
    /// Returns the place between `before` and `after`. Only [`Self::written`] needs the latter.
    pub fn part(&self, container: Container, before: &[Value], after: &[Value]) -> Place<'_> {
        let step = Step { parent: self, container, before: before.into(), after: after.into() };
        Place { search: self.search, step: Some(step), depth: self.depth + 1, buffered: 0 }
    }

    pub fn buffered_part(&self, container: Container, before: &[Value]) -> Place<'_> {
        Place { buffered: self.buffered + 1, ..self.part(container, before, &[]) }
    }

    /// Returns the place of a field among `entries`. In a buffer, it follows a tag that is there.
    pub fn field(&self, name: &str, entries: &[Value], is_buffered: bool) -> Place<'_> {
        let others = entries.chunks(2).filter(|it| !has_field(it, name));
        let mut others: Vec<_> = others.flatten().cloned().collect();
        if !is_buffered {
            return self.part(Container::Struct, &[text(name)], &others);
        }
        others.push(text(name));
        self.buffered_part(Container::Struct, &others)
    }

    pub fn variant(&self, name: &str) -> Place<'_> {
        self.part(Container::Variant, &[text(name)], &[])
    }

    /// Decodes the whole type with `value` in this place, and watches the place `watched` steps up.
    fn probe(&self, mut value: Value, watched: Option<usize>) -> (Report, Option<Vec<u8>>) {
        let (report, work, mut place) = (Report::default(), &self.search.work, self);
        if self.depth > TRACE_DEPTH_MAX || work.get() > TRACE_WORK_MAX {
            return (report, None);
        }
        loop {
            if watched == Some(self.depth - place.depth) {
                value = Value::Watched(Rc::new(value));
            }
            let Some(Step { parent, container, before, after }) = &place.step else { break };
            let parts = before.iter().cloned().chain([value]).chain(after.iter().cloned());
            (value, place) = (Value::Parts(*container, parts.collect()), parent);
        }
        let bytes = contain_expected_panic(|| (self.search.subject)(Input::new(&value, &report)));
        work.update(|work| work + report.work.get());
        (report, bytes.ok().flatten())
    }

    /// Returns what the type in this place asks for.
    pub fn ask(&self) -> Option<Question> {
        self.probe(Value::Hole, None).0.question.get()
    }

    pub fn wanted(&self) -> Option<Wanted> {
        self.ask().map(|it| it.wanted)
    }

    /// Returns a number that the aliases of this field or variant share.
    pub fn member(&self) -> Option<u64> {
        let report = self.probe(Value::Hole, None).0;
        report.question.get().and(report.member.get())
    }

    /// Returns the verdict on `value` of the type in this place, or of the type that buffers it.
    pub fn offer(&self, value: &Value, is_buffered: bool) -> Result {
        let watched = if is_buffered { self.buffered } else { 0 };
        self.probe(value.clone(), Some(watched)).0.verdict.get().unwrap_or(Err(Refusal::NoVerdict))
    }

    /// Passes what the type writes for `value` to `read`, if a whole value can be made up.
    pub fn written<T>(&self, value: Value, read: impl FnOnce(Item<'_>) -> Option<T>) -> Option<T> {
        let bytes = self.probe(value, None).1?;
        let outline = Outline::new(&bytes);
        read(self.locate(outline.root().ok()?)?)
    }

    fn locate<'i>(&self, root: Item<'i>) -> Option<Item<'i>> {
        let Some(step) = &self.step else { return Some(root) };
        let parent = step.parent.locate(root)?;
        match (step.container, step.before.last()) {
            (Container::Some, _) => Some(parent),
            (Container::Struct, Some(Value::Text(name))) => parent.field(name),
            _ => parent.children().nth(step.before.len()),
        }
    }

    /// Returns whether this is a flattened struct or an adjacently tagged enum, which ask for an
    /// ordinary map or struct.
    pub fn hides_buffer(&self, wanted: Wanted) -> bool {
        match wanted {
            Wanted::Map => self.part(Container::Map, &[], &[]).wanted() == Some(Wanted::Identifier),
            Wanted::Struct(name, [tag, content]) => {
                let wanted = |name| self.field(name, &[], false).wanted();
                matches!(wanted(tag), Some(Wanted::Enum(it, _)) if it == name)
                    && wanted(content) == Some(Wanted::Any)
            }
            _ => false,
        }
    }

    /// Returns a small value that this place accepts.
    pub fn example(&self) -> Option<Value> {
        let (question, Search { examples, unfinished, .. }) = (self.ask()?, self.search);
        if question.identity.is_none() {
            return self.new_example(question.wanted);
        } else if let Some((_, value)) = examples.borrow().iter().find(|it| it.0 == question) {
            return Some(value.clone());
        } else if unfinished.borrow().contains(&question) {
            return None;
        }
        unfinished.borrow_mut().push(question);
        let value = self.new_example(question.wanted);
        unfinished.borrow_mut().pop();
        value.inspect(|value| examples.borrow_mut().push((question, value.clone())))
    }

    fn new_example(&self, wanted: Wanted) -> Option<Value> {
        let collection = |container: Container, width| {
            let of = |len| self.first([container.of(&self.elements(container, len))]);
            of(0).or_else(|| of(width))
        };
        match wanted {
            Wanted::Any => self.buffered_example(),
            _ if self.hides_buffer(wanted) => self.struct_example(true),
            Wanted::Nothing | Wanted::Unit | Wanted::Option => self.first([Value::Null]),
            Wanted::Bool => self.first([Value::Bool]),
            Wanted::F32 | Wanted::F64 => self.first([Value::Float]),
            Wanted::Integer(_) => self.first(INTEGERS.map(Value::Integer)),
            Wanted::Char | Wanted::Text | Wanted::Identifier => {
                self.first(TEXTS.into_iter().map(text))
            }
            Wanted::Bytes => self.first(BYTE_LENGTHS.map(Value::Bytes)),
            Wanted::Sequence => collection(Container::Array, 1),
            Wanted::Map => collection(Container::Map, 2),
            Wanted::Tuple(len) => {
                self.first([Container::Array.of(&self.elements(Container::Array, len))])
            }
            Wanted::Struct(..) => self.struct_example(false),
            Wanted::Enum(_, names) => {
                self.first(names.iter().filter_map(|name| self.variant_example(name)))
            }
        }
    }

    /// Returns the first candidate that is accepted. A type that panics is not asked again.
    fn first(&self, candidates: impl IntoIterator<Item = Value>) -> Option<Value> {
        for value in candidates {
            match self.offer(&value, false) {
                Ok(()) => return Some(value),
                Err(Refusal::Variant([name, ..])) if self.offer(&text(name), false).is_ok() => {
                    return Some(text(name));
                }
                Err(Refusal::NoVerdict) => break,
                Err(_) => {}
            }
        }
        None
    }

    /// Returns examples for as many of the first `len` parts as possible.
    pub fn elements(&self, container: Container, len: usize) -> Vec<Value> {
        let mut parts = Vec::new();
        while parts.len() < len.min(TRACE_TUPLE_MAX)
            && let Some(part) = self.part(container, &parts, &[]).example()
        {
            parts.push(part);
        }
        parts
    }

    pub fn variant_example(&self, name: &str) -> Option<Value> {
        Some(Container::Variant.of(&[text(name), self.variant(name).example()?]))
    }

    fn struct_example(&self, is_buffered: bool) -> Option<Value> {
        let mut entries = Vec::new();
        self.add_required(&mut entries, is_buffered).ok().map(|()| Container::Struct.of(&entries))
    }

    /// Adds the names and examples of the fields that the struct misses.
    pub fn add_required(&self, entries: &mut Vec<Value>, is_buffered: bool) -> Result {
        // The verdict of a buffer may be about an outer value that is still incomplete.
        let is_inner = is_buffered && self.buffered > 0;
        loop {
            let name = match self.offer(&Container::Struct.of(entries), is_buffered) {
                Err(Refusal::Missing(name)) if !has_field(entries, name) => name,
                Err(Refusal::Missing(_) | Refusal::Length) if is_inner => return Ok(()),
                verdict => return verdict,
            };
            let field = self.field(name, entries, is_buffered);
            let is_ignored = |it| field.offer(it, true) == Err(Refusal::Missing(name));
            if is_inner && [Value::Bool, Value::Float].iter().all(is_ignored) {
                return Ok(());
            }
            entries.extend([text(name), field.example().ok_or(Refusal::Missing(name))?]);
        }
    }

    /// Returns whether the verdict of a buffer has no objection to the scalar in this place.
    pub fn passes(&self, verdict: Result) -> bool {
        verdict.is_ok()
            || self.buffered > 0 && matches!(verdict, Err(Refusal::Missing(_) | Refusal::Length))
    }

    fn buffered_example(&self) -> Option<Value> {
        if self.buffered > TRACE_BUFFERED_DEPTH_MAX {
            return None;
        }
        let others = [Value::Null, text(TEXTS[0]), Value::Integer(1), Value::Bool, Value::Float];
        for value in others.into_iter().chain(TEXTS[1..].iter().copied().map(text)) {
            match self.offer(&value, true) {
                verdict if self.passes(verdict) => return Some(value),
                Err(Refusal::Variant(names)) => return self.buffered_variant(names),
                Err(Refusal::NoVerdict) => return None,
                _ => {}
            }
        }
        self.struct_example(true).or_else(|| self.buffered_array())
    }

    fn buffered_variant(&self, names: &[Name]) -> Option<Value> {
        let mut names = names.iter().copied().map(text);
        names.clone().find(|name| self.passes(self.offer(name, true))).or_else(|| {
            let name = [names.next()?];
            let content = self.buffered_part(Container::Variant, &name).example()?;
            Some(Container::Variant.of(&[name[0].clone(), content]))
        })
    }

    fn buffered_array(&self) -> Option<Value> {
        let mut parts = Vec::new();
        loop {
            let value = Container::Array.of(&parts);
            let verdict = self.offer(&value, true);
            let next = self.buffered_part(Container::Array, &parts);
            let is_surplus = |it| next.offer(it, true) == Err(Refusal::Length);
            if verdict != Err(Refusal::Length)
                || parts.len() == TRACE_BUFFERED_TUPLE_MAX
                || [Value::Bool, Value::Float].iter().all(is_surplus)
            {
                return self.passes(verdict).then_some(value);
            }
            parts.push(next.example()?);
        }
    }
}
