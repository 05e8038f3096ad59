//! The child process that runs one node with the store.

use std::error::Error;
use std::thread;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use clap::Args;
use coracle::store::{Commands, Logic, LogicError, Reader, Refusal, Store, Transaction};
use coracle::{App, Apply, Node};
use coracle_bench::nodes::ChildArgs;

/// The hidden subcommand that runs a node.
pub const SUBCOMMAND: &str = "node store";
/// A command whose `apply` blocks for [`BLOCK_TIME`].
pub const BLOCK: &[u8] = b"block";
/// A command without an effect.
pub const NOTHING: &[u8] = b"nothing";

const BLOCK_TIME: Duration = Duration::from_secs(2);

/// Options of a node's process.
#[derive(Args, Clone, Debug)]
pub struct NodeArgs {
    #[command(flatten)]
    child: ChildArgs,
    #[arg(long)]
    memory_mib: u64,
    #[arg(long)]
    log_memory_mib: u64,
    #[arg(long)]
    scrub_mib_per_s: Option<u64>,
}

/// The store's own commands, and [`BLOCK`] and [`NOTHING`].
struct Blocking;

impl Logic for Blocking {
    fn apply(
        &self,
        entry: Apply<'_>,
        keys: &mut Transaction,
        reply: &mut BytesMut,
    ) -> Result<(), LogicError> {
        match &entry.payload[..] {
            BLOCK => thread::sleep(BLOCK_TIME),
            NOTHING => {}
            _ => return Commands::new().apply(entry, keys, reply),
        }
        Ok(())
    }

    fn query(
        &self,
        request: &Bytes,
        keys: &Reader,
        reply: &mut BytesMut,
    ) -> Result<(), LogicError> {
        Commands::new().query(request, keys, reply)
    }

    fn refuse(&self, refusal: Refusal, reply: &mut BytesMut) {
        Commands::new().refuse(refusal, reply);
    }
}

/// Runs the node until the process is killed.
///
/// # Errors
/// The node cannot start.
pub fn run(args: &NodeArgs) -> Result<(), Box<dyn Error + Send + Sync>> {
    args.child.run(&|mut config| {
        config.log_memory_mib = args.log_memory_mib;
        let store = Store::with_logic(Blocking).memory_mib(args.memory_mib);
        let app = App::new().fixed("store", store, config.shards);
        let node = Node::for_app(config, &app);
        match args.scrub_mib_per_s {
            Some(mib) => node.scrub_mib_per_s(mib),
            None => node,
        }
    })
}
