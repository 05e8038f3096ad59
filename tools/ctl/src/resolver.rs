//! [`Resolver`]: lets a command line name its shards.
//!
//! The parsed commands hold only ids. A command line with names is therefore parsed twice: first to
//! find the names and the cluster, and again once the catalog has resolved the names.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use clap::{Arg, Command};
use coracle::ShardId;
use coracle::admin::catalog::CatalogRequest;
use coracle::internals::untyped::find_fixed;
use coracle_engine::stored::Depth;

use super::CtlError;
use super::args::Shards;
use super::names::ask;
use super::session::{Listing, Session};
use super::stored::Stored;

/// Time to wait for the id of a name. It covers several elections.
const FIND_WAIT: Duration = Duration::from_secs(10);

/// Marks the rest of an argument as one name, even if it has commas or looks like a number.
const PREFIX: &str = "name:";

/// The names on the command line, each with its id or a placeholder.
#[derive(Clone, Default)]
pub(super) struct Resolver(Arc<Mutex<BTreeMap<String, ShardId>>>);

impl Resolver {
    /// Makes the `SHARD` and `SHARDS` arguments of all subcommands accept names.
    pub(super) fn extend(&self, command: Command) -> Command {
        let extend = |arg: Arg| {
            let this = self.clone();
            match arg.get_value_names() {
                Some([it]) if it == "SHARD" => arg.value_parser(move |text: &str| this.one(text)),
                Some([it]) if it == "SHARDS" => arg.value_parser(move |text: &str| this.list(text)),
                _ => arg,
            }
        };
        command.mut_subcommands(|it| it.mut_args(extend))
    }

    /// Looks up the names that were parsed in the replica of the catalog that a data directory has.
    pub(super) fn resolve_stored(&self, dir: &Path) -> Result<(), CtlError> {
        for (name, id) in self.names().iter_mut() {
            let stored =
                Stored::read(dir, Depth::Quick).map_err(|it| CtlError::Unfit(it.to_string()))?;
            let catalog = stored.catalog().map_err(|error| {
                CtlError::Unfit(format!("cannot look up shard {name:?}: {error}; use its number"))
            })?;
            let found = catalog.iter().find(|(_, it)| it.name.as_ref() == Some(name));
            *id = found.map(|it| it.0).ok_or_else(|| {
                let reason = match catalog.is_open() {
                    true => format!("there is no shard named {name:?}"),
                    false => "it has no replica of the catalog: use the shard's number".to_owned(),
                };
                CtlError::file(dir, reason)
            })?;
        }
        Ok(())
    }

    /// Looks up the names that were parsed. This needs a quorum of the catalog, because a name may
    /// have passed to a new shard.
    pub(super) fn resolve(&self, session: &mut Session) -> Result<(), CtlError> {
        if self.names().is_empty() {
            return Ok(());
        }
        let node = session.poll_in_time(Listing::Nothing)?.contact;
        for (name, id) in self.names().iter_mut() {
            let found = ask(session, node, &CatalogRequest::Find(name.clone()), FIND_WAIT);
            *id = match found.as_deref() {
                Ok([shard, ..]) => ShardId(shard.id),
                _ if let Some(fixed) = fixed_shard(session, name) => fixed,
                Ok([]) => return Err(CtlError::Unfit(format!("there is no shard named {name:?}"))),
                Err(error) => {
                    let text = format!("cannot look up shard {name:?}: {error}; use its number");
                    return Err(CtlError::Unfit(text));
                }
            };
        }
        Ok(())
    }

    fn names(&self) -> MutexGuard<'_, BTreeMap<String, ShardId>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the shard of the name in `text`, or `None` if `text` has only numbers and ranges.
    fn named(&self, text: &str) -> Option<ShardId> {
        let is_numeric =
            text.chars().all(|it| it.is_ascii_digit() || it.is_whitespace() || "+-,".contains(it));
        let name = text.strip_prefix(PREFIX).or((!is_numeric).then_some(text))?;
        Some(*self.names().entry(name.to_owned()).or_insert(ShardId(u32::MAX)))
    }

    fn one(&self, text: &str) -> Result<u32, std::num::ParseIntError> {
        self.named(text).map_or_else(|| text.parse(), |shard| Ok(shard.0))
    }

    fn list(&self, text: &str) -> Result<Shards, String> {
        let mut shards = BTreeSet::new();
        for part in text.split(|it| it == ',' && !text.starts_with(PREFIX)) {
            match self.named(part) {
                Some(shard) => shards.extend([shard]),
                None => shards.extend(part.parse::<Shards>()?.0),
            }
        }
        Ok(Shards(shards))
    }
}

/// Finds a fixed shard by a name such as `banks/3-of-16`. Only the peer ports know those.
fn fixed_shard(session: &mut Session, name: &str) -> Option<ShardId> {
    name.contains("-of-").then(|| find_fixed(&session.client().ok()?, name))?
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_argument_for_shards_takes_names() {
        let names = |line: &str| {
            let resolver = Resolver::default();
            let command = resolver.extend(crate::args::command()).no_binary_name(true);
            command.try_get_matches_from(line.split(' ')).ok()?;
            Some(Vec::from_iter(resolver.names().keys().cloned()).join(" "))
        };
        for (line, expected) in [
            ("shards 0-3,eu-1,7,b", Some("b eu-1")),
            ("verify name:1,2", Some("1,2")),
            ("tail a", Some("a")),
            ("transfer a", Some("a")),
            ("snapshot name:7", Some("7")),
            ("snapshot 7", Some("")),
            ("move a --from 1 --to 2", Some("a")),
            ("add 4 --shards a", Some("a")),
            ("remove 4 --shards a", Some("a")),
            ("shards 3-1", None),
            ("shards a,", None),
            ("transfer 1,2", None),
            ("inspect dir --shard a", Some("a")),
            ("rows a b c", Some("a")),
            ("trim a", Some("a")),
            ("write a -1", Some("a")),
            ("locate a b", Some("")),
        ] {
            assert_eq!(names(line).as_deref(), expected, "{line}");
        }
    }
}
