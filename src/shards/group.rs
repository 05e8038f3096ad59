//! [`GroupName`]: the names and the limits of the created shards of a group.

use super::check_name;
use crate::limits::GROUP_SHARDS_MAX;

/// The name and the size of a [group](crate::App::group). The names of its shards are stored, so they
/// must not change.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) struct GroupName<'a> {
    pub(crate) name: &'a str,
    pub(crate) size: u32,
}

impl<'a> GroupName<'a> {
    /// Returns the group that would have a shard of this name. Such names are reserved.
    pub(crate) fn of_member(shard: &'a str) -> Option<Self> {
        let (name, place) = shard.rsplit_once('/')?;
        let (position, size) = place.split_once("-of-")?;
        let (position, size): (u32, u32) = (position.parse().ok()?, size.parse().ok()?);
        let group = Self { name, size };
        (position < size && group.member(position) == shard).then_some(group)
    }

    /// Returns the name of the shard at `position`.
    pub(crate) fn member(self, position: u32) -> String {
        format!("{}/{position}-of-{}", self.name, self.size)
    }

    /// Returns the name of its first shard without the size.
    pub(crate) fn before_first(self) -> String {
        format!("{}/0-of-", self.name)
    }

    /// Returns a message if `shard` belongs to this group with another size.
    pub(crate) fn check_size(self, shard: &str) -> Result<(), String> {
        let Self { name, size } = self;
        match GroupName::of_member(shard).filter(|group| group.name == name) {
            Some(GroupName { size: other, .. }) if other != size => Err(format!(
                "the group {name:?} was created with {other} shards, but the nodes declare {size}: \
                 restore the size, or give the new group another name. A node that refuses the size must \
                 first start once without the group"
            )),
            _ => Ok(()),
        }
    }

    /// Returns a message if a limit is exceeded.
    pub(crate) fn check(self) -> Result<(), String> {
        let Self { name, size } = self;
        if !(1..=GROUP_SHARDS_MAX).contains(&size) {
            return Err(format!(
                "the group {name:?} must have 1 to {GROUP_SHARDS_MAX} shards, not {size}"
            ));
        }
        check_name("kind", name)?;
        check_name("shard of a group", &self.member(size - 1))
    }
}
