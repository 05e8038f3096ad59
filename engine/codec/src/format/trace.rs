//! Finds the [shape](super::shape) of a type, by probing one [`Place`] after another.
//!
//! | fact | source |
//! |---|---|
//! | kinds, lengths and names | the arguments with which the type asks for a value |
//! | required fields and elements, the variants of a tag | its errors |
//! | fields that are buffered or only written, and a variant's own name | its encoding of an example |
//!
//! A part stays unknown if these fail or a limit is reached. The result depends only on the type.

use ciborium_ll::Header;

use super::TAG_ENUM;
use super::limits::{SHAPE_BYTES_MAX, STATE_LEVELS_MIN, TRACE_BUFFERED_DEPTH_MAX, TRACE_TUPLE_MAX};
use super::outline::Item;
use super::place::{Place, Search, has_field, text};
use super::probe::{Container, Name, Question, Refusal, Subject, Value, Wanted};
use super::shape::{Fields, Id, Integer, Member, Node};
use super::stack::with_stack;

/// A string that is not the name of any variant.
const ODD_NAME: &str = "\0?";

pub(super) fn trace(subject: Subject) -> Vec<Node> {
    let mut tracer = Tracer::default();
    with_stack(STATE_LEVELS_MIN, || tracer.describe(&Search::new(subject).root()));
    tracer.nodes
}

#[derive(Default)]
struct Tracer {
    nodes: Vec<Node>,
    bytes: usize,
    types: Vec<(Question, Id)>,
    /// The names in the enclosing buffered types, which have no other sign of recursion.
    enclosing: Vec<Vec<Member>>,
}

impl Tracer {
    fn describe(&mut self, place: &Place<'_>) -> Id {
        let Some(question) = place.ask() else { return Id::UNKNOWN };
        if let Some((_, id)) = self.types.iter().find(|it| it.0 == question) {
            return *id;
        }
        // A node is added before its parts, which may refer to it. An integer is probed each time,
        // since the type around it may restrict it.
        let is_shared =
            question.identity.is_some() && !matches!(question.wanted, Wanted::Integer(_));
        let at = self.types.len();
        self.types.extend(is_shared.then_some((question, Id(self.nodes.len() + 1))));
        let describe = |tracer: &mut Self| tracer.node(place, question.wanted);
        let id = match question.has_two_forms {
            true => self.add(Node::Compact(Id::UNKNOWN), |tracer, _| describe(tracer)),
            false => describe(self),
        };
        if is_shared {
            self.types[at].1 = id;
        }
        id
    }

    /// Adds a node if there is room, and then its parts, which `part` describes by their position.
    fn add(&mut self, mut node: Node, mut part: impl FnMut(&mut Self, usize) -> Id) -> Id {
        let (at, bytes) = (self.nodes.len(), node.bytes_max());
        if self.bytes + bytes >= SHAPE_BYTES_MAX {
            return Id::UNKNOWN;
        }
        self.bytes += bytes;
        self.nodes.push(Node::Unknown);
        let parts = match &mut node {
            Node::Option(id) | Node::Compact(id) | Node::Sequence(id) => vec![id],
            Node::Map(key, value) => vec![key, value],
            Node::Tuple(elements, _) => elements.iter_mut().collect(),
            Node::Struct(members, _) | Node::Enum(members) | Node::Tagged(_, members) => {
                members.iter_mut().map(|it| &mut it.node).collect()
            }
            _ => Vec::new(),
        };
        parts.into_iter().enumerate().for_each(|(at, id)| *id = part(self, at));
        match self.nodes.iter().position(|it| *it == node) {
            Some(equal) if self.nodes.len() == at + 1 => {
                self.nodes.pop();
                self.bytes -= bytes;
                Id(equal + 1)
            }
            _ => {
                self.nodes[at] = node;
                Id(at + 1)
            }
        }
    }

    /// Adds a node with one part.
    fn wrap(&mut self, node: fn(Id) -> Node, part: &Place<'_>) -> Id {
        self.add(node(Id::UNKNOWN), |tracer, _| tracer.describe(part))
    }

    fn node(&mut self, place: &Place<'_>, wanted: Wanted) -> Id {
        let mut leaf = |node| self.add(node, |_, _| Id::UNKNOWN);
        match wanted {
            Wanted::Identifier | Wanted::Nothing | Wanted::Enum(TAG_ENUM, _) => Id::UNKNOWN,
            Wanted::Unit => leaf(Node::Unit),
            Wanted::Bool => leaf(Node::Bool),
            Wanted::F32 => leaf(Node::F32),
            Wanted::F64 => leaf(Node::F64),
            Wanted::Char => leaf(Node::Char),
            Wanted::Text => leaf(Node::Text),
            Wanted::Bytes => leaf(Node::Bytes),
            Wanted::Integer(integer) => leaf(Node::Integer(range(place, integer))),
            Wanted::Option => self.wrap(Node::Option, &place.part(Container::Some, &[], &[])),
            Wanted::Sequence => self.wrap(Node::Sequence, &place.part(Container::Array, &[], &[])),
            Wanted::Any => self.buffered(place),
            _ if place.hides_buffer(wanted) => {
                let known = if wanted == Wanted::Map { Fields::Open } else { Fields::Buffered };
                self.buffered_map(place, &[], known)
            }
            Wanted::Map => self.map(place),
            Wanted::Tuple(len) => self.tuple(place, len),
            Wanted::Struct(_, names) => self.structure(place, names),
            Wanted::Enum(_, names) => self.enumeration(place, names),
        }
    }

    fn map(&mut self, place: &Place<'_>) -> Id {
        let key = place.part(Container::Map, &[], &[]).example();
        let value = place.part(Container::MapValue, &[key.unwrap_or(Value::Null)], &[]);
        let parts = [place.part(Container::Map, &[], value.example().as_slice()), value];
        self.add(Node::Map(Id::UNKNOWN, Id::UNKNOWN), |tracer, at| tracer.describe(&parts[at]))
    }

    fn tuple(&mut self, place: &Place<'_>, len: usize) -> Id {
        if len > TRACE_TUPLE_MAX {
            return Id::UNKNOWN;
        }
        let examples = place.elements(Container::Array, len);
        let is_short = |len: &usize| {
            place.offer(&Container::Array.of(&examples[..*len]), false) == Err(Refusal::Length)
        };
        let required = (0..len.min(examples.len() + 1)).rfind(is_short).map_or(0, |len| len + 1);
        self.add(Node::Tuple(vec![Id::UNKNOWN; len], required), |tracer, at| {
            let Some(before) = examples.get(..at) else { return Id::UNKNOWN };
            let after = examples.get(at + 1..).unwrap_or_default();
            tracer.describe(&place.part(Container::Array, before, after))
        })
    }

    fn structure(&mut self, place: &Place<'_>, names: &[Name]) -> Id {
        let mut entries = Vec::new();
        let verdict = place.add_required(&mut entries, false);
        let mut fields = members(names, |name| place.field(name, &[], false).member());
        for field in &mut fields {
            let is_required = |name: &&String| {
                has_field(&entries, name)
                    || matches!(verdict, Err(Refusal::Missing(it)) if it == *name)
            };
            let required = field.names.iter().find(is_required).cloned();
            field.is_required = required.is_some();
            if field.names.len() > 1 {
                let own = required.or_else(|| own_field_name(place, field.name()));
                put_first(field, own);
            }
        }
        let written = place.written(Container::Struct.of(&entries), keys);
        let known = if written.is_some() { Fields::Closed } else { Fields::Open };
        let mut next = 0;
        for name in written.into_iter().flatten() {
            next = 1 + fields.iter().position(|it| it.has(&name)).unwrap_or_else(|| {
                fields.insert(next, Member::new(name, false));
                next
            });
        }
        self.add(Node::Struct(fields.clone(), known), |tracer, at| {
            tracer.describe(&place.field(fields[at].name(), &entries, false))
        })
    }

    fn enumeration(&mut self, place: &Place<'_>, names: &[Name]) -> Id {
        let odd = place.variant(ODD_NAME);
        if odd.ask().is_some() && odd.member().is_none() {
            // Unlike `#[serde(other)]`, a hand-written type may keep a name that it does not list.
            return Id::UNKNOWN;
        }
        let mut variants = members(names, |name| place.variant(name).member());
        for variant in &mut variants {
            variant.is_required = place.variant(variant.name()).wanted() != Some(Wanted::Nothing);
            if variant.names.len() > 1 {
                let example = place.variant_example(variant.name());
                put_first(variant, example.and_then(|it| place.written(it, variant_name)));
            }
        }
        self.add(Node::Enum(variants.clone()), |tracer, at| {
            tracer.describe(&place.variant(variants[at].name()))
        })
    }

    /// Describes a type that asks for any value, if it turns out to be a struct, an enum, or a sequence
    /// or a map of those. An untagged enum gives no reasons for its errors.
    fn buffered(&mut self, place: &Place<'_>) -> Id {
        let offer = |value| place.offer(&value, true);
        if place.buffered >= TRACE_BUFFERED_DEPTH_MAX || offer(Value::Bool) != Err(Refusal::Type) {
            return Id::UNKNOWN;
        }
        let mut or_none = |describe: &dyn Fn(&mut Self) -> Id| match offer(Value::Null) {
            Ok(()) => self.add(Node::Option(Id::UNKNOWN), |tracer, _| describe(tracer)),
            Err(_) => describe(self),
        };
        if let Some(names) = buffered_variants(place) {
            or_none(&|tracer| tracer.buffered_enum(place, names))
        } else if let Some(element) = buffered_element(place) {
            or_none(&|tracer| tracer.wrap(Node::Sequence, &element))
        } else if let Some(value) = buffered_value(place) {
            or_none(&|tracer| {
                tracer.add(Node::Map(Id::UNKNOWN, Id::UNKNOWN), |tracer, at| match at {
                    0 => Id::UNKNOWN,
                    _ => tracer.describe(&value),
                })
            })
        } else {
            self.buffered_map(place, &[], Fields::Buffered)
        }
    }

    fn buffered_enum(&mut self, place: &Place<'_>, names: &[Name]) -> Id {
        let content = |name: &str| place.buffered_part(Container::Variant, &[text(name)]);
        let is_unit = |name: &str| place.passes(place.offer(&text(name), true));
        let own_name = |name: &str| {
            let example = match is_unit(name) {
                true => text(name),
                false => Container::Variant.of(&[text(name), content(name).example()?]),
            };
            place.written(example, variant_name)
        };
        let mut variants = members(names, own_name);
        for variant in &mut variants {
            variant.is_required = !is_unit(variant.name());
            if variant.names.len() > 1 {
                put_first(variant, own_name(variant.name()));
            }
        }
        self.add_buffered(&variants, Node::Enum(variants.clone()), |tracer, name| {
            if is_unit(name) { Id::UNKNOWN } else { tracer.describe(&content(name)) }
        })
    }

    /// Describes a buffered map that has these `tags` and their values.
    fn buffered_map(&mut self, place: &Place<'_>, tags: &[Value], known: Fields) -> Id {
        let mut entries = tags.to_vec();
        let verdict = place.add_required(&mut entries, true);
        for at in (tags.len()..entries.len()).step_by(2) {
            let Value::Text(name) = &entries[at] else { continue };
            let field = place.field(name, &entries[..at], true);
            let takes = |value| field.passes(field.offer(&value, true));
            // Unlike other enums, an internal tag also takes the index of a variant.
            let is_internal = takes(Value::Integer(0)) && !takes(Value::Bool);
            let may_be_adjacent = at == 0 && entries.len() <= 4 && known == Fields::Buffered;
            match field.offer(&text(ODD_NAME), true) {
                Err(Refusal::Variant(names)) if is_internal || may_be_adjacent => {
                    return self.tagged(place, tags, name, names);
                }
                // `#[serde(other)]` hides the variants.
                verdict
                    if field.passes(verdict)
                        && (is_internal
                            || matches!(place.wanted(), Some(Wanted::Struct(..))) && at == 0) =>
                {
                    return Id::UNKNOWN;
                }
                _ => {}
            }
        }
        let written =
            verdict.ok().and_then(|()| place.written(Container::Struct.of(&entries), keys));
        let field = |name: &String| Member::new(name, has_field(&entries, name));
        let fields: Vec<_> = written.iter().flatten().map(field).collect();
        self.add_buffered(&fields, Node::Struct(fields.clone(), known), |tracer, name| {
            match has_field(tags, name) {
                true => Id::UNKNOWN,
                false => tracer.describe(&place.field(name, &entries, true)),
            }
        })
    }

    fn tagged(&mut self, place: &Place<'_>, tags: &[Value], tag: &str, names: &[Name]) -> Id {
        let with = |name: &str| [tags, &[text(tag), text(name)]].concat();
        let own_name = |name: &str| {
            let mut entries = with(name);
            place.add_required(&mut entries, true).ok()?;
            place.written(Container::Struct.of(&entries), |it| string(it.field(tag)?))
        };
        let mut variants = members(names, own_name);
        for variant in variants.iter_mut().filter(|it| it.names.len() > 1) {
            put_first(variant, own_name(variant.name()));
        }
        self.add_buffered(&variants, Node::Tagged(tag.into(), variants.clone()), |tracer, name| {
            tracer.buffered_map(place, &with(name), Fields::Buffered)
        })
    }

    /// Like [`Self::add`], unless the node says nothing or seems to be recursive.
    fn add_buffered(
        &mut self,
        members: &[Member],
        node: Node,
        mut part: impl FnMut(&mut Self, &str) -> Id,
    ) -> Id {
        if members.is_empty() || self.enclosing.iter().any(|it| it == members) {
            return Id::UNKNOWN;
        }
        self.enclosing.push(members.into());
        let id = self.add(node, |tracer, at| part(tracer, members[at].name()));
        self.enclosing.pop();
        id
    }
}

/// Returns the variants of the buffered type in `place`, if it is an ordinary enum.
fn buffered_variants(place: &Place<'_>) -> Option<&'static [Name]> {
    match place.offer(&Container::Variant.of(&[text(ODD_NAME), Value::Null]), true) {
        Err(Refusal::Variant(names)) => Some(names),
        _ => None,
    }
}

/// Returns the place of the elements, if the buffered type in `place` is a sequence of named parts.
fn buffered_element<'a>(place: &'a Place<'_>) -> Option<Place<'a>> {
    let others = [Container::Struct.of(&[]), Value::Integer(1), text("")];
    let is_sequence = others.iter().all(|it| place.offer(it, true) == Err(Refusal::Type))
        && place.offer(&Container::Array.of(&[]), true).is_ok();
    Some(place.buffered_part(Container::Array, &[])).filter(|it| is_sequence && has_names(it))
}

/// Like [`buffered_element`], for the values of a map.
fn buffered_value<'a>(place: &'a Place<'_>) -> Option<Place<'a>> {
    // A struct with a flattened map would write its other fields.
    place.written(Container::Map.of(&[]), keys).filter(Vec::is_empty)?;
    let values =
        [text("a"), Value::Integer(1)].map(|it| place.buffered_part(Container::Map, &[it]));
    values.into_iter().find(has_names)
}

/// Returns whether the buffered type in `place` is an enum, or a struct with a required field.
fn has_names(place: &Place<'_>) -> bool {
    matches!(place.offer(&Container::Struct.of(&[]), true), Err(Refusal::Missing(_)))
        || buffered_variants(place).is_some()
}

/// Corrects the range that a type has asked for by the numbers that it takes.
fn range(place: &Place<'_>, mut integer: Integer) -> Integer {
    let offer = |number| place.offer(&Value::Integer(number), false);
    // A hand-written visitor may have no method for the unsigned numbers of a probe.
    integer.has_zero = offer(0) != Err(Refusal::Other);
    if integer.bytes < 8 && offer(integer.max() as u64 + 1) != Err(Refusal::Other) {
        integer.bytes = 8;
    }
    integer
}

/// Groups consecutive names that have the same key.
fn members<K: PartialEq>(names: &[Name], key: impl Fn(&str) -> Option<K>) -> Vec<Member> {
    let keys: Vec<_> = names.iter().map(|name| (*name, key(name))).collect();
    let member = |group: &[(Name, _)]| Member {
        names: group.iter().map(|it| it.0.into()).collect(),
        is_required: false,
        node: Id::UNKNOWN,
    };
    keys.chunk_by(|a, b| a.1.is_some() && a.1 == b.1).map(member).collect()
}

/// Moves the member's own name to the front, and positions to the back.
fn put_first(member: &mut Member, own: Option<String>) {
    member.names.sort_by_key(|it| (Some(it) != own.as_ref(), it.parse::<usize>().is_ok()));
}

fn own_field_name(place: &Place<'_>, alias: &str) -> Option<String> {
    let value = place.field(alias, &[], false).example()?;
    match place.offer(&Container::Struct.of(&[text(alias), value, text(alias)]), false) {
        Err(Refusal::Duplicate(name)) => Some(name.into()),
        _ => None,
    }
}

fn string(item: Item<'_>) -> Option<String> {
    String::from_utf8(item.text()?.into()).ok()
}

fn variant_name(item: Item<'_>) -> Option<String> {
    string(item.children().next().unwrap_or(item))
}

fn keys(item: Item<'_>) -> Option<Vec<String>> {
    matches!(item.header, Header::Map(_))
        .then(|| item.entries().map(|it| string(it[0])).collect())?
}
