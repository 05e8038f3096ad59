//! The interface of a service: an async function that runs on every core, alongside the shards.

use std::pin::Pin;
use std::sync::Arc;

use coracle_engine::core::CoreHandle;

use super::StartError;
use crate::client::ClientBuilder;
use crate::io::runtime::{GlommioEnv, TcpListener};

/// The context passed to a service on each core.
pub struct ServiceContext {
    /// The core's runtime: tasks, clock, streams.
    pub env: GlommioEnv,
    /// A handle to the core's shards.
    pub core: CoreHandle,
    /// A listener bound to the core's client port.
    pub listener: TcpListener,
}

pub(super) type LocalFuture = Pin<Box<dyn Future<Output = ()>>>;
pub(super) type Service = Arc<dyn Fn(ServiceContext) -> LocalFuture + Send + Sync>;
/// Creates a service before the cores start, given a client builder for the cluster.
pub(super) type ServiceFactory =
    Box<dyn FnOnce(ClientBuilder) -> Result<Service, StartError> + Send + Sync>;
