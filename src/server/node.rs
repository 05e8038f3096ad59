//! The server as a node: the key-value state machine on every shard, clients on every core.

use super::limits::FILES_KEPT_PER_CORE;
use super::{KvSessions, Server, ServerOptions};
use crate::node::{NodeBuilder, ServiceContext};
use crate::runtime::preflight::open_files_max;
use crate::{Config, Node, StartError};

/// Describes a node that serves Redis clients and has the admin port of its configuration; more can be asked of it before it is started.
pub fn builder(config: Config) -> NodeBuilder {
    let admin = config.admin_address();
    let node = Node::builder(config.clone(), |_shard| Box::new(KvSessions::default()))
        .service(move |context| serve_core(context, config.clone()));
    match admin {
        Some(address) => node.admin(address),
        None => node,
    }
}

/// Starts a node that serves Redis clients.
///
/// # Errors
/// As [`NodeBuilder::start`].
pub fn start(config: Config) -> Result<Node, StartError> {
    builder(config).start()
}

async fn serve_core(context: ServiceContext, config: Config) {
    let (clients_max, cores) = (config.clients_max, config.cores.into());
    let ServiceContext { env, core, listener } = context;
    let files = open_files_max();
    let most = clients_of_files(files, cores);
    if most < clients_max {
        tracing::warn!(
            "{most} clients per core instead of {clients_max}: the process may have {files} files open (ulimit -Hn)"
        );
    }
    let clients_max = clients_max.min(most);
    let options = ServerOptions { clients_max, ..ServerOptions::default() };
    let server = Server::on_listener(env, core.clone(), listener, options);
    server.configured(&config).run(core.stopping()).await;
}

/// Clients that each core can have if the process may open so many files: the log, snapshots and peers keep theirs.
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
