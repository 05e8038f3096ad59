//! Rewrites a value in the form of an earlier type. This reverses [growing](super::grow), restores
//! old names and skipped fields, and leaves out new fields.
//!
//! It looks only at shapes, and copies what it cannot convert. [`fit`](super::fit) then checks that
//! the old type can read the result, and that nothing was lost.

use std::collections::BTreeMap;
use std::iter::successors;
use std::ops::Range;

use ciborium_ll::{Header, simple};

use super::decode::{Decoder, Dialect};
use super::encode::{Found, Sink};
use super::legacy::STRING_BYTES_MAX;
use super::limits::{GUESSES_MAX, Level, STATE_DEPTH_MAX, TRACE_DEPTH_MAX};
use super::rewrite::{NULL, Result, Rewriter, SOME};
use super::sample::{Part, Sample};
use super::shape::{CONTENT, Fields, Id, Member, Node, Shape, find, position, put_name, was_tuple};
use super::stack::descend;
use super::stored::hash_item;
use super::{ORDERED, PLAIN, Reason, split_version};

/// A change that rests only on a sample: the address of that, and the field that it lacks, if any.
pub(super) type Guess = (usize, Vec<u8>);

#[derive(Clone, Copy)]
pub(super) struct Plan<'a, 's> {
    pub old: &'a Shape,
    pub new: &'a Shape,
    pub sample: Option<&'a Sample<'s>>,
    /// The guesses to make, or `None` for all.
    pub guesses: Option<&'a [Guess]>,
    /// Whether to fill in [`Notes::omitted`].
    pub lists_omitted: bool,
}

#[derive(Default)]
pub(super) struct Notes {
    /// The parts of the result that decide its format version.
    pub found: Found,
    /// Whether an array was added or removed.
    pub changes_arrays: bool,
    /// Whether an array of several elements was left out.
    pub omits_list: bool,
    pub omits_some_tag: bool,
    /// Whether an array or a map has an unknown shape.
    pub wants_sample: bool,
    pub guesses: Vec<Guess>,
    /// The names of the fields that were left out, each with a hash of its values.
    pub omitted: BTreeMap<Vec<u8>, u64>,
}

/// Returns `bytes` in the old form, but with the same version byte.
pub(super) fn shrink(bytes: &[u8], plan: Plan<'_, '_>) -> Result<(Vec<u8>, Notes)> {
    let (dialect, value) = split_version(bytes).map_err(Reason::new)?;
    let mut io = Rewriter::new(value, dialect, STATE_DEPTH_MAX);
    io.out.push(bytes[0]);
    let (notes, entries) = Default::default();
    let mut shrinker = Shrinker { io, plan, notes, entries, is_ordered: bytes[0] & ORDERED != 0 };
    shrinker.item(At { old: Id::ROOT, new: Id::ROOT, sample: plan.sample, tag: None })?;
    Ok((shrinker.io.out, shrinker.notes))
}

/// The same place in both types and in the sample.
#[derive(Clone, Copy)]
struct At<'a, 's> {
    old: Id,
    new: Id,
    sample: Option<&'a Sample<'s>>,
    /// The field that names the variant, and the old name of that variant.
    tag: Option<(&'a str, &'a str)>,
}

impl<'a, 's> At<'a, 's> {
    fn part(self, old: Id, new: Id, part: Part) -> Self {
        Self { old, new, sample: self.sample.and_then(|it| it.part(part)), tag: None }
    }

    fn position(self, old: &[Id], new: Id, at: usize) -> Self {
        let sample = self.sample.and_then(|it| it.positions().get(at));
        Self { old: id_at(old, at), new, sample, tag: None }
    }

    fn member(self, old: Option<&Member>, new: Option<&Member>, name: &[u8]) -> Self {
        let sample = self.sample.and_then(|it| it.field(name));
        Self { old: id_of(old), new: id_of(new), sample, tag: None }
    }
}

struct Shrinker<'a, 's> {
    io: Rewriter<'a>,
    plan: Plan<'a, 's>,
    notes: Notes,
    /// The fields of the enclosing structs: their old positions, and their ranges in the output.
    entries: Vec<(usize, Range<usize>)>,
    is_ordered: bool,
}

impl<'a, 's> Shrinker<'a, 's> {
    fn node(&self, shape: &'a Shape, id: Id) -> &'a Node {
        shape.node(id, self.io.input.dialect.is_text)
    }

    fn item(&mut self, at: At<'a, 's>) -> Result {
        self.io.input.depth.enter(Level::Wrapper)?;
        let is_deep = self.io.input.depth.is_deep();
        if is_deep { descend(|| self.convert(at)) } else { self.convert(at) }?;
        self.io.input.depth.leave(Level::Wrapper);
        Ok(())
    }

    fn convert(&mut self, at: At<'a, 's>) -> Result {
        let (old, new) = (self.node(self.plan.old, at.old), self.node(self.plan.new, at.new));
        let header = self.io.input.peek()?;
        match (new, header) {
            (_, Header::Map(_) | Header::Array(_)) => {}
            (Node::Enum(_) | Node::Option(_), Header::Text(_)) => {}
            _ => return self.copy(),
        }
        if let Node::Option(inner) = new {
            return self.option(at, old, *inner);
        }
        let is_guess = *old == Node::Unknown;
        self.notes.wants_sample |= is_guess;
        let old = match at.sample {
            Some(sample) if is_guess => sample.node(new, self.starts_with_array(new)),
            _ => Some(old).filter(|old| is_guess || !self.is_content(old, new)),
        };
        let is_reshaped = match (old, header) {
            (Some(Node::Tuple(old, _)), Header::Array(len)) => Some(old.len()) < len,
            (old, _) => matches!(old, None | Some(Node::Unit | Node::Tuple(..))),
        };
        let is_barred = is_guess && is_reshaped && !self.guess(at, b"");
        let Some(old) = (if is_barred { Some(&Node::Unknown) } else { old }) else {
            return self.content(at, new);
        };
        match (old, new, header) {
            (Node::Option(_), ..) => self.option(at, old, at.new),
            (Node::Unit, Node::Struct(..) | Node::Tuple(..), _) => {
                self.io.out.header(NULL);
                self.omit_fields()
            }
            (Node::Tagged(tag, _), _, Header::Map(_))
            | (_, Node::Tagged(tag, _), Header::Map(_)) => self.tagged(at, tag, old, new),
            (Node::Tuple(old, _), Node::Struct(new, _), Header::Map(_)) if was_tuple(new) => {
                self.unname(at, old, new)
            }
            (_, Node::Enum(_), Header::Text(_) | Header::Map(Some(1))) => {
                self.variant(at, members(old), members(new), is_guess)
            }
            (Node::Struct(..), _, Header::Map(len)) | (_, Node::Struct(..), Header::Map(len)) => {
                self.structure(at, len, old, new, is_guess)
            }
            (_, _, Header::Map(len)) => self.map(at, len, old, new),
            (_, _, Header::Array(len)) => self.array(at, len, old, new),
            _ => self.copy(),
        }
    }

    /// Returns whether the whole old type has become one field or variant of the new one.
    fn is_content(&self, old: &'a Node, new: &'a Node) -> bool {
        let is_kept = |old: &Member| members(new).iter().any(|it| it.shares_name(old));
        match (old, new, find(members(new), CONTENT)) {
            (Node::Struct(old, _), Node::Struct(..), Some(content)) => {
                !old.iter().any(|it| it.shares_name(content)) || !old.iter().all(is_kept)
            }
            (Node::Tuple(..), Node::Struct(new, _), Some(_)) => !was_tuple(new),
            (Node::Enum(old), Node::Enum(_), Some(_)) => !old.iter().any(is_kept),
            (_, Node::Struct(..) | Node::Enum(_), Some(_)) => true,
            (Node::Tuple(..), Node::Tuple(_, 0 | 1), _) => {
                self.leading_tuples(self.plan.new, new) > self.leading_tuples(self.plan.old, old)
            }
            (Node::Unit, Node::Tuple(_, 0), _) => false,
            (_, Node::Tuple(new, 0 | 1), _) => new.len() > 1,
            _ => false,
        }
    }

    fn first_field(&self, shape: &'a Shape, node: &Node) -> Option<&'a Node> {
        let Node::Tuple(elements, _) = node else { return None };
        Some(self.node(shape, *elements.first()?))
    }

    fn leading_tuples(&self, shape: &'a Shape, node: &'a Node) -> usize {
        successors(Some(node), |it| self.first_field(shape, it)).take(TRACE_DEPTH_MAX).count()
    }

    fn starts_with_array(&self, new: &Node) -> bool {
        matches!(self.first_field(self.plan.new, new), Some(Node::Tuple(..) | Node::Sequence(_)))
    }

    /// Returns whether to make a change for which there is only the evidence of the sample.
    fn guess(&mut self, at: At<'a, 's>, name: &[u8]) -> bool {
        let place = at.sample.map_or(0, |it| std::ptr::from_ref(it).addr());
        let is_same = |it: &Guess| it.0 == place && it.1 == name;
        let made = &mut self.notes.guesses;
        if let Some(guesses) = self.plan.guesses {
            return guesses.iter().any(is_same);
        } else if made.len() < GUESSES_MAX && !made.iter().any(is_same) {
            made.push((place, name.into()));
        }
        true
    }

    fn copy(&mut self) -> Result {
        let (found, is_ordered) = (&mut self.notes.found, self.is_ordered);
        let item = self.io.scan(|header| match header {
            Header::Array(len) => note_array(found, len, is_ordered && len > Some(1)),
            _ => found.some_tag |= header == SOME,
        })?;
        self.io.out.extend_from_slice(item);
        Ok(())
    }

    fn omit(&mut self, name: &[u8]) -> Result {
        let notes = &mut self.notes;
        let item = self.io.scan(|header| {
            notes.changes_arrays |= matches!(header, Header::Array(_));
            notes.omits_list |= matches!(header, Header::Array(None | Some(2..)));
            notes.omits_some_tag |= header == SOME;
        })?;
        if self.plan.lists_omitted {
            let hash =
                hash_item(&mut Decoder::new(item, Dialect::of(PLAIN), STATE_DEPTH_MAX), true)?;
            let sum = notes.omitted.entry(name.into()).or_default();
            *sum = sum.wrapping_add(hash);
        }
        Ok(())
    }

    fn omit_fields(&mut self) -> Result {
        self.each_field(Self::omit)
    }

    /// Removes a struct or a tuple, and calls `each` with the name or position of each field.
    fn each_field(&mut self, mut each: impl FnMut(&mut Self, &[u8]) -> Result) -> Result {
        let header = self.io.input.peek()?;
        let (Header::Map(mut left) | Header::Array(mut left)) = header else {
            return each(self, CONTENT.as_bytes());
        };
        let (is_tuple, mut count) = (matches!(self.io.input.header()?, Header::Array(_)), 0usize);
        self.notes.changes_arrays |= is_tuple;
        while self.io.input.has_next(&mut left) {
            let name = if is_tuple {
                Some(count.to_string().into_bytes().into())
            } else {
                self.io.name()?
            };
            if name.is_none() {
                self.io.skip()?;
            }
            each(self, &name.unwrap_or_default())?;
            count += 1;
        }
        Ok(())
    }

    fn option(&mut self, at: At<'a, 's>, old: &Node, new: Id) -> Result {
        let (start, inner) =
            (self.io.out.len(), if let Node::Option(it) = old { *it } else { at.old });
        self.item(at.part(inner, new, Part::Some))?;
        let first = Decoder::new(&self.io.out[start..], Dialect::of(PLAIN), 0).header()?;
        if matches!(old, Node::Option(_) | Node::Unknown) && [NULL, SOME].contains(&first) {
            self.notes.found.some_tag = true;
            self.io.replace_header(start..start, SOME);
        }
        Ok(())
    }

    /// Writes only the field or variant that the old type has become.
    fn content(&mut self, at: At<'a, 's>, new: &'a Node) -> Result {
        let (content, start) = (find(members(new), CONTENT), self.io.out.len());
        let inner = if let Node::Tuple(new, _) = new { id_at(new, 0) } else { id_of(content) };
        let is_content =
            |name: &[u8]| content.map_or(name == CONTENT.as_bytes(), |it| it.has(name));
        let new_variant = |name: &[u8]| {
            Err(Reason::new(format_args!("unknown variant `{}`", String::from_utf8_lossy(name))))
        };
        if let Some(name) = self.io.name()? {
            self.io.out.header(NULL);
            return if is_content(&name) { Ok(()) } else { new_variant(&name) };
        }
        self.each_field(|this, name| match new {
            _ if is_content(name) => this.item(at.part(at.old, inner, Part::Content)),
            Node::Enum(_) => new_variant(name),
            _ => this.omit(name),
        })?;
        if self.io.out.len() == start {
            // The type has skipped the field, most likely because it is `None`.
            self.io.out.header(NULL);
        }
        Ok(())
    }

    /// Writes a struct as the tuple that it was.
    fn unname(&mut self, at: At<'a, 's>, old: &[Id], new: &[Member]) -> Result {
        let (start, outer) = (self.io.out.len(), self.entries.len());
        self.each_field(|this, name| {
            let (field, start) = (find(new, name), this.io.out.len());
            let Some(index) = field.and_then(Member::position).filter(|it| *it < old.len()) else {
                return this.omit(name);
            };
            this.item(at.position(old, id_of(field), index))?;
            this.entries.push((index, start..this.io.out.len()));
            Ok(())
        })?;
        let count = self.finish_entries(outer, true);
        self.io.replace_header(start..start, Header::Array(Some(count)));
        (self.notes.found.tuple, self.notes.changes_arrays) = (true, true);
        Ok(())
    }

    /// Removes the entries from `outer` on and counts them, after restoring their order if asked to.
    fn finish_entries(&mut self, outer: usize, sorts: bool) -> usize {
        let entries = &mut self.entries[outer..];
        if sorts && !entries.is_sorted_by_key(|it| it.0) {
            let start = entries[0].1.start;
            let unsorted = self.io.out.split_off(start);
            entries.sort_by_key(|it| it.0);
            for (_, range) in entries {
                self.io.out.extend_from_slice(&unsorted[range.start - start..range.end - start]);
            }
        }
        self.entries.drain(outer..).len()
    }

    fn structure(
        &mut self,
        at: At<'a, 's>,
        len: Option<usize>,
        old: &'a Node,
        new: &'a Node,
        is_guess: bool,
    ) -> Result {
        let is_closed = |node: &Node| matches!(node, Node::Struct(_, Fields::Closed));
        let (old_fields, new_fields) = (members(old), members(new));
        let (mark, outer, mut left) = (self.io.mark(), self.entries.len(), len);
        let (header, mut read, mut required) = (self.io.copy_header()?, 0, 0);
        while self.io.input.has_next(&mut left) {
            let (start, kept) = (self.io.out.len(), self.entries.len() - outer);
            let Some(name) = self.io.name()? else {
                self.copy().and_then(|()| self.copy())?;
                self.entries.push((usize::MAX, start..self.io.out.len()));
                continue;
            };
            let field = position(new_fields, &name, read).map(|it| &new_fields[it]);
            let index = counterpart(old_fields, field, &name, kept).or_else(|| {
                // The aliases in a buffer are unknown. Reading the result back tests this one.
                let is_gone = find(new_fields, old_fields.get(kept)?.name()).is_none();
                (is_gone && field.is_some() && !is_closed(new) && !is_guess).then_some(kept)
            });
            read += 1;
            let is_new = index.is_none()
                && match old {
                    // If one of its further fields must stay, the sample is of another variant.
                    Node::Struct(..) if is_guess && *new == Node::Unknown => self.guess(at, b""),
                    Node::Struct(..) if is_guess => {
                        field.is_some_and(|it| !it.is_required) && self.guess(at, &name)
                    }
                    Node::Struct(..) => is_closed(old) || field.is_some(),
                    _ => false,
                };
            if is_new {
                self.omit(&name)?;
                continue;
            }
            let old_field = index.map(|it| &old_fields[it]);
            let old_name = old_name(old_field, field, &name);
            required += usize::from(old_field.is_some_and(|it| it.is_required));
            self.notes.found.long_key |= old_name.len() > STRING_BYTES_MAX;
            put_name(&mut self.io.out, old_name);
            match at.tag.filter(|it| it.0.as_bytes() == old_name) {
                Some((_, name)) => self.io.skip().map(|()| put_name(&mut self.io.out, name))?,
                None => self.item(at.member(old_field, field, old_name))?,
            }
            self.entries.push((index.unwrap_or(usize::MAX), start..self.io.out.len()));
        }
        let lacks_required = required < old_fields.iter().filter(|it| it.is_required).count();
        if lacks_required && !is_guess {
            let may_skip =
                |old: &Member| !is_closed(new) || new_fields.iter().any(|it| it.shares_name(old));
            self.restore_skipped(old_fields, outer, &may_skip);
        }
        let knows_order = !is_guess && self.entries[outer..].iter().all(|it| it.0 != usize::MAX);
        let count = self.finish_entries(outer, knows_order);
        if is_guess && *new == Node::Unknown && (count == 0 || lacks_required) {
            // The sample is of another variant, or this is not a struct.
            self.io.rewind(mark);
            return self.copy();
        }
        let len = (len.is_some() || is_closed(old)).then_some(count);
        self.io.replace_header(header, Header::Map(len));
        self.io.close(len);
        Ok(())
    }

    /// Adds the required `fields` that the entries from `outer` on lack. A type usually skips a field
    /// because it is empty, and reading the result back tests that.
    fn restore_skipped(
        &mut self,
        fields: &[Member],
        outer: usize,
        may_skip: &dyn Fn(&Member) -> bool,
    ) {
        for (index, field) in fields.iter().enumerate() {
            let is_written = self.entries[outer..].iter().any(|it| it.0 == index);
            if field.is_required
                && !is_written
                && may_skip(field)
                && let Some(empty) = empty_value(self.node(self.plan.old, field.node))
            {
                let start = self.io.out.len();
                put_name(&mut self.io.out, field.name());
                self.io.out.header(empty);
                self.entries.push((index, start..self.io.out.len()));
            }
        }
    }

    fn variant(
        &mut self,
        at: At<'a, 's>,
        old: &[Member],
        new: &[Member],
        is_guess: bool,
    ) -> Result {
        let (mark, has_content) = (self.io.mark(), matches!(self.io.input.peek()?, Header::Map(_)));
        if has_content {
            self.io.input.header()?;
        }
        let Some(name) = self.io.name()? else {
            self.io.rewind(mark);
            return self.copy();
        };
        let new = find(new, &name);
        let old = counterpart(old, new, &name, 0).map(|it| &old[it]);
        let was_unit = has_content
            && old.is_some_and(|it| !it.is_required)
            && (!is_guess || self.guess(at, &name));
        if has_content && !was_unit {
            self.io.out.header(Header::Map(Some(1)));
        }
        let name = old_name(old, new, &name);
        put_name(&mut self.io.out, name);
        match has_content {
            true if was_unit => self.omit_fields(),
            true => self.item(at.member(old, new, name)),
            false => Ok(()),
        }
    }

    /// Continues with the variant that the field `tag` names, in the types that have this tag.
    fn tagged(&mut self, mut at: At<'a, 's>, tag: &'a str, old: &'a Node, new: &'a Node) -> Result {
        let Some(name) = self.io.peek_field(tag)? else { return self.copy() };
        let has_tag = |node: &Node| matches!(node, Node::Tagged(it, _) if it == tag);
        let variant = find(members(new), &name).filter(|_| has_tag(new));
        let mut name = &*name;
        if has_tag(old) {
            let old = counterpart(members(old), variant, name, 0).map(|it| &members(old)[it]);
            at.old = id_of(old);
            if let Some(old) = old.filter(|_| old_name(old, variant, name) != name) {
                (at.tag, name) = (Some((tag, old.name())), old.name().as_bytes());
            }
        }
        if has_tag(new) {
            at.new = id_of(variant);
        }
        self.item(At { sample: at.sample.and_then(|it| it.variant(tag, name)), ..at })
    }

    fn map(&mut self, at: At<'a, 's>, len: Option<usize>, old: &Node, new: &Node) -> Result {
        let [old, new] = [old, new].map(|node| match node {
            Node::Map(key, value) => [*key, *value],
            _ => [Id::UNKNOWN; 2],
        });
        let (key, value) =
            (at.part(old[0], new[0], Part::Keys), at.part(old[1], new[1], Part::Values));
        let mut left = len;
        self.io.copy_header()?;
        while self.io.input.has_next(&mut left) {
            if let Header::Text(len) | Header::Bytes(len) = self.io.input.peek()? {
                self.notes.found.long_key |= len > Some(STRING_BYTES_MAX);
            }
            self.item(key)?;
            self.item(value)?;
        }
        self.io.close(len);
        Ok(())
    }

    fn array(&mut self, at: At<'a, 's>, len: Option<usize>, old: &Node, new: &Node) -> Result {
        let is_tuple = match (old, new) {
            (Node::Tuple(..), Node::Sequence(_)) | (Node::Sequence(_), Node::Tuple(..)) => {
                self.notes.changes_arrays = true;
                matches!(old, Node::Tuple(..))
            }
            (Node::Tuple(..), _) | (_, Node::Tuple(..)) => true,
            _ => self.is_ordered && len > Some(1),
        };
        note_array(&mut self.notes.found, len, is_tuple);
        let element = |node: &Node, index| match node {
            Node::Tuple(elements, _) => id_at(elements, index),
            Node::Sequence(element) => *element,
            _ => Id::UNKNOWN,
        };
        let kept = if let Node::Tuple(old, _) = old { old.len() } else { usize::MAX };
        let (header, mut left, mut count) = (self.io.copy_header()?, len, 0);
        while self.io.input.has_next(&mut left) {
            match old {
                _ if count >= kept => self.omit(count.to_string().as_bytes())?,
                Node::Tuple(old, _) => self.item(at.position(old, element(new, count), count))?,
                _ if is_tuple => self.item(at.position(&[], element(new, count), count))?,
                _ => {
                    self.item(at.part(element(old, count), element(new, count), Part::Elements))?
                }
            }
            count += 1;
        }
        self.io.replace_header(header, Header::Array(len.map(|len| len.min(kept))));
        self.io.close(len);
        Ok(())
    }
}

fn empty_value(node: &Node) -> Option<Header> {
    Some(match node {
        Node::Unit | Node::Option(_) => NULL,
        Node::Bool => Header::Simple(simple::FALSE),
        Node::F32 | Node::F64 => Header::Float(0.0),
        Node::Integer(_) => Header::Positive(0),
        Node::Text => Header::Text(Some(0)),
        Node::Bytes => Header::Bytes(Some(0)),
        Node::Sequence(_) => Header::Array(Some(0)),
        Node::Map(..) => Header::Map(Some(0)),
        _ => return None,
    })
}

fn note_array(found: &mut Found, len: Option<usize>, is_tuple: bool) {
    found.tuple |= is_tuple;
    found.sequence |= !is_tuple && len.is_none_or(|len| len > 1);
}

fn members(node: &Node) -> &[Member] {
    match node {
        Node::Struct(members, _) | Node::Enum(members) | Node::Tagged(_, members) => members,
        _ => &[],
    }
}

fn id_of(member: Option<&Member>) -> Id {
    member.map_or(Id::UNKNOWN, |it| it.node)
}

fn id_at(elements: &[Id], at: usize) -> Id {
    elements.get(at).copied().unwrap_or(Id::UNKNOWN)
}

/// Returns the position among `old` of the member that the new type writes as `name`.
fn counterpart(
    old: &[Member],
    new: Option<&Member>,
    name: &[u8],
    expected: usize,
) -> Option<usize> {
    position(old, name, expected).or_else(|| {
        let new = new.filter(|it| it.names.len() > 1)?;
        old.iter().position(|it| it.shares_name(new))
    })
}

fn old_name<'a>(old: Option<&'a Member>, new: Option<&Member>, name: &'a [u8]) -> &'a [u8] {
    // If a trace has not found the name that is written, its member starts with an alias.
    let is_renamed = |old: &&Member| {
        !old.has(name)
            || new.is_some_and(|it| it.name().as_bytes() == name && it.name() != old.name())
    };
    old.filter(is_renamed).map_or(name, |it| it.name().as_bytes())
}
