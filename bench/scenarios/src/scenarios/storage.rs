//! [`Storage`]: where the nodes of a scenario keep their tables, and how much memory they get.

use clap::{Args, value_parser};
use coracle::{App, Kind, Machine, Node};
use coracle_bench::frame::Fallible;
use coracle_bench::nodes::ChildArgs;

/// The options that a scenario passes on to its nodes.
#[derive(Args, Clone, Copy, Debug)]
pub struct Storage {
    /// Keep the tables on disk instead of in memory
    #[arg(long)]
    on_disk: bool,
    /// Memory of each node for the tables on disk
    #[arg(long, value_name = "MIB", default_value_t = 128, requires = "on_disk")]
    #[arg(value_parser = value_parser!(u64).range(1..=1 << 20))]
    store_memory_mib: u64,
    /// Memory of each node for the log
    #[arg(long, value_name = "MIB", default_value_t = 256)]
    #[arg(value_parser = value_parser!(u64).range(1..=1 << 20))]
    log_memory_mib: u64,
}

impl Storage {
    /// Returns the memory that a node is given. Tables in memory have no budget.
    pub fn budget_mib(self) -> Option<u64> {
        self.on_disk.then_some(self.store_memory_mib + self.log_memory_mib)
    }

    /// Returns the command line of a child process that starts with `node`.
    pub fn child_command(self, node: &str) -> String {
        let Self { on_disk, store_memory_mib: store, log_memory_mib: log } = self;
        let common = format!("node {node} --log-memory-mib {log}");
        if on_disk { format!("{common} --on-disk --store-memory-mib {store}") } else { common }
    }

    pub fn kind<M: Machine + Send>(self) -> Kind {
        if self.on_disk { Kind::on_disk::<M>() } else { Kind::of::<M>() }
    }

    /// Runs a node until the process is killed.
    pub fn run(self, child: &ChildArgs, app: App) -> Fallible {
        let app = app.store_memory_mib(self.store_memory_mib);
        child.run(&|mut config| {
            config.log_memory_mib = self.log_memory_mib;
            Node::for_app(config, &app)
        })
    }
}
