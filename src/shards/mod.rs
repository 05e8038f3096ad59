//! Shards that are created and deleted while the cluster runs, such as one for each tenant, table or
//! topic.
//!
//! Register the same [`Kind`]s of state machines on every node. Any [`Client`](crate::Client) can
//! then create a shard by name, and use its id like that of a fixed shard.
//!
//! ```no_run
//! use coracle::logs::Log;
//! use coracle::shards::{Kind, ShardSpec};
//!
//! # async fn example(builder: coracle::NodeBuilder) -> Result<(), Box<dyn std::error::Error>> {
//! let node = builder.kind("topic", Kind::durable(|_parameters| Ok(Log::new()))).start()?;
//! let client = node.handle().client().connect().await?;
//!
//! let orders = client.create_shard("orders", ShardSpec::new("topic").replicas(3)).await?;
//! client.log().append(orders, "order 17 is paid").await?;
//! client.delete_shard("orders").await?;
//! # Ok(())
//! # }
//! ```

mod kind;
mod spec;

pub use coracle_engine::limits::{
    CREATED_SHARDS_MAX, SHARD_NAME_BYTES_MAX, SHARD_PARAMETER_BYTES_MAX,
};

pub use self::kind::Kind;
pub(crate) use self::kind::Make;
pub(crate) use self::spec::check_name;
pub use self::spec::{ShardInfo, ShardSpec};
