//! Checks a value against a [`Shape`], and rewrites the parts that an earlier form of the type wrote.
//!
//! This runs only after decoding has failed, so it neither slows nor changes what decodes as it is.
//!
//! | value | type | read as |
//! |---|---|---|
//! | null, or a variant without content | struct or tuple | no fields |
//! | any | tuple whose later fields have defaults | the first field |
//! | any | struct or enum with the alias `"0"` | that field or variant |
//! | array | struct with the aliases `"0"`, `"1"` and so on | those fields |

use std::fmt::Display;
use std::mem::replace;

use ciborium_ll::{Header, simple, tag};
use serde::de::IgnoredAny;

use super::decode::{Decoder, Dialect, OUT_OF_RANGE, mismatch};
use super::encode::Sink;
use super::limits::{Level, REWOUND_PER_BYTE_MAX, STATE_DEPTH_MAX};
use super::rewrite::{Mark, NULL, Result, Rewriter, SOME};
use super::shape::{
    CONTENT, Fields, Id, Integer, Member, Node, Shape, find, position, put_name, was_tuple,
};
use super::stack::descend;
use super::{Reason, split_version};

/// Checks that a type of this shape can read `bytes`, as far as the shape is known.
pub fn fits(bytes: &[u8], shape: &Shape) -> std::result::Result<(), String> {
    let (dialect, value) = split_version(bytes)?;
    let mut grower = Grower::new(value, dialect, STATE_DEPTH_MAX, shape, Surplus::Refused);
    match grower.item(Id::ROOT) {
        Err(reason) if !grower.has_given_up() => Err(reason.into()),
        _ => Ok(()),
    }
}

/// Returns a value in the form of `shape`, if that differs. Fails only if the error explains more
/// than that of the decoder.
pub(super) fn grow(
    value: &[u8],
    dialect: Dialect,
    depth_max: usize,
    shape: &Shape,
    surplus: Surplus,
) -> Result<Option<Vec<u8>>> {
    let mut grower = Grower::new(value, dialect, depth_max, shape, surplus);
    let result = grower.item(Id::ROOT);
    let is_malformed = || Decoder::new(value, dialect, depth_max).read::<IgnoredAny>().is_err();
    if !grower.has_other_form || grower.has_given_up() || result.is_err() && is_malformed() {
        return Ok(None);
    }
    result.map_err(|reason| match grower.advice {
        Some(advice) => Reason::new(format_args!("{reason}; {advice}")),
        None => reason,
    })?;
    Ok((grower.io.input.offset() == value.len()).then_some(grower.io.out))
}

pub(super) const ADD_DEFAULT: &str = "if it is new, add `#[serde(default)]`";
const ADD_DEFAULTS: &str = "if the type has new fields, add `#[serde(default)]` to them";
const ADD_ALIAS: &str = "if the value has become a field, add `#[serde(alias = \"0\")]` to that";

/// The fate of fields that the type does not have.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Surplus {
    Refused,
    Ignored,
}

struct Grower<'a> {
    io: Rewriter<'a>,
    shape: &'a Shape,
    surplus: Surplus,
    /// The positions of the fields that the enclosing structs have had so far.
    present: Vec<usize>,
    rewound_bytes: usize,
    /// Whether a part seems to be from another form of its type.
    has_other_form: bool,
    /// Whether the current error names its field or variant.
    is_located: bool,
    /// The change to the type that may resolve the current error.
    advice: Option<&'static str>,
}

impl<'a> Grower<'a> {
    fn new(
        value: &'a [u8],
        dialect: Dialect,
        depth_max: usize,
        shape: &'a Shape,
        surplus: Surplus,
    ) -> Self {
        let io = Rewriter::new(value, dialect, depth_max);
        let (present, rewound_bytes, has_other_form, is_located, advice) = Default::default();
        Self { io, shape, surplus, present, rewound_bytes, has_other_form, is_located, advice }
    }

    fn has_given_up(&self) -> bool {
        self.io.input.depth.was_exceeded
            || self.rewound_bytes > REWOUND_PER_BYTE_MAX * self.io.input.input.len()
    }

    fn node(&self, id: Id) -> &'a Node {
        self.shape.node(id, self.io.input.dialect.is_text)
    }

    fn item(&mut self, id: Id) -> Result {
        self.io.input.depth.enter(Level::Wrapper)?;
        let is_deep = self.io.input.depth.is_deep();
        let result = if is_deep { descend(|| self.any_form(id)) } else { self.any_form(id) };
        self.io.input.depth.leave(Level::Wrapper);
        result
    }

    fn member(&mut self, member: &Member) -> Result {
        self.item(member.node).map_err(|reason| match replace(&mut self.is_located, true) {
            true => reason,
            false => Reason::new(format_args!("in `{}`: {reason}", member.name())),
        })
    }

    fn any_form(&mut self, id: Id) -> Result {
        let (node, header, mark) = (self.node(id), self.io.input.peek()?, self.io.mark());
        let Err(reason) = self.current_form(node, header) else { return Ok(()) };
        if self.has_given_up() {
            return Err(reason);
        }
        let details = (replace(&mut self.is_located, false), self.advice.take());
        let is_same_kind = matches!(
            (node, header),
            (Node::Struct(..) | Node::Enum(_), Header::Map(_))
                | (Node::Enum(_), Header::Text(_))
                | (Node::Tuple(..), Header::Array(_))
        );
        match self.earlier_form(node, header, mark) {
            Some(result) if result.is_ok() || !is_same_kind => {
                self.has_other_form = true;
                result
            }
            _ => {
                (self.is_located, self.advice) = details;
                Err(reason)
            }
        }
    }

    fn current_form(&mut self, node: &'a Node, header: Header) -> Result {
        let is_null = matches!(header, Header::Simple(simple::NULL | simple::UNDEFINED));
        let is_some = header == SOME && self.io.input.dialect.has_some_tags;
        let is_big = matches!(header, Header::Tag(tag::BIGPOS | tag::BIGNEG));
        match (node, header) {
            (Node::Unit | Node::Option(_), _) if is_null => self.io.copy(),
            (Node::Option(inner), _) => {
                if is_some {
                    self.io.copy_header()?;
                }
                self.item(*inner)
            }
            // The decoder skips the tags of other encoders.
            (_, Header::Tag(_)) if !is_some && !is_big => self.io.copy(),
            (Node::Integer(integer), _) => self.integer(*integer),
            (Node::F32, Header::Float(number))
                if f64::from(number as f32) != number
                    && !number.is_nan()
                    && self.surplus == Surplus::Refused =>
            {
                Err(Reason::new(format_args!("the type would round the number {number}")))
            }
            (Node::Char, Header::Text(_)) => {
                let text = self.io.name()?.unwrap_or_default();
                put_name(&mut self.io.out, &text);
                let parsed = String::from_utf8_lossy(&text).parse::<char>();
                parsed.map(drop).map_err(|_| mismatch(header, "char"))
            }
            (Node::Sequence(element), Header::Array(len)) => self.collection(len, &[*element]),
            (Node::Map(key, value), Header::Map(len)) => self.collection(len, &[*key, *value]),
            (Node::Tuple(elements, required), Header::Array(len)) => {
                self.tuple(len, elements, *required)
            }
            (Node::Tuple(elements, _), Header::Bytes(_))
                if elements.first().is_none_or(|it| self.takes_byte(*it)) =>
            {
                self.io.copy()
            }
            (Node::Struct(fields, known), Header::Map(len)) => self.structure(len, fields, *known),
            (Node::Enum(variants), Header::Text(_) | Header::Map(Some(1))) => {
                self.variant(header, variants)
            }
            (Node::Tagged(tag, variants), _) => match self.io.peek_field(tag)? {
                Some(name) => {
                    self.member(find(variants, &name).ok_or_else(|| unknown("variant", &name))?)
                }
                None => self.io.copy(),
            },
            (Node::Unit, Header::Map(_)) if self.surplus == Surplus::Ignored => {
                self.io.out.header(NULL);
                self.ignore()
            }
            (Node::Unknown | Node::Compact(_) | Node::Struct(_, Fields::Buffered), _)
            | (Node::Bool, Header::Simple(simple::FALSE | simple::TRUE))
            | (Node::F32 | Node::F64, Header::Float(_))
            | (Node::Text, Header::Text(_))
            | (Node::Bytes | Node::Sequence(_), Header::Bytes(_))
            | (Node::Bytes, Header::Array(_)) => self.io.copy(),
            (Node::Unit, _) => Err(mismatch(header, "unit")),
            (Node::Bool, _) => Err(mismatch(header, "bool")),
            (Node::F32 | Node::F64, _) => Err(mismatch(header, "float")),
            (Node::Char | Node::Text, _) => Err(mismatch(header, "string")),
            (Node::Bytes, _) => Err(mismatch(header, "bytes")),
            (Node::Sequence(_) | Node::Tuple(..), _) => Err(mismatch(header, "array")),
            (Node::Map(..) | Node::Struct(..), _) => Err(mismatch(header, "map")),
            (Node::Enum(_), _) => Err(mismatch(header, "enum")),
        }
    }

    /// Reads the item at `mark` again. Returns `None` if the type has no earlier form.
    fn earlier_form(&mut self, node: &'a Node, header: Header, mark: Mark) -> Option<Result> {
        Some(match node {
            Node::Tuple(elements, 0 | 1) if elements.len() > 1 => {
                self.rewind(mark);
                let takes_null = matches!(self.node(elements[0]), Node::Option(_) | Node::Unit);
                let is_empty = header == NULL && !takes_null && matches!(node, Node::Tuple(_, 0));
                self.io.out.header(Header::Array(Some((!is_empty).into())));
                if is_empty { self.io.skip() } else { self.item(elements[0]) }
            }
            Node::Tuple(..) => self.advise(mismatch(header, "array"), ADD_DEFAULTS),
            Node::Struct(fields, _) if header == NULL || find(fields, CONTENT).is_some() => {
                self.rewind(mark);
                self.unnamed_fields(header, fields)
            }
            Node::Struct(..) => self.advise(mismatch(header, "map"), ADD_ALIAS),
            Node::Enum(variants) => {
                // A string could not be told from the name of a variant.
                let is_text = |it: &Member| matches!(self.node(it.node), Node::Text | Node::Char);
                let variant = find(variants, CONTENT)
                    .filter(|it| !is_text(it) && (it.is_required || header == NULL))?;
                self.rewind(mark);
                self.put_variant(variant);
                if variant.is_required { self.member(variant) } else { self.io.skip() }
            }
            _ => return None,
        })
    }

    fn rewind(&mut self, mark: Mark) {
        self.rewound_bytes += 1 + self.io.input.offset() - mark.input;
        self.io.rewind(mark);
    }

    fn advise(&mut self, reason: impl Display, advice: &'static str) -> Result {
        self.advice = Some(advice);
        Err(Reason::new(reason))
    }

    fn ignore(&mut self) -> Result {
        self.has_other_form = true;
        self.io.skip()
    }

    fn takes_byte(&self, id: Id) -> bool {
        matches!(self.node(id), Node::Integer(_) | Node::F32 | Node::F64 | Node::Unknown)
    }

    fn integer(&mut self, integer: Integer) -> Result {
        let input = &mut self.io.input;
        let (start, header) = (input.offset(), input.header()?);
        let is_in_range = if matches!(header, Header::Negative(_) | Header::Tag(tag::BIGNEG)) {
            integer.is_signed && !input.integer::<i128>(header)? as u128 <= integer.max()
        } else {
            (u128::from(!integer.has_zero)..=integer.max()).contains(&input.integer(header)?)
        };
        self.io.out.extend_from_slice(&input.input[start..input.offset()]);
        if is_in_range { Ok(()) } else { Err(Reason::new(OUT_OF_RANGE)) }
    }

    fn collection(&mut self, len: Option<usize>, parts: &[Id]) -> Result {
        let mut left = len;
        self.io.copy_header()?;
        while self.io.input.has_next(&mut left) {
            parts.iter().try_for_each(|part| self.item(*part))?;
        }
        self.io.close(len);
        Ok(())
    }

    fn tuple(&mut self, mut left: Option<usize>, elements: &[Id], required: usize) -> Result {
        // The start of a longer hash or address would be a wrong one.
        let is_array = || elements.len() > 3 && elements.iter().all(|it| *it == elements[0]);
        let (header, mut count) = (self.io.copy_header()?, 0);
        while self.io.input.has_next(&mut left) {
            match elements.get(count) {
                Some(element) => self.item(*element)?,
                None if self.surplus == Surplus::Ignored && !is_array() => self.ignore()?,
                None => return Err(unknown("field", count.to_string().as_bytes())),
            }
            count += 1;
        }
        if count < required {
            self.has_other_form = true;
            return self.missing(count);
        }
        self.io.replace_header(header, Header::Array(Some(count.min(elements.len()))));
        Ok(())
    }

    fn structure(&mut self, len: Option<usize>, fields: &[Member], known: Fields) -> Result {
        let outer = self.present.len();
        let result = self.named_fields(len, fields, known, outer);
        self.present.truncate(outer);
        result
    }

    fn named_fields(
        &mut self,
        len: Option<usize>,
        fields: &[Member],
        known: Fields,
        outer: usize,
    ) -> Result {
        let (mut left, mut next, mut has_others) = (len, 0, false);
        self.io.copy_header()?;
        while self.io.input.has_next(&mut left) {
            match self.io.name()?.inspect(|name| put_name(&mut self.io.out, name)) {
                Some(name) => {
                    if let Some(at) = position(fields, &name, next) {
                        self.present.push(at);
                        self.member(&fields[at])?;
                        next = at + 1;
                        continue;
                    } else if known == Fields::Closed && self.surplus == Surplus::Refused {
                        return Err(unknown("field", &name));
                    }
                }
                None => self.io.copy()?,
            }
            has_others = true;
            self.io.copy()?;
        }
        self.io.close(len);
        // Another name may be an alias that is not known, or belong to the earlier form.
        let is_needed = |it: &Member| if has_others { it.has(CONTENT) } else { it.is_required };
        let present = &self.present[outer..];
        let is_present = |at| present.get(at) == Some(&at) || present.contains(&at);
        match (0..fields.len()).find(|at| !is_present(*at) && is_needed(&fields[*at])) {
            Some(at) => self.missing(fields[at].name()),
            None => Ok(()),
        }
    }

    /// Reads a struct from a unit, a tuple or a single value.
    fn unnamed_fields(&mut self, header: Header, fields: &[Member]) -> Result {
        let count = match header {
            Header::Array(Some(len)) if was_tuple(fields) => self.io.input.header().map(|_| len)?,
            _ if find(fields, CONTENT).is_some() => 1,
            _ => self.io.skip().map(|()| 0)?,
        };
        self.io.out.header(Header::Map(Some(count)));
        for alias in (0..count).map(|at| at.to_string()) {
            let field = find(fields, &alias).ok_or_else(|| unknown("field", alias.as_bytes()))?;
            put_name(&mut self.io.out, field.name());
            self.member(field)?;
        }
        let is_missing =
            |it: &&Member| it.is_required && it.position().is_none_or(|at| at >= count);
        fields.iter().find(is_missing).map_or(Ok(()), |it| self.missing(it.name()))
    }

    fn missing(&mut self, field: impl Display) -> Result {
        self.advise(format_args!("missing field `{field}`"), ADD_DEFAULT)
    }

    fn variant(&mut self, header: Header, variants: &[Member]) -> Result {
        let (mark, has_content) = (self.io.mark(), matches!(header, Header::Map(_)));
        if has_content {
            self.io.input.header()?;
        }
        let name = self.io.name()?;
        let Some(variant) = name.as_ref().and_then(|name| find(variants, name)) else {
            self.io.rewind(mark);
            let is_refused = self.surplus == Surplus::Refused || find(variants, CONTENT).is_some();
            return match name {
                Some(name) if is_refused => Err(unknown("variant", &name)),
                _ => self.io.copy(),
            };
        };
        self.put_variant(variant);
        match (variant.is_required, has_content) {
            (false, false) => Ok(()),
            (false, true) if self.surplus == Surplus::Ignored => self.ignore(),
            (false, true) => Err(Reason::new(format_args!(
                "variant `{}` has more data than the type takes",
                variant.name()
            ))),
            (true, false) => {
                self.has_other_form = true;
                let Decoder { dialect, depth, .. } = &self.io.input;
                let null = Decoder::new(b"\xf6", *dialect, depth.max);
                let (input, rewound) =
                    (replace(&mut self.io.input, null), replace(&mut self.rewound_bytes, 0));
                let result = self.member(variant);
                (self.io.input, self.rewound_bytes) = (input, rewound);
                result
            }
            (true, true) => match (self.node(variant.node), self.io.input.peek()?) {
                // The decoder reads the fields of such a variant in their order.
                (Node::Struct(fields, _), Header::Array(_)) if find(fields, CONTENT).is_none() => {
                    self.io.copy()
                }
                _ => self.member(variant),
            },
        }
    }

    fn put_variant(&mut self, variant: &Member) {
        if variant.is_required {
            self.io.out.header(Header::Map(Some(1)));
        }
        put_name(&mut self.io.out, variant.name());
    }
}

fn unknown(what: &str, name: &[u8]) -> Reason {
    Reason::new(format_args!("unknown {what} `{}`", String::from_utf8_lossy(name)))
}
