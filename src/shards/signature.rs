//! [`Signature`]: which machine a shard runs, or a handle expects. Nodes send these types as CBOR.

use std::any::type_name;
use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::ops::Range;

use coracle_base::ShardId;
use serde::{Deserialize, Serialize};

use super::GroupName;

/// The requests that a machine understands.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum Calls {
    Typed,
    Store,
    Log,
    /// A machine on bytes, which may also wrap one of the others.
    #[default]
    #[serde(other)]
    Unknown,
}

impl Calls {
    /// Returns a phrase for messages, which nodes also store and compare.
    pub(crate) fn name(self) -> Option<&'static str> {
        match self {
            Self::Typed => Some("a typed machine"),
            Self::Store => Some("a store"),
            Self::Log => Some("a log"),
            Self::Unknown => None,
        }
    }
}

/// All that is known about a machine without running it.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Signature {
    pub(crate) calls: Calls,
    /// The Rust type of a typed machine. It may change between releases, so an unknown one proves nothing.
    rust_type: Option<Cow<'static, str>>,
    pub(crate) identity: Option<Cow<'static, str>>,
}

impl Signature {
    pub(crate) fn typed<M>(identity: Option<&'static str>) -> Self {
        let rust_type = Some(type_name::<M>().into());
        Self { calls: Calls::Typed, rust_type, identity: identity.map(Into::into) }
    }

    /// Returns true if the two cannot be releases of the same machine.
    pub(crate) fn contradicts(&self, other: &Self) -> bool {
        fn differ<T: PartialEq>(one: Option<T>, other: Option<T>) -> bool {
            one.zip(other).is_some_and(|(one, other)| one != other)
        }
        differ(self.calls.name(), other.calls.name())
            || differ(self.identity.as_ref(), other.identity.as_ref())
    }
}

impl From<Calls> for Signature {
    fn from(calls: Calls) -> Self {
        Self { calls, ..Self::default() }
    }
}

impl fmt::Display for Signature {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.rust_type {
            Some(name) => write!(f, "a `{name}`")?,
            None => f.write_str(self.calls.name().unwrap_or("a machine on bytes"))?,
        }
        self.identity.iter().try_for_each(|it| write!(f, " with the identity {it:?}"))
    }
}

/// The kind of a shard, as a node reports it. The default stands for an older node's lack of a report.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct KindReport {
    pub(crate) name: String,
    pub(crate) machine: Signature,
    /// The typed machines that the application registers only for other kinds.
    pub(crate) others: BTreeSet<Signature>,
    /// Whether the machine sends messages, unless that depends on a shard's parameters.
    #[serde(default)]
    pub(crate) sends: Option<bool>,
}

impl KindReport {
    /// Returns whether a `handle` fits, or `None` if only a request to the machine can show that.
    ///
    /// An unknown Rust type fits, because it may be a renamed machine or a client's copy.
    pub(crate) fn admits(&self, handle: &Signature) -> Option<bool> {
        let foreign = handle.identity.as_ref().filter(|_| handle.identity != self.machine.identity);
        let is_meant = |other: &Signature| {
            other == handle || foreign.is_some() && other.identity.as_ref() == foreign
        };
        (self.machine.calls != Calls::Unknown)
            .then(|| !self.machine.contradicts(handle) && !self.others.iter().any(is_meant))
    }

    /// Explains why `handle` does not fit `shard`.
    pub(crate) fn refusal(&self, shard: ShardId, handle: &Signature) -> String {
        let Self { name, machine, .. } = self;
        let advice = match shard.is_fixed() {
            true => "to choose among the shards of one kind, use `Client::group`",
            false => "open it with the type of its machine",
        };
        match machine.calls {
            _ if name.is_empty() => format!("shard {shard} is not {handle}; {advice}"),
            Calls::Unknown => {
                format!("shard {shard} has the kind {name:?}, which is not {handle}; {advice}")
            }
            _ => format!(
                "shard {shard} has the kind {name:?}, which is {machine} and not {handle}; {advice}"
            ),
        }
    }
}

/// A node's description of its application.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct AppReport {
    /// The fixed shards whose kinds have names, in order.
    pub(crate) fixed: Vec<(Range<u32>, KindReport)>,
    /// The properties that all nodes must agree on.
    pub(crate) commitments: BTreeMap<String, String>,
    /// The groups of created shards, with their sizes.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) groups: BTreeMap<String, (u32, KindReport)>,
    /// The kinds whose shards can be created.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) kinds: BTreeMap<String, KindReport>,
}

impl AppReport {
    pub(crate) fn fixed_kind(&self, shard: ShardId) -> Option<&KindReport> {
        let (ids, kind) = self.fixed.get(self.fixed.partition_point(|it| it.0.end <= shard.0))?;
        ids.contains(&shard.0).then_some(kind)
    }

    pub(crate) fn fixed_named(&self, name: &str) -> Option<&(Range<u32>, KindReport)> {
        self.fixed.iter().find(|(ids, kind)| kind.name == name && !ids.is_empty())
    }

    /// Returns the fixed or created kind with this name.
    pub(crate) fn kind_named(&self, name: &str) -> Option<&KindReport> {
        self.fixed_named(name).map(|it| &it.1).or(self.kinds.get(name))
    }

    /// Returns the name of a fixed shard. It is like that of a group's shard.
    pub(crate) fn fixed_name(&self, shard: ShardId) -> Option<String> {
        let name = &self.fixed_kind(shard)?.name;
        let size = self.fixed_named(name)?.0.len() as u32;
        let position = self.fixed_ids(name).position(|it| it == shard.0)?;
        Some(GroupName { name, size }.member(position as u32))
    }

    /// Reverses [`Self::fixed_name`].
    pub(crate) fn find_fixed(&self, name: &str) -> Option<ShardId> {
        let (kind, rest) = name.rsplit_once('/')?;
        let shard = ShardId(self.fixed_ids(kind).nth(rest.split_once('-')?.0.parse().ok()?)?);
        (self.fixed_name(shard)? == name).then_some(shard)
    }

    pub(crate) fn fixed_ids(&self, kind: &str) -> impl Iterator<Item = u32> {
        self.fixed.iter().filter(move |it| it.1.name == kind).flat_map(|it| it.0.clone())
    }

    /// Explains that the application has neither a fixed kind nor a group with this name.
    pub(crate) fn lacks_group(&self, name: &str) -> String {
        let known = self.fixed.iter().map(|(_, kind)| &kind.name).chain(self.groups.keys());
        format!(
            "the application has no group or fixed kind {name:?}, only {:?}: add it with \
             `App::group`, and upgrade all nodes",
            Vec::from_iter(known)
        )
    }
}
