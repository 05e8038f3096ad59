//! Detects the parts of an input that a type dropped while decoding it.
//!
//! Serde buffers flattened structs and most kinds of tagged enums, and drops their unknown fields
//! without telling the decoder. If that may have happened, the value is encoded again and compared
//! with the input. A field that is missing now is only a suspect, because it may be an alias or
//! have `skip_serializing_if`. A probe decides: the input is decoded with something else in that
//! field. If the result stays the same, the type does not read the field.
//!
//! Suspects with the same name and the same neighbours share a probe. Those beyond [`PROBES_MAX`]
//! are accepted, since so many arise when a type converts the keys or strings of a collection.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::ops::Range;

use ciborium_ll::Header;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::decode::Decoder;
use super::encode::{Sink, encode};
use super::hash::Hasher;
use super::limits::{Level, PROBES_MAX, RENAMES_MAX, STATE_DEPTH_MAX, descend};
use super::{Form, Reason, catch_panic, digest};

/// A string that only a catch-all variant accepts as its name.
const ODD_NAME: &[u8] = b"\x64\x00?x\x7f";
/// A float, which is not the name of any variant.
const ODD_NUMBER: &[u8] = b"\xfa\x12\x34\x56\x78";

/// Checks that `value` holds everything that `decoder` read for it.
#[inline]
pub(super) fn check<T: Serialize + DeserializeOwned>(
    value: &T,
    decoder: &Decoder<'_>,
) -> Result<(), Reason> {
    if let Some(number) = decoder.seen.rounded {
        return Err(rounded(number));
    }
    if decoder.seen.possible_loss { check_by_encoding(value, decoder) } else { Ok(()) }
}

#[inline(never)]
fn check_by_encoding<T: Serialize + DeserializeOwned>(
    value: &T,
    decoder: &Decoder<'_>,
) -> Result<(), Reason> {
    let mut output = Vec::with_capacity(decoder.input.len());
    let form = if decoder.dialect.is_text { Form::Text } else { Form::Compact };
    let is_encoded = encode(value, &mut output, form, STATE_DEPTH_MAX).is_ok();
    if is_encoded && output == decoder.input {
        return Ok(());
    }
    let expected = digest(value);
    compare(decoder, is_encoded.then_some(&output), &|item, replacement| {
        let (before, after) = (&decoder.input[..item.span.start], &decoder.input[item.span.end..]);
        let changed = [before, replacement, after].concat();
        catch_panic(|| Decoder::new(&changed, decoder.dialect, decoder.depth.max).read::<T>())
            .is_ok_and(|value| digest(&value) == expected)
    })
}

/// Compares the input with `output`. `is_same_with` probes an item with a replacement.
fn compare(
    decoder: &Decoder<'_>,
    output: Option<&[u8]>,
    is_same_with: &dyn Fn(&Item<'_>, &[u8]) -> bool,
) -> Result<(), Reason> {
    // Tags are items too, so allow more levels than the value may have.
    let parse = |bytes| Item::parse(&mut Decoder::new(bytes, decoder.dialect, 2 * STATE_DEPTH_MAX));
    let (input, output) = (parse(decoder.input)?, output.and_then(|bytes| parse(bytes).ok()));
    let mut suspects = Suspects { skipped: &decoder.seen.skipped, ..Suspects::default() };
    suspects.collect(&input, output.as_ref())?;
    let is_unread = |item| is_same_with(item, ODD_NAME) && is_same_with(item, ODD_NUMBER);
    for (map, [key, value]) in suspects.fields.values().take(PROBES_MAX) {
        // If the whole map is unread, it is within a field that is judged by itself.
        if is_unread(value) && !is_unread(map) {
            return Err(key.unknown("field"));
        }
    }
    for name in suspects.names.values().take(PROBES_MAX) {
        // A field that takes a number as well is one that the type writes but never reads.
        if is_same_with(name, ODD_NAME) && !is_same_with(name, ODD_NUMBER) {
            return Err(name.unknown("variant"));
        }
    }
    Ok(())
}

fn rounded(number: impl Display) -> Reason {
    Reason::new(format_args!("the type would round the number {number}"))
}

/// A CBOR item with its position and content.
struct Item<'a> {
    header: Header,
    span: Range<usize>,
    /// A hash that ignores the order of elements.
    hash: u64,
    string: Cow<'a, [u8]>,
    /// In a map, keys and values alternate.
    children: Vec<Self>,
}

impl<'a> Item<'a> {
    fn parse(decoder: &mut Decoder<'a>) -> Result<Self, Reason> {
        let (start, header) = (decoder.offset(), decoder.header()?);
        let (mut left, width, string) = match header {
            Header::Array(len) => (len, 1, Cow::default()),
            Header::Map(len) => (len, 2, Cow::default()),
            Header::Tag(_) => (Some(1), 1, Cow::default()),
            Header::Text(_) | Header::Bytes(_) => (Some(0), 0, decoder.string(header)?),
            _ => (Some(0), 0, Cow::default()),
        };
        let (mut hasher, mut sum, mut children) = (Hasher::default(), 0u64, Vec::new());
        decoder.depth.enter(Level::Wrapper)?;
        while decoder.has_next(&mut left) {
            for _ in 0..width {
                let child = descend(|| Self::parse(decoder))?;
                hasher.mix(child.hash);
                children.push(child);
            }
            sum = sum.wrapping_add(hasher.take_hash());
        }
        decoder.depth.leave(Level::Wrapper);
        hasher.header(header);
        hasher.bytes(&string);
        hasher.mix(sum);
        Ok(Self { header, span: start..decoder.offset(), hash: hasher.finish(), string, children })
    }

    fn entries(&self) -> &[[Self; 2]] {
        if matches!(self.header, Header::Map(_)) { self.children.as_chunks().0 } else { &[] }
    }

    /// Returns a hash of the keys.
    fn shape(&self) -> u64 {
        self.entries().iter().fold(0, |sum, [key, _]| sum.wrapping_add(key.hash))
    }

    fn unknown(&self, what: &str) -> Reason {
        Reason::new(match self.header {
            Header::Text(_) => {
                format!("unknown {what} `{}`", String::from_utf8_lossy(&self.string))
            }
            _ => format!("unknown {what} at byte {}", self.span.start),
        })
    }
}

/// A map and one of its entries.
type Field<'a> = (&'a Item<'a>, &'a [Item<'a>; 2]);

/// The parts of an input that have no counterpart in the output.
#[derive(Default)]
struct Suspects<'a> {
    skipped: &'a [usize],
    /// How many suspects enclose the current item.
    enclosing: usize,
    /// Map entries: outer ones first, and then those of small maps, which tend to be structs.
    fields: BTreeMap<(usize, usize, [u64; 3]), Field<'a>>,
    /// Strings that turned into other strings, as the name of an unknown variant can.
    names: BTreeMap<[u64; 2], &'a Item<'a>>,
}

impl<'a> Suspects<'a> {
    /// Adds the suspects within `input`. Fails on a loss that needs no probe.
    fn collect(&mut self, input: &'a Item<'a>, output: Option<&Item<'_>>) -> Result<(), Reason> {
        descend(|| match (input.header, output) {
            (_, Some(output)) if output.hash == input.hash => Ok(()),
            // The type writes this field itself, but has `skip_deserializing` on it.
            (_, Some(_)) if self.was_skipped(input) => Ok(()),
            (Header::Map(_), _) => self.collect_entries(input, output),
            (Header::Tag(_), Some(Item { header: Header::Tag(_), .. })) | (Header::Array(_), _) => {
                self.collect_elements(&input.children, output.map_or(&[], |it| &it.children))
            }
            (Header::Tag(_), _) => self.collect(&input.children[0], output),
            (Header::Text(_), Some(Item { header: Header::Text(_), hash, .. })) => {
                self.names.insert([input.hash, *hash], input);
                Ok(())
            }
            (number, Some(Item { header: Header::Float(kept), .. })) => check_number(number, *kept),
            _ => Ok(()),
        })
    }

    fn collect_entries(
        &mut self,
        input: &'a Item<'a>,
        output: Option<&Item<'_>>,
    ) -> Result<(), Reason> {
        let entries = output.map_or(&[][..], Item::entries);
        let kept: BTreeMap<_, _> = entries.iter().map(|[key, value]| (key.hash, value)).collect();
        let keys: BTreeSet<_> = input.entries().iter().map(|[key, _]| key.hash).collect();
        let added = kept.iter().filter(|(key, _)| !keys.contains(key)).map(|(_, value)| *value);
        let added: Vec<_> = added.take(RENAMES_MAX).collect();
        let shapes = (input.shape(), output.map_or(0, Item::shape));
        for entry @ [key, value] in input.entries() {
            if let Some(counterpart) = kept.get(&key.hash) {
                self.collect(value, Some(counterpart))?;
                continue;
            }
            if self.was_skipped(value) {
                return Err(key.unknown("field"));
            }
            let group = (self.enclosing, keys.len(), [key.hash, shapes.0, shapes.1]);
            self.fields.entry(group).or_insert((input, entry));
            let counterpart = added.iter().copied().min_by_key(|new| {
                (new.hash != value.hash, new.span.len().abs_diff(value.span.len()))
            });
            self.enclosing += 1;
            self.collect(value, counterpart)?;
            self.enclosing -= 1;
        }
        Ok(())
    }

    /// Pairs equal elements first, because a set may change their order, and the others in order.
    fn collect_elements(
        &mut self,
        input: &'a [Item<'a>],
        output: &[Item<'_>],
    ) -> Result<(), Reason> {
        let mut changed = without(output, input);
        without(input, output).try_for_each(|item| self.collect(item, changed.next()))
    }

    fn was_skipped(&self, item: &Item<'_>) -> bool {
        self.skipped.binary_search(&item.span.start).is_ok()
    }
}

/// Returns what remains of `items` after each of `others` has cancelled one equal item.
fn without<'a>(items: &'a [Item<'a>], others: &[Item<'_>]) -> impl Iterator<Item = &'a Item<'a>> {
    let mut counts = BTreeMap::<u64, isize>::new();
    for other in others {
        *counts.entry(other.hash).or_default() += 1;
    }
    items.iter().filter(move |item| {
        let count = counts.entry(item.hash).or_default();
        *count -= 1;
        *count < 0
    })
}

/// Fails if `kept` is a rounded form of the number in `input`.
fn check_number(input: Header, kept: f64) -> Result<(), Reason> {
    let integer = match input {
        Header::Float(number) if number != kept && f64::from(number as f32) == kept => {
            return Err(rounded(number));
        }
        Header::Positive(number) => i128::from(number),
        Header::Negative(magnitude) => !i128::from(magnitude),
        _ => return Ok(()),
    };
    let is_converted = kept == integer as f64 || kept == f64::from(integer as f32);
    if is_converted && kept as i128 != integer { Err(rounded(integer)) } else { Ok(()) }
}
