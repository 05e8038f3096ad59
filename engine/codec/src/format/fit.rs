//! Makes a new program store what the old one would have stored.
//!
//! A value is shrunk to the old shape. The result counts only if the old shape
//! [accepts](fits) it, and the new type reads it back as the same value. Where the old shape is
//! unknown, a stored sample suggests changes, and those that fail this test are not made.

use std::any::type_name;

use bytes::BytesMut;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::encode::encode;
use super::grow::fits;
use super::limits::{
    REORDERINGS_MAX, REQUEST_DEPTH_MAX, SHALLOW_DEPTH, SMALL_STATE_BYTES_MAX, STATE_DEPTH_MAX,
};
use super::outline::Outline;
use super::sample::Sample;
use super::shape::Shape;
use super::shrink::{Guess, Notes, Plan, shrink};
use super::stack::{catch_no_stack, on_state_stack};
use super::{
    EXTENDED, Form, OK, ORDERED, PLAIN, TEXT, decode_reply, digest_in, put_reply, read_exact,
};

type Result<T = ()> = std::result::Result<T, String>;
type Stored<'a> = &'a dyn Fn() -> Option<Vec<u8>>;

/// Asks a typed machine for the shapes of its requests. No format has the version 0.
pub const SHAPES_QUERY: &[u8] = b"\0shapes";

/// Writes the reply to [`SHAPES_QUERY`]: a result with an array of these three.
pub fn put_shapes(in_effect: u32, command: &Shape, query: &Shape, reply: &mut BytesMut) {
    put_reply(OK, &(in_effect, command.clone(), query.clone()), Form::Compact, reply);
}

/// Returns the arguments of [`put_shapes`], unless the node does not know the query.
pub fn decode_shapes(reply: &[u8]) -> Option<(u32, Shape, Shape)> {
    decode_reply::<_, ()>(reply).ok()?.ok()
}

/// Rewrites the encoding of a row or a timer's command as a type of this shape would write it.
/// `sample` returns a stored value of that type. An error leaves `bytes` unchanged.
pub fn fit<T>(bytes: &mut Vec<u8>, shape: &Shape, sample: Stored<'_>) -> Result
where
    T: Serialize + DeserializeOwned,
{
    fit_in::<T>(Form::in_effect(), bytes, shape, sample)
}

/// Like [`fit`], for a value that was encoded in this form.
pub(super) fn fit_in<T>(
    form: Form,
    bytes: &mut Vec<u8>,
    shape: &Shape,
    sample: Stored<'_>,
) -> Result
where
    T: Serialize + DeserializeOwned,
{
    let may_order = form != Form::Original || bytes.first() > Some(&ORDERED);
    Fitter::new::<T>(if may_order { Usage::Row } else { Usage::Message }).fit(bytes, shape, sample)
}

/// Like [`fit`], for an event or a request, whose version never includes `ORDERED`.
pub fn fit_message<T>(bytes: &mut Vec<u8>, shape: &Shape, sample: Stored<'_>) -> Result
where
    T: Serialize + DeserializeOwned,
{
    Fitter::new::<T>(Usage::Message).fit(bytes, shape, sample)
}

/// Fits a client's request if possible. The node decides whether to refuse one that does not fit.
pub fn fit_request<T: Serialize + DeserializeOwned>(bytes: &mut Vec<u8>, shape: &Shape) {
    let _ = catch_no_stack(|| fit_message::<T>(bytes, shape, &|| None));
}

/// Like [`fit`], for the fields of a machine.
pub fn fit_state<T>(bytes: &mut Vec<u8>, shape: &Shape, sample: Stored<'_>) -> Result
where
    T: Serialize + DeserializeOwned,
{
    // A state on disk is fitted for each write, so a small one must not need a stack of its own.
    let is_small = bytes.len().max(size_of::<T>()) <= SMALL_STATE_BYTES_MAX;
    let fit = || Fitter::new::<T>(Usage::State).fit(bytes, shape, sample);
    if is_small { catch_no_stack(fit) } else { on_state_stack(SHALLOW_DEPTH, fit) }?
}

/// Fails if a `stored` value shows that `T` has grown in a part whose `old` shape is unknown. Only a
/// value with a sample like itself could then be fitted.
pub fn check_growth<T>(stored: &[u8], old: &Shape) -> Result
where
    T: Serialize + DeserializeOwned,
{
    if old.is_complete() {
        return Ok(());
    }
    let fitter = Fitter::new::<T>(Usage::Row);
    let bytes = (fitter.reencode)(stored, fitter.depth_max, form_of(stored))?;
    if bytes[1..] == stored[1..] {
        return Ok(());
    }
    let fit = |sample: Stored<'_>| {
        let mut bytes = bytes.clone();
        fitter.fit(&mut bytes, old, sample).ok().map(|()| bytes.split_off(1))
    };
    if fit(&|| None) == fit(&|| Some(stored.to_vec())) {
        return Ok(());
    }
    Err(format!(
        "`{}` has gained a field in a place where the old fields cannot be traced, such as an \
         untagged enum: give it `skip_serializing_if`, so that the old program can read the value",
        type_name::<T>()
    ))
}

#[derive(Clone, Copy, PartialEq)]
enum Usage {
    Row,
    Message,
    State,
}

/// The new type.
struct Fitter {
    shape: Shape,
    usage: Usage,
    depth_max: usize,
    reencode: fn(&[u8], usize, Form) -> Result<Vec<u8>>,
    digest: fn(&[u8], usize, Form) -> Result<Option<u64>>,
}

impl Fitter {
    fn new<T: Serialize + DeserializeOwned>(usage: Usage) -> Self {
        Self {
            shape: Shape::of::<T>(),
            usage,
            depth_max: if usage == Usage::State { STATE_DEPTH_MAX } else { REQUEST_DEPTH_MAX },
            reencode: |bytes, depth_max, form| {
                let mut out = Vec::with_capacity(2 * bytes.len());
                out.push(if form == Form::Text { TEXT } else { EXTENDED });
                encode(&read_exact::<T>(bytes, depth_max)?, &mut out, form, depth_max)?;
                Ok(out)
            },
            digest: |bytes, depth_max, form| {
                Ok(digest_in(&read_exact::<T>(bytes, depth_max)?, form))
            },
        }
    }

    fn fit(&self, bytes: &mut Vec<u8>, old: &Shape, sample: Stored<'_>) -> Result {
        if old.is_complete() && *old == self.shape {
            return Ok(());
        }
        let plan =
            Plan { old, new: &self.shape, sample: None, guesses: None, lists_omitted: false };
        let shrunk = shrink(bytes, plan)?;
        let stored = if shrunk.1.wants_sample { sample() } else { None };
        let outline = stored.as_ref().and_then(|it| it.get(1..)).map(Outline::new);
        let root = outline.as_ref().and_then(|it| it.root().ok());
        let sample = root.map(|root| Sample::new([root]));
        let guessed =
            sample.as_ref().and_then(|it| self.guess(bytes, Plan { sample: Some(it), ..plan }));
        *bytes = guessed.map_or_else(|| self.finish(bytes, shrunk, plan), Ok)?;
        Ok(())
    }

    /// Makes as many of the changes that the sample suggests as possible.
    fn guess(&self, bytes: &[u8], plan: Plan<'_, '_>) -> Option<Vec<u8>> {
        let mut shrunk = shrink(bytes, plan).ok()?;
        let guesses = std::mem::take(&mut shrunk.1.guesses);
        if let Ok(fitted) = self.finish(bytes, shrunk, plan) {
            return Some(fitted);
        }
        let attempt = |guesses: &[Guess]| {
            let plan = Plan { guesses: Some(guesses), ..plan };
            self.finish(bytes, shrink(bytes, plan).ok()?, plan).ok()
        };
        let (mut best, mut good) = (attempt(&[])?, Vec::new());
        for guess in guesses {
            good.push(guess);
            match attempt(&good) {
                Some(fitted) => best = fitted,
                None => drop(good.pop()),
            }
        }
        Some(best)
    }

    /// Checks the shrunk form of `bytes`, and gives it its version.
    fn finish(
        &self,
        bytes: &[u8],
        shrunk: (Vec<u8>, Notes),
        plan: Plan<'_, '_>,
    ) -> Result<Vec<u8>> {
        let (mut fitted, notes) = shrunk;
        let is_changed = fitted != bytes;
        if is_changed || notes.changes_arrays {
            fitted[0] = self.version(bytes[0], &notes);
        }
        fits(&fitted, plan.old)?;
        if !is_changed {
            return Ok(fitted);
        }
        self.check_same(bytes, &fitted, &notes, plan)?;
        Ok(self.without_text(bytes, plan).unwrap_or(fitted))
    }

    /// Returns the compact form if only the new parts of a value needed the text form.
    fn without_text(&self, bytes: &[u8], plan: Plan<'_, '_>) -> Option<Vec<u8>> {
        if form_of(bytes) != Form::Text {
            return None;
        }
        let compact = (self.reencode)(bytes, self.depth_max, Form::Compact).ok()?;
        let (mut fitted, notes) = shrink(&compact, plan).ok()?;
        fitted[0] = self.version(PLAIN, &Notes { changes_arrays: true, ..notes });
        let is_same = |form| self.have_same_digest(bytes, &fitted, form) == Ok(true);
        (is_same(Form::Compact) && is_same(Form::Text) && fits(&fitted, plan.old).is_ok())
            .then_some(fitted)
    }

    fn version(&self, before: u8, notes: &Notes) -> u8 {
        let Notes { found, changes_arrays, omits_some_tag, .. } = notes;
        let version = match (before & !ORDERED, self.usage) {
            (TEXT, _) => TEXT,
            _ if found.some_tag => EXTENDED,
            (version, Usage::State) if !omits_some_tag => version,
            _ if found.long_key => EXTENDED,
            _ => PLAIN,
        };
        let is_ordered = match changes_arrays {
            true => self.usage == Usage::Row && found.tuple && !found.sequence,
            false => before & ORDERED != 0,
        };
        if is_ordered { version | ORDERED } else { version }
    }

    fn have_same_digest(&self, a: &[u8], b: &[u8], form: Form) -> Result<bool> {
        Ok((self.digest)(a, self.depth_max, form)? == (self.digest)(b, self.depth_max, form)?)
    }

    /// Checks that the new type reads `fitted` as the value that it wrote as `bytes`.
    fn check_same(&self, bytes: &[u8], fitted: &[u8], notes: &Notes, plan: Plan<'_, '_>) -> Result {
        let form = form_of(bytes);
        let reencode = |bytes| (self.reencode)(bytes, self.depth_max, form);
        let copy =
            reencode(fitted).map_err(|it| format!("its old form cannot be read back: {it}"))?;
        if copy[1..] == bytes[1..] {
            return Ok(());
        }
        // A hash map or set has another order each time that it is decoded.
        let is_same = self.have_same_digest(bytes, fitted, form)?;
        if is_same && !notes.omits_list {
            return Ok(());
        }
        // A digest also ignores the order of a list, which may be all that differs from a default.
        let omitted =
            |it: &[u8]| shrink(it, Plan { lists_omitted: true, ..plan }).map(|it| it.1.omitted);
        let (mut lost, defaults) = (omitted(bytes)?, omitted(&copy)?);
        lost.retain(|name, hash| defaults.get(name) != Some(hash));
        for _ in 0..if is_same { REORDERINGS_MAX } else { 0 } {
            if lost.is_empty() {
                return Ok(());
            }
            let again = omitted(&reencode(bytes)?)?;
            lost.retain(|name, hash| again.get(name) == Some(hash));
        }
        Err(match lost.keys().next().map(|name| String::from_utf8_lossy(name)) {
            Some(name) => format!("the new field `{name}` does not have its default value"),
            None => "its old form reads back as another value".to_owned(),
        })
    }
}

pub(super) fn form_of(bytes: &[u8]) -> Form {
    if bytes[0] & !ORDERED == TEXT { Form::Text } else { Form::Compact }
}
