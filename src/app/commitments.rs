//! [`Commitments`]: the properties of an application that later releases must keep.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::App;

/// Properties that give the stored data its meaning, although the data does not show them. Their
/// names and values are part of the format, and of messages.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Commitments(BTreeMap<String, String>);

impl Commitments {
    pub(crate) fn of(app: &App) -> Self {
        let (mut all, mut ranges) = (BTreeMap::new(), Vec::new());
        for (ids, name, kind) in app.named_fixed() {
            ranges.push(format!("{} to {} of \"{name}\"", ids.start, ids.end - 1));
            if let Some(is_in_store) = kind.is_in_store() {
                let place = if is_in_store { "in the store" } else { "in files of its own" };
                all.insert(format!("the state of shard {}", ids.start), place.to_owned());
            }
            let since = kind.first_version_with_sessions().map(|it| it.to_string());
            all.extend(
                since.map(|it| (format!("sessions in shard {} since version", ids.start), it)),
            );
        }
        for (name, kind) in &app.kinds {
            let since = kind.first_version_with_sessions().map(|it| it.to_string());
            all.extend(since.map(|it| (sessions_in(name), it)));
        }
        if !ranges.is_empty() {
            all.insert("the fixed shards".to_owned(), ranges.join(" and "));
        }
        Self(all)
    }

    /// Returns the properties of the kind of created shards with this name.
    pub(crate) fn of_kind(&self, name: &str) -> Self {
        Self(self.0.clone().remove_entry(&sessions_in(name)).into_iter().collect())
    }

    /// Describes a property that `new` changes, and returns its new value.
    pub(crate) fn conflict(&self, new: &Self) -> Option<(String, String)> {
        self.0.iter().find_map(|(name, old)| {
            let new = new.0.get(name).filter(|new| *new != old)?;
            Some((format!("{name} {old}"), new.clone()))
        })
    }
}

fn sessions_in(kind: &str) -> String {
    format!("sessions in \"{kind}\" since version")
}
