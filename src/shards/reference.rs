//! [`ShardRef`]: the name or the number of a shard.

use coracle_base::ShardId;

/// The name or the number of a shard. Strings, numbers and [`ShardId`]s convert into it.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum ShardRef {
    /// The name of a created shard.
    Name(String),
    /// The number of any shard.
    Id(ShardId),
}

impl<T: AsRef<str> + ?Sized> From<&T> for ShardRef {
    fn from(name: &T) -> Self {
        Self::Name(name.as_ref().to_owned())
    }
}

impl From<String> for ShardRef {
    fn from(name: String) -> Self {
        Self::Name(name)
    }
}

impl From<ShardId> for ShardRef {
    fn from(id: ShardId) -> Self {
        Self::Id(id)
    }
}

impl From<u32> for ShardRef {
    fn from(number: u32) -> Self {
        Self::Id(ShardId(number))
    }
}
