//! The superseded functions that open a [`Core`].

use crate::core::{
    CheckedOpenError, Core, CoreConfig, CoreLayers, CreatedShards, FixedMachines, OpenError,
    TryMachine,
};
use crate::durable::DurableShards;
use crate::env::Env;
use crate::machine::layers::LayerMap;
use crate::{ShardId, StateMachine};

impl<E: Env> Core<E> {
    /// Opens a core like [`Core::open_with`], with fixed shards in memory. The core knows nothing
    /// of their layers, and does not catch a panic in `machines`.
    ///
    /// # Errors
    /// Returns [`OpenError`] if the log or the port is unusable. Nothing is changed in that case.
    #[deprecated = "use open_with"]
    pub async fn open(
        env: E,
        disk: E::Disk,
        config: CoreConfig,
        machines: &dyn Fn(ShardId) -> Box<dyn StateMachine>,
    ) -> Result<Self, OpenError> {
        let (fixed, created) = (FixedMachines::Opaque(machines), CreatedShards::default());
        match Self::open_with(env, disk, config, fixed, None, created).await {
            Ok((core, _)) => Ok(core),
            Err(CheckedOpenError::Open(error)) => Err(error),
            Err(error) => {
                unreachable!("the factory cannot fail, and no layers are checked: {error}")
            }
        }
    }

    /// Opens a core like [`Core::open_with`], with fixed shards in memory.
    ///
    /// # Errors
    /// [`CheckedOpenError`].
    #[deprecated = "use open_with"]
    pub async fn open_checked(
        env: E,
        disk: E::Disk,
        config: CoreConfig,
        factory: &TryMachine<'_>,
        recorded: &LayerMap,
    ) -> Result<(Self, CoreLayers), CheckedOpenError> {
        let (fixed, created) = (FixedMachines::InMemory(factory), CreatedShards::default());
        Self::open_with(env, disk, config, fixed, Some(recorded), created).await
    }

    /// Opens a core like [`Core::open_with`], with fixed shards that keep their state on disk.
    ///
    /// # Errors
    /// [`CheckedOpenError`].
    #[deprecated = "use open_with"]
    pub async fn open_durable(
        env: E,
        disk: E::Disk,
        config: CoreConfig,
        shards: &DurableShards,
        recorded: Option<&LayerMap>,
    ) -> Result<(Self, CoreLayers), CheckedOpenError> {
        let (fixed, created) = (FixedMachines::Durable(shards), CreatedShards::default());
        Self::open_with(env, disk, config, fixed, recorded, created).await
    }
}
