//! Runs the server as a node, with the key-value state machine on every shard and clients on every
//! core.

use std::sync::Arc;

use coracle::admin::AdminAddress;
use coracle::admin::limits::ADMIN_PORT_OFFSET;
use coracle::error::{ConfigError, StartError};
use coracle::limits::SHARDS_MAX;
use coracle::memory::{MemoryLimit, default_limit};
use coracle::service::{Login, ServiceContext};
use coracle::{App, Config, Kind, Member, Node, NodeBuilder};
use rustix::process::{Resource, getrlimit};

use super::acl::{self, Directory};
use super::limits::FILES_KEPT_PER_CORE;
use super::metrics::{self, CoreMetrics};
use super::state::NodeHandles;
use crate::config::ServerConfig;
use crate::listen::{Server, ServerOptions};
use crate::machine::KvSessions;

/// Like [`builder_with`], with the default [`ServerConfig`].
pub fn builder(config: Config) -> NodeBuilder {
    builder_with(config, ServerConfig::default())
}

/// Returns a builder for a node that serves Redis clients. The builder can be customized further
/// before it is started.
///
/// Unless [`Config::admin`] says otherwise, the admin port is on 127.0.0.1, at the client port of
/// core 0 plus 2000. The node uses the [default memory limit](default_limit) unless
/// [`Config::maxmemory`] or [`NodeBuilder::memory_limit`] sets another.
pub fn builder_with(mut config: Config, server: ServerConfig) -> NodeBuilder {
    if config.admin == AdminAddress::Default
        && let Some(own) = config.own_member()
    {
        // A port above 65535 fails at the start, like any other address that cannot be bound.
        let port = u32::from(own.client_port) + u32::from(ADMIN_PORT_OFFSET);
        config.admin = AdminAddress::At(format!("127.0.0.1:{port}"));
    }
    let limit = MemoryLimit::new(default_limit(&config));
    let cores: Arc<[Arc<CoreMetrics>]> = (0..config.cores).map(|_| Arc::default()).collect();
    let published = cores.clone();
    let app = App::new().fixed("", Kind::bytes(KvSessions::of).without_sessions(), config.shards);
    // The directory refuses an ACL file that lets clients in without a password.
    let login = if server.has_users() { Login::Required } else { Login::Anonymous };
    let node = Node::for_app(config.clone(), &app).service_with(login, move |setup| {
        server.validate()?;
        // Clients are redirected to every member.
        config.members.iter().try_for_each(Member::check_client_address)?;
        // The server keeps all keys in fixed shards.
        if config.shards == 0 {
            let max = SHARDS_MAX.into();
            return Err(ConfigError::Range { what: "shards", value: 0, min: 1, max }.into());
        }
        let directory = Directory::start(&config, &server, setup)?;
        let core_count = u64::from(config.cores);
        let acl_log = Arc::<acl::Log>::default();
        Ok(move |context: ServiceContext| {
            let metrics = cores[usize::from(context.core.view().core.0)].clone();
            let handles =
                NodeHandles { directory: directory.clone(), acl_log: acl_log.clone(), metrics };
            serve_core(context, server.clone(), core_count, handles)
        })
    });
    node.memory_limit(limit).service_metrics(move || metrics::total(&published))
}

/// Starts a node that serves Redis clients.
///
/// # Errors
/// As [`NodeBuilder::start`].
pub fn start(config: Config) -> Result<Node, StartError> {
    builder(config).start()
}

async fn serve_core(
    context: ServiceContext,
    config: ServerConfig,
    cores: u64,
    handles: NodeHandles,
) {
    let clients_max = config.clients_max;
    let ServiceContext { env, core, listener } = context;
    let files = getrlimit(Resource::Nofile).current.unwrap_or(u64::MAX);
    let most = clients_of_files(files, cores);
    if most < clients_max {
        coracle::service::log_warn!(
            "{most} clients per core instead of {clients_max}: the open file limit is {files} \
             (ulimit -Hn)"
        );
    }
    let clients_max = clients_max.min(most);
    let options = ServerOptions { clients_max, ..ServerOptions::default() };
    let server = Server::in_node(env, core.clone(), listener, &options, handles);
    server.configured(&config).run(core.stopping()).await;
}

/// Returns how many clients each core can serve within a limit of `files` open files, after
/// reserving descriptors for the log, snapshots and peers.
fn clients_of_files(files: u64, cores: u64) -> usize {
    let for_clients = files.saturating_sub(FILES_KEPT_PER_CORE * cores).max(files / 2);
    usize::try_from(for_clients / cores).unwrap_or(usize::MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clients_leave_files_to_the_rest() {
        assert_eq!(clients_of_files(1_048_576, 4), 261_632);
        assert_eq!(clients_of_files(1024, 1), 512);
        assert_eq!(clients_of_files(128, 2), 32);
    }
}
