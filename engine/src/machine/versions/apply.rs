//! The work of versions while entries are applied, in memory and on disk alike.

use bytes::Bytes;

use super::scope::{SWITCHED_AT, Scope};
use super::{InEffect, Marker, Schema, unreadable};
use crate::machine::panics::contain_request;
use crate::{Apply, LogIndex};

/// Runs the check of `schema`. A panic counts as a refusal.
pub(crate) fn version_of(schema: &Schema, command: &Bytes) -> Result<u32, String> {
    contain_request("check", || schema.version_of(command))?
}

/// Reports a committed command as unreadable if it fails the check of `schema`.
pub(crate) fn recheck(schema: &Schema, index: LogIndex, command: &Bytes) {
    if let Err(reason) = version_of(schema, command) {
        unreadable(index, &reason);
    }
}

/// Applies the marker of a no-op to the current [`Scope`], and returns the new state.
pub(crate) fn apply_marker<E>(
    schema: &Schema,
    entry: Apply<'_>,
    mut migrate: impl FnMut(u32) -> Result<(), E>,
) -> Result<InEffect, E> {
    let mut in_effect = Scope::current().in_effect;
    match Marker::decode(entry.payload) {
        Some(Marker::Checked) => in_effect.checked_term = entry.term,
        Some(Marker::Text) => (in_effect.checked_term, in_effect.allows_text) = (entry.term, true),
        Some(Marker::Switch(version)) => {
            if let Some(reason) = schema.lacks(version) {
                unreadable(entry.index, &reason);
                in_effect.version = version;
            }
            SWITCHED_AT.set(entry.index);
            while in_effect.version < version {
                in_effect.version += 1;
                Scope::update(in_effect);
                migrate(in_effect.version)?;
            }
        }
        _ => {}
    }
    Scope::update(in_effect);
    Ok(in_effect)
}
