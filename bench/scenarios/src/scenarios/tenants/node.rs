//! The machine of a tenant, and the child process that runs it.

use std::time::{Duration, Instant};

use clap::{Args, value_parser};
use coracle::memory::MemoryLimit;
use coracle::{App, Context, Emits, Kind, Machine, Node, Table, TableList, Tables, tables};
use coracle_bench::frame::Fallible;
use coracle_bench::nodes::ChildArgs;
use serde::{Deserialize, Serialize};

/// The name of the kind.
pub const KIND: &str = "tenant";

const ROWS: Table<u32, String> = Table::new("rows");

#[derive(Serialize, Deserialize)]
pub enum Command {
    /// Stores the text, this many times over, and emits the result.
    Put {
        key: u32,
        text: String,
        times: usize,
    },
    Panic,
}

#[derive(Serialize, Deserialize)]
pub enum Query {
    Get(u32),
    /// Keeps the processor busy.
    Spin(Duration),
}

#[derive(Default, Serialize, Deserialize)]
pub struct Tenant {}

impl Machine for Tenant {
    const TABLES: TableList = tables![ROWS];
    type Command = Command;
    type Query = Query;
    type Reply = Option<String>;
    type Error = String;

    fn apply(&mut self, cx: &mut Context<Self>, command: Command) -> Result<Self::Reply, String> {
        let Command::Put { key, text, times } = command else { panic!("it was asked to") };
        let text = text.repeat(times);
        cx.insert(ROWS, &key, &text)?;
        cx.emit(&text)?;
        Ok(None)
    }

    fn query(&self, tables: &Tables, query: Query) -> Result<Self::Reply, String> {
        match query {
            Query::Get(key) => Ok(tables.get(ROWS, &key)),
            Query::Spin(time) => {
                let began = Instant::now();
                while began.elapsed() < time {
                    std::hint::spin_loop();
                }
                Ok(None)
            }
        }
    }
}

impl Emits for Tenant {
    type Event = String;
}

/// The options that the scenario passes on to its nodes.
#[derive(Args, Clone, Copy, Debug)]
pub struct Setup {
    /// Keep the tenants on disk instead of in memory
    #[arg(long)]
    pub on_disk: bool,
    /// Run each node in a cgroup of this size, with the settings that the manual gives for it
    #[arg(long, value_name = "MIB", value_parser = value_parser!(u64).range(512..=1 << 20))]
    pub cgroup_mib: Option<u64>,
}

impl Setup {
    /// Returns the subcommand and the options of a child process.
    pub fn child_command(self) -> String {
        let limit = self.cgroup_mib.map(|mib| format!("--cgroup-mib {mib}")).unwrap_or_default();
        format!("node tenants {limit} {}", if self.on_disk { "--on-disk" } else { "" })
    }
}

/// Options of a node's process.
#[derive(Args, Clone, Debug)]
pub struct NodeArgs {
    #[command(flatten)]
    child: ChildArgs,
    #[command(flatten)]
    setup: Setup,
}

/// Runs the node until the process is killed.
pub fn run(NodeArgs { child, setup }: &NodeArgs) -> Fallible {
    let kind = || if setup.on_disk { Kind::on_disk::<Tenant>() } else { Kind::of::<Tenant>() };
    child.run(&|mut config| {
        let app = App::new().kind(KIND, kind());
        let Some(mib) = setup.cgroup_mib else { return Node::for_app(config, &app) };
        config.log_memory_mib = mib / 8;
        let limit = MemoryLimit::new((mib / 4) << 20);
        Node::for_app(config, &app.store_memory_mib(mib / 8)).memory_limit(limit)
    })
}
