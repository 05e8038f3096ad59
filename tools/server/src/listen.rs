//! A core's listening socket and shutdown.

use std::io;
use std::pin::pin;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use coracle::service::{CoreHandle, Env, Listener, StreamWriter};
use futures_util::future::{Either, select};
use thiserror::Error;
use tracing::{debug, info};

use super::client::Client;
use super::config::ServerConfig;
use super::connection::{self, Registration};
use super::limits::{ACCEPT_RETRY, CLIENTS_PER_CORE_MAX, DRAIN_MAX};
use super::state::{NodeHandles, Shared, add};
use super::{housekeeping, refusal};

/// Options for a core's server.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct ServerOptions {
    /// Host to listen on. Defaults to the member's client host.
    pub bind_host: Option<String>,
    /// Maximum number of concurrent clients. Further clients are rejected with an error.
    pub clients_max: usize,
}

impl Default for ServerOptions {
    fn default() -> Self {
        Self { bind_host: None, clients_max: CLIENTS_PER_CORE_MAX }
    }
}

/// The server could not start.
#[derive(Debug, Error)]
#[non_exhaustive]
pub enum ServeError {
    /// The node is missing from its own member list, so its address is unknown.
    #[error("node {0} is not in its own list of members; add it with --member")]
    NotAMember(coracle::NodeId),
    /// This core's port number is out of range.
    #[error("client port {port} + core {core} is above 65535; choose a lower client port")]
    NoSuchPort {
        /// Client port of core 0.
        port: u16,
        /// This core.
        core: coracle::CoreId,
    },
    /// Listening on the address failed.
    #[error("cannot listen for clients at {address}: {source}; is another server using the port?")]
    Listen {
        /// The address.
        address: String,
        /// The underlying I/O error.
        source: io::Error,
    },
}

/// A core's server that is bound but does not accept connections yet.
pub struct Server<E: Env> {
    shared: Rc<Shared<E>>,
    listener: E::Listener,
}

impl<E: Env> Server<E> {
    /// Binds the core's client port, which is the port of core 0 plus the core number.
    ///
    /// # Errors
    /// Returns [`ServeError`] if the port cannot be determined or bound.
    pub async fn bind(
        env: E,
        core: CoreHandle,
        options: ServerOptions,
    ) -> Result<Self, ServeError> {
        let address = own_address(&core, &options)?;
        match env.listen(&address).await {
            Ok(listener) => Ok(Self::on_listener(env, core, listener, options)),
            Err(source) => Err(ServeError::Listen { address, source }),
        }
    }

    /// Creates a server from a listener that is already bound.
    pub fn on_listener(
        env: E,
        core: CoreHandle,
        listener: E::Listener,
        options: ServerOptions,
    ) -> Self {
        Self::in_node(env, core, listener, &options, NodeHandles::default())
    }

    pub(super) fn in_node(
        env: E,
        core: CoreHandle,
        listener: E::Listener,
        options: &ServerOptions,
        handles: NodeHandles,
    ) -> Self {
        let address = own_address(&core, options).unwrap_or_default();
        Self {
            shared: Rc::new(Shared::new(env, core, options.clients_max, address, handles)),
            listener,
        }
    }

    /// Applies the client settings from a validated configuration.
    pub(super) fn configured(self, config: &ServerConfig) -> Self {
        let settings = &self.shared.settings;
        settings.value_bytes_max.set((config.value_mib as usize) << 20);
        settings.keep_alive_s.set(config.tcp_keepalive_s);
        settings.idle_max_s.set(config.client_timeout_s);
        self
    }

    /// Serves clients until `stopping` resolves, then spends a bounded time answering the requests
    /// already accepted.
    pub async fn run(self, stopping: impl Future<Output = ()>) {
        let Self { shared, listener } = self;
        let mut stopping = pin!(stopping);
        info!(address = %shared.address, "serving clients");
        shared.publish_clients();
        shared.env.spawn(housekeeping::run(shared.clone()));
        loop {
            let accepting = pin!(listener.accept());
            let Either::Right((accepted, _)) = select(stopping.as_mut(), accepting).await else {
                break;
            };
            match accepted {
                Ok((reader, writer, address)) => accept(&shared, reader, writer, address),
                Err(error) => {
                    // Accepting fails, for example, when no file descriptors are left. Retry,
                    // because a disconnecting client will free one.
                    coracle::service::log_warn!(%error, "cannot accept a client, retrying");
                    shared.env.sleep(ACCEPT_RETRY).await;
                }
            }
        }
        shared.stopping.set(true);
        drop(listener);
        drain(&shared).await;
    }
}

fn own_address(core: &CoreHandle, options: &ServerOptions) -> Result<String, ServeError> {
    let view = core.view();
    let member = view.member(view.node).ok_or(ServeError::NotAMember(view.node))?;
    let port = member
        .client_port
        .checked_add(view.core.0)
        .ok_or(ServeError::NoSuchPort { port: member.client_port, core: view.core })?;
    let host = options.bind_host.as_ref().unwrap_or(&member.client_host);
    Ok(format!("{host}:{port}"))
}

fn accept<E: Env>(
    shared: &Rc<Shared<E>>,
    reader: E::Reader,
    mut writer: E::Writer,
    address: String,
) {
    add(&shared.stats.connections, 1);
    if shared.clients.borrow().len() as u64 >= shared.settings.clients_max.get() {
        add(&shared.stats.rejected, 1);
        shared.metrics.clients_rejected.increment();
        shared.env.spawn(async move {
            let mut reply: Vec<Bytes> = vec![refusal::error("ERR max number of clients reached")];
            // Ignore errors: the connection is closed anyway.
            let _ = writer.write_all(&mut reply).await;
            drop(reader);
        });
        return;
    }
    if let Some(idle) = Some(shared.settings.keep_alive_s.get()).filter(|seconds| *seconds > 0) {
        writer.keep_alive(Duration::from_secs(idle));
    }
    let id = shared.next_client.replace(shared.next_client.get() + 1);
    let reply_bytes = shared.reply_bytes.clone();
    let client = Rc::new(Client::new(id, address, shared.env.now(), reply_bytes));
    client.login.reset(&shared.users.borrow());
    shared.clients.borrow_mut().insert(id, client.clone());
    shared.publish_clients();
    debug!(id, address = %client.address, "client connected");
    let registration = Registration { server: shared.clone(), client };
    shared.env.spawn(connection::run(registration, reader, writer));
}

async fn drain<E: Env>(shared: &Rc<Shared<E>>) {
    let clients: Vec<_> = shared.clients.borrow().values().cloned().collect();
    info!(address = %shared.address, clients = clients.len(), "stopping");
    clients.iter().for_each(|client| client.drain());
    let all_left = shared.client_left.until(|| shared.clients.borrow().is_empty());
    let deadline = shared.env.sleep(DRAIN_MAX);
    if let Either::Right(_) = select(pin!(all_left), pin!(deadline)).await {
        let left = shared.clients.borrow().len();
        coracle::service::log_warn!(
            left,
            "closing clients that did not read their last replies in time"
        );
    }
    // Killing the remaining clients also ends tasks that wait for an answer that will never come.
    let left: Vec<_> = shared.clients.borrow().values().cloned().collect();
    left.iter().for_each(|client| client.kill());
}
