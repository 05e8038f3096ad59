//! The interface of a service: an async function that runs on every core, alongside the shards.

use std::pin::Pin;
use std::sync::Arc;

use coracle_engine::core::CoreHandle;

use super::StartError;
use super::exposure::Login;
use crate::client::ClientBuilder;
use crate::io::credentials::Rejection;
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

/// The numbers that a service reports for the whole node.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct ServiceMetrics {
    /// Keys in all replicas of this node.
    pub(crate) keys: u64,
    /// Open client connections.
    pub(crate) clients: u64,
    /// The sum of the cores' limits on client connections.
    pub(crate) clients_max: u64,
    /// Connections that were rejected at a core's limit since the node started.
    pub(crate) clients_rejected: u64,
    /// Logins that were refused since the node started.
    pub(crate) failed_logins: u64,
    /// Commands whose user lacked a command or key permission since the node started.
    pub(crate) denied_commands: u64,
}

pub(super) type LocalFuture = Pin<Box<dyn Future<Output = ()>>>;
pub(super) type Service = Arc<dyn Fn(ServiceContext) -> LocalFuture + Send + Sync>;
/// Creates a service before the cores start, given a client builder for the cluster and the place to
/// report rejected credentials.
type MakeService =
    Box<dyn FnOnce(ClientBuilder, Rejection) -> Result<Service, StartError> + Send + Sync>;

/// A service that has not been created yet.
pub(super) struct ServiceFactory {
    pub(super) login: Login,
    pub(super) make: MakeService,
}
