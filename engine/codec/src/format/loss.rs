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

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;

use ciborium_ll::Header;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::decode::Decoder;
use super::encode::encode;
use super::limits::{PROBES_MAX, RENAMES_MAX, STATE_DEPTH_MAX};
use super::outline::{Item, Outline};
use super::stack::descend;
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
        let (before, after) = (&decoder.input[..item.start], &decoder.input[item.end..]);
        let changed = [before, replacement, after].concat();
        catch_panic(|| Decoder::new(&changed, decoder.dialect, decoder.depth.max).read::<T>())
            .is_ok_and(|value| digest(&value) == expected)
    })
}

/// Compares the input with `output`. `is_same_with` probes an item with a replacement.
fn compare(
    decoder: &Decoder<'_>,
    output: Option<&[u8]>,
    is_same_with: &dyn Fn(Item<'_>, &[u8]) -> bool,
) -> Result<(), Reason> {
    let (input, output) = (Outline::new(decoder.input), output.map(Outline::new));
    let mut suspects = Suspects { skipped: &decoder.seen.skipped, ..Suspects::default() };
    suspects.collect(input.root()?, output.as_ref().and_then(|it| it.root().ok()))?;
    let is_unread = |item| is_same_with(item, ODD_NAME) && is_same_with(item, ODD_NUMBER);
    for (map, [key, value]) in suspects.fields.into_values() {
        // If the whole map is unread, it is within a field that is judged by itself.
        if is_unread(value) && !is_unread(map) {
            return Err(unknown("field", key));
        }
    }
    for name in suspects.names.into_values() {
        // A field that takes a number as well is one that the type writes but never reads.
        if is_same_with(name, ODD_NAME) && !is_same_with(name, ODD_NUMBER) {
            return Err(unknown("variant", name));
        }
    }
    Ok(())
}

fn rounded(number: impl Display) -> Reason {
    Reason::new(format_args!("the type would round the number {number}"))
}

fn unknown(what: &str, name: Item<'_>) -> Reason {
    Reason::new(match name.text() {
        Some(text) => format!("unknown {what} `{}`", String::from_utf8_lossy(&text)),
        None => format!("unknown {what} at byte {}", name.start),
    })
}

/// A map and one of its entries.
type Field<'a> = (Item<'a>, [Item<'a>; 2]);

/// The parts of an input that have no counterpart in the output.
#[derive(Default)]
struct Suspects<'a> {
    skipped: &'a [usize],
    /// How many suspects enclose the current item.
    enclosing: usize,
    /// Map entries: outer ones first, and then those of small maps, which tend to be structs.
    fields: BTreeMap<(usize, usize, [u64; 3]), Field<'a>>,
    /// Strings that turned into other strings, as the name of an unknown variant can.
    names: BTreeMap<[u64; 2], Item<'a>>,
}

impl<'a> Suspects<'a> {
    /// Adds the suspects within `input`. Fails on a loss that needs no probe.
    fn collect(&mut self, input: Item<'a>, output: Option<Item<'_>>) -> Result<(), Reason> {
        descend(|| match (input.header, output) {
            (_, Some(output)) if output.hash == input.hash => Ok(()),
            // The type writes this field itself, but has `skip_deserializing` on it.
            (_, Some(_)) if self.was_skipped(input) => Ok(()),
            (Header::Map(_), _) => self.collect_entries(input, output),
            (Header::Tag(_), Some(Item { header: Header::Tag(_), .. })) | (Header::Array(_), _) => {
                self.collect_elements(input, output)
            }
            (Header::Tag(_), _) => input.children().try_for_each(|it| self.collect(it, output)),
            (Header::Text(_), Some(Item { header: Header::Text(_), hash, .. })) => {
                self.names.insert([input.hash, hash], input);
                keep_probed(&mut self.names);
                Ok(())
            }
            (number, Some(Item { header: Header::Float(kept), .. })) => check_number(number, kept),
            _ => Ok(()),
        })
    }

    fn collect_entries(&mut self, input: Item<'a>, output: Option<Item<'_>>) -> Result<(), Reason> {
        // The shape of a map is a hash of its keys.
        let (mut keys, mut kept, mut shapes) = (BTreeSet::new(), BTreeMap::new(), (0u64, 0u64));
        for [key, _] in input.entries() {
            keys.insert(key.hash);
            shapes.0 = shapes.0.wrapping_add(key.hash);
        }
        for [key, value] in output.into_iter().flat_map(Item::entries) {
            kept.insert(key.hash, value.start);
            shapes.1 = shapes.1.wrapping_add(key.hash);
        }
        let kept_value = |key: &u64| Some(output?.child_at(*kept.get(key)?));
        let added = kept.keys().filter(|key| !keys.contains(key)).filter_map(kept_value);
        let added: Vec<_> = added.take(RENAMES_MAX).collect();
        for entry @ [key, value] in input.entries() {
            if let Some(counterpart) = kept_value(&key.hash) {
                self.collect(value, Some(counterpart))?;
                continue;
            }
            if self.was_skipped(value) {
                return Err(unknown("field", key));
            }
            let group = (self.enclosing, keys.len(), [key.hash, shapes.0, shapes.1]);
            self.fields.entry(group).or_insert((input, entry));
            keep_probed(&mut self.fields);
            let counterpart = added
                .iter()
                .copied()
                .min_by_key(|new| (new.hash != value.hash, new.size().abs_diff(value.size())));
            self.enclosing += 1;
            self.collect(value, counterpart)?;
            self.enclosing -= 1;
        }
        Ok(())
    }

    /// Pairs equal elements first, because a set may change their order, and the others in order.
    fn collect_elements(
        &mut self,
        input: Item<'a>,
        output: Option<Item<'_>>,
    ) -> Result<(), Reason> {
        let mut changed = without(output, Some(input));
        without(Some(input), output).try_for_each(|item| self.collect(item, changed.next()))
    }

    fn was_skipped(&self, item: Item<'_>) -> bool {
        self.skipped.binary_search(&item.start).is_ok()
    }
}

/// Forgets the last suspect if there are more than can be probed.
fn keep_probed<K: Ord, V>(suspects: &mut BTreeMap<K, V>) {
    if suspects.len() > PROBES_MAX {
        suspects.pop_last();
    }
}

/// Returns the children of `items` that remain after each child of `others` has cancelled an equal
/// one.
fn without<'a>(
    items: Option<Item<'a>>,
    others: Option<Item<'_>>,
) -> impl Iterator<Item = Item<'a>> {
    let mut counts = BTreeMap::<u64, isize>::new();
    for other in items.and(others).into_iter().flat_map(Item::children) {
        *counts.entry(other.hash).or_default() += 1;
    }
    items.into_iter().flat_map(Item::children).filter(move |item| {
        let Some(count) = counts.get_mut(&item.hash) else { return true };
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
