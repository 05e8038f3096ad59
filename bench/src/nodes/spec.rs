//! [`Spec`]: the description of a cluster.

use std::io;
use std::path::{Path, PathBuf};
use std::process::Command;

use coracle::{LocalClusterConfig, Member};

use crate::frame;

/// The description of a cluster.
#[derive(Clone, Debug, Default)]
pub struct Spec {
    /// The `coracle` executable, or `None` for this program.
    pub server: Option<PathBuf>,
    /// The subcommand that runs a node, and its own options.
    pub arguments: Vec<String>,
    /// The number of nodes.
    pub nodes: u16,
    /// The number of cores of each node.
    pub cores: u16,
    /// The number of fixed shards.
    pub shards: u32,
    /// Whether the process of node 1 runs all nodes.
    pub is_one_process: bool,
    /// The memory limit of each node, including its page cache.
    pub cgroup_mib: Option<u64>,
    /// The cgroup under which the nodes get their own.
    pub cgroup_parent: Option<PathBuf>,
}

impl Spec {
    /// Describes nodes that run this program with the words of `command`, followed by the options
    /// of [`ChildArgs`](super::ChildArgs).
    pub fn own(command: &str, nodes: u16, cores: u16, shards: u32) -> Self {
        let arguments = command.split_whitespace().map(str::to_owned).collect();
        Self { arguments, nodes, cores, shards, ..Self::default() }
    }

    /// Returns the members, on free ports.
    pub(super) fn members(&self) -> io::Result<Vec<Member>> {
        let free = LocalClusterConfig::on_free_ports("")?;
        let mut members = LocalClusterConfig { nodes: self.nodes, ..free }.members();
        let Member { client_port, peer_port, .. } = members[0];
        for (nth, member) in (0..).zip(&mut members) {
            member.client_port = client_port + nth * self.cores;
            member.peer_port = peer_port + nth * self.cores;
        }
        Ok(members)
    }

    /// Returns the command that runs node `id` with its data in `dir`.
    pub(super) fn command(&self, id: u16, dir: &Path, members: &[Member]) -> io::Result<Command> {
        let Self { cores, shards, .. } = self;
        let mut command = Command::new(self.server.clone().map_or_else(std::env::current_exe, Ok)?);
        command.args(&self.arguments).arg("--data-dir").arg(dir);
        command.args(format!("--id {id} --cores {cores} --shards {shards}").split(' '));
        command.args(members.iter().map(|member| format!("--member={member}")));
        command.args(self.is_one_process.then_some("--all"));
        command.args(frame::is_profiled().then_some("--profile"));
        Ok(command)
    }
}
