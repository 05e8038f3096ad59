//! The interface of a service: an async function that runs on every core, alongside the shards.

use std::path::PathBuf;
use std::pin::Pin;
use std::sync::Arc;

use arc_swap::ArcSwap;
use coracle_engine::core::CoreHandle;
use coracle_io::credentials;
use coracle_io::credentials::{CredentialsError, Rejection};
use coracle_io::runtime::{GlommioEnv, TcpListener};

use super::StartError;
use super::exposure::Login;
use crate::client::ClientBuilder;

/// The context passed to a service on each core.
pub struct ServiceContext {
    /// The core's runtime: tasks, clock, streams.
    pub env: GlommioEnv,
    /// A handle to the core's shards.
    pub core: CoreHandle,
    /// A listener bound to the core's client port.
    pub listener: TcpListener,
}

/// The context in which a service prepares itself, before the cores start.
pub struct ServiceSetup {
    pub(super) client: ClientBuilder,
    pub(super) rejection: Rejection,
}

impl ServiceSetup {
    /// Returns a builder for a client of this node's cluster. It can connect once the node runs.
    pub fn client(&self) -> ClientBuilder {
        self.client.clone()
    }

    /// Calls `load` now, and again on another thread whenever one of `files` changes. If a later call fails,
    /// the previous value stays in use, and the node's health reports the error.
    ///
    /// # Errors
    /// The error of the first call.
    pub fn watch<T: Send + Sync + 'static>(
        &self,
        files: Vec<PathBuf>,
        load: impl Fn() -> Result<T, CredentialsError> + Send + 'static,
    ) -> Result<Reloaded<T>, CredentialsError> {
        credentials::watch(files, self.rejection.clone(), load).map(Reloaded)
    }
}

/// A value that follows its files; see [`ServiceSetup::watch`]. Reading it takes no lock.
#[derive(Debug)]
pub struct Reloaded<T>(credentials::Reloaded<T>);

impl<T> Reloaded<T> {
    /// Returns a value that has no files.
    pub fn fixed(value: T) -> Self {
        Self(Arc::new(ArcSwap::from_pointee(value)))
    }

    /// Returns the current value.
    #[must_use]
    pub fn get(&self) -> Arc<T> {
        self.0.load_full()
    }
}

impl<T> Clone for Reloaded<T> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

/// The numbers that a service reports for the whole node.
#[derive(Clone, Copy, Debug, Default)]
#[non_exhaustive]
pub struct ServiceMetrics {
    /// Keys in all replicas of this node.
    pub keys: u64,
    /// Open client connections.
    pub clients: u64,
    /// The sum of the cores' limits on client connections.
    pub clients_max: u64,
    /// Connections that were rejected at a core's limit since the node started.
    pub clients_rejected: u64,
    /// Logins that were refused since the node started.
    pub failed_logins: u64,
    /// Commands whose user lacked a command or key permission since the node started.
    pub denied_commands: u64,
}

pub(super) type LocalFuture = Pin<Box<dyn Future<Output = ()>>>;
pub(super) type Service = Arc<dyn Fn(ServiceContext) -> LocalFuture + Send + Sync>;
/// Creates a service before the cores start.
type MakeService = Box<dyn FnOnce(&ServiceSetup) -> Result<Service, StartError> + Send + Sync>;

/// A service that has not been created yet.
pub(super) struct ServiceFactory {
    pub(super) login: Login,
    pub(super) make: MakeService,
}
