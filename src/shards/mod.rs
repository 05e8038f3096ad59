//! Shards that are created and deleted while the cluster runs, such as one for each tenant, table or
//! topic.
//!
//! Any [`Client`](crate::Client) can create a shard of one of the [application's](crate::App::kind)
//! kinds.
//!
//! ```no_run
//! use coracle::{Log, ShardSpec};
//!
//! # async fn example(client: coracle::Client) -> Result<(), coracle::Error> {
//! let orders = client.create::<Log>("orders", ShardSpec::new("topic").replicas(3)).await?;
//! orders.write("order 17 is paid").await?;
//! client.delete_shard("orders").await?;
//! # Ok(())
//! # }
//! ```

mod group;
pub(crate) mod reference;
mod signature;
mod spec;

pub use coracle_engine::limits::{
    CREATED_SHARDS_MAX, SHARD_NAME_BYTES_MAX, SHARD_PARAMETER_BYTES_MAX,
};

pub(crate) use self::group::GroupName;
pub(crate) use self::signature::{AppReport, Calls, KindReport, Signature};
pub(crate) use self::spec::check_name;
pub use self::spec::{ShardInfo, ShardSpec};
