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
        let ranges = app
            .named_fixed()
            .map(|(ids, name, _)| format!("{} to {} of \"{name}\"", ids.start, ids.end - 1));
        let ranges = Some(Vec::from_iter(ranges).join(" and ")).filter(|it| !it.is_empty());
        let mut all = vec![("the fixed shards".to_owned(), ranges)];
        let common = |owner: &str, kind: &Kind, machine: &Signature| {
            let since = kind.first_version_with_sessions().map(|it| it.to_string());
            let identity = machine.identity.as_ref().map(|it| format!("\"{it}\""));
            common_names(owner).into_iter().zip([since, identity])
        };
        for (ids, _, kind) in app.named_fixed() {
            let (owner, machine) = (format!("shard {}", ids.start), kind.signature(Some(&[])));
            all.push((format!("the state of {owner}"), kind.place().map(Into::into)));
            all.push((format!("the use of {owner} as"), machine.calls.name().map(Into::into)));
            all.extend(common(&owner, kind, &machine));
        }
        for (name, size) in &app.groups {
            all.push((format!("{BEFORE_GROUP}{name}{AFTER_GROUP}"), Some(size.to_string())));
        }
        for (name, kind) in &app.kinds {
            all.extend(common(&format!("\"{name}\""), kind, &kind.signature(None)));
        }
        all.into_iter().filter_map(|(name, value)| Some((name, value?))).collect()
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
        self.0.iter().find_map(|(name, old)| {
            let new = new.0.get(name).filter(|new| *new != old)?;
            Some((format!("{name} {old}"), new.clone()))
        })
    }
}

/// Returns the names of the properties that both fixed and created shards have.
fn common_names(owner: &str) -> [String; 2] {
    [format!("sessions in {owner} since version"), format!("the machine of {owner} identified as")]
}
