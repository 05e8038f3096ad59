//! [`Commitments`]: the properties of an application that all nodes and later releases must keep.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::{App, Kind};
use crate::shards::{GroupName, Signature};

/// The text around a group's name in the property of its size.
const BEFORE_GROUP: &str = "the group \"";
const AFTER_GROUP: &str = "\" of size";

/// Properties that give the stored data its meaning, although the data does not show them. Their
/// names and values are part of the format, and of messages.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Commitments(pub(super) BTreeMap<String, String>);

impl Commitments {
    pub(crate) fn of(app: &App) -> Self {
        Self(Self::listed(app).into_iter().collect())
    }

    /// Returns the names and values, most important first.
    pub(super) fn listed(app: &App) -> Vec<(String, String)> {
        let mut all = Vec::new();
        let mut ranges = Vec::new();
        for (ids, name, _) in app.named_fixed() {
            ranges.push(format!("{} to {} of \"{name}\"", ids.start, ids.end - 1));
        }
        if !ranges.is_empty() {
            all.push(("the fixed shards".to_owned(), ranges.join(" and ")));
        }
        for (ids, _, kind) in app.named_fixed() {
            let owner = format!("shard {}", ids.start);
            // A fixed shard has empty parameters.
            let machine = kind.signature(Some(&[]));
            if let Some(place) = kind.place() {
                all.push((format!("the state of {owner}"), place.to_owned()));
            }
            if let Some(calls) = machine.calls.name() {
                all.push((format!("the use of {owner} as"), calls.to_owned()));
            }
            push_common(&owner, kind, &machine, &mut all);
        }
        for (name, size) in &app.groups {
            all.push((format!("{BEFORE_GROUP}{name}{AFTER_GROUP}"), size.to_string()));
        }
        for (name, kind) in &app.kinds {
            push_common(&format!("\"{name}\""), kind, &kind.signature(None), &mut all);
        }
        all
    }

    /// Returns the properties of the kind of created shards with this name.
    pub(crate) fn of_kind(&self, name: &str) -> Self {
        let (names, mut kept) = (common_names(&format!("\"{name}\"")), self.clone());
        kept.0.retain(|name, _| names.contains(name));
        kept
    }

    /// Returns the valid groups.
    pub(crate) fn groups(&self) -> impl Iterator<Item = GroupName<'_>> {
        self.0.iter().filter_map(|(property, size)| {
            let name = property.strip_prefix(BEFORE_GROUP)?.strip_suffix(AFTER_GROUP)?;
            let group = GroupName { name, size: size.parse().ok()? };
            group.check().ok().map(|()| group)
        })
    }

    /// Describes a property that `new` changes, and returns its new value.
    pub(crate) fn conflict(&self, new: &Self) -> Option<(String, String)> {
        for (name, old_value) in &self.0 {
            // A property that only one side has is no conflict, so a release can add or drop one.
            let Some(new_value) = new.0.get(name) else { continue };
            if new_value != old_value {
                return Some((format!("{name} {old_value}"), new_value.clone()));
            }
        }
        None
    }
}

/// Appends the properties that both fixed and created shards have.
fn push_common(owner: &str, kind: &Kind, machine: &Signature, all: &mut Vec<(String, String)>) {
    let [sessions_name, identity_name] = common_names(owner);
    if let Some(version) = kind.first_version_with_sessions() {
        all.push((sessions_name, version.to_string()));
    }
    if let Some(identity) = &machine.identity {
        all.push((identity_name, format!("\"{identity}\"")));
    }
}

/// Returns the names of the properties that both fixed and created shards have.
fn common_names(owner: &str) -> [String; 2] {
    [format!("sessions in {owner} since version"), format!("the machine of {owner} identified as")]
}
