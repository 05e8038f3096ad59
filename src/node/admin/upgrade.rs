//! The admin requests that exclude shards from the rehearsal of a [version](crate::versions).
//!
//! ```text
//! {"protocol":1,"request":{"versions":{}}}
//! {"ok":{"versions":[[0,2],[1,2]]}}
//! {"protocol":1,"request":{"exclude":{"shards":[1],"version":2}}}
//! {"ok":{"exclude":null}}
//! ```

use std::time::Instant;

use coracle_base::{ShardId, join_all};

use super::answer::{Administered, not_yet, within};
use super::protocol::Failure;

impl Administered {
    /// Returns the shard of each running replica, and the newest version of its machine.
    pub(super) fn versions(&self, deadline: Instant) -> Result<Vec<(u32, u32)>, Failure> {
        let cores = join_all(self.handle.cores().iter().map(|core| core.metrics(false)));
        let shards = within(deadline, cores)?.into_iter().flatten().flat_map(|core| core.shards);
        Ok(shards.map(|it| (it.shard.0, it.machine_version)).collect())
    }

    pub(super) fn exclude(
        &self,
        shards: Vec<u32>,
        version: Option<u32>,
        deadline: Instant,
    ) -> Result<(), Failure> {
        let shards = Vec::from_iter(shards.into_iter().map(ShardId));
        within(deadline, self.handle.exclude_from_upgrade(&shards, version))?.map_err(not_yet)
    }
}
