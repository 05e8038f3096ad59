//! The child process that runs the node.

use std::error::Error;

use coracle::{App, Context, Kind, Log, Machine, Node, Retention, Store, Tables};
use serde::{Deserialize, Serialize};

use crate::nodes::ChildArgs;

/// The hidden subcommand that runs a node.
pub const SUBCOMMAND: &str = "backup-node";

/// A small state in memory: the last text that was written.
#[derive(Default, Serialize, Deserialize)]
pub struct Note(String);

impl Machine for Note {
    type Command = String;
    type Query = ();
    type Reply = ();
    type Error = String;

    fn apply(&mut self, _: &mut Context<Self>, text: String) -> Result<(), String> {
        self.0 = text;
        Ok(())
    }

    fn query(&self, _: &Tables, (): ()) -> Result<(), String> {
        Ok(())
    }
}

/// Runs the node until the process is killed.
///
/// # Errors
/// The node cannot start.
pub fn run(args: &ChildArgs) -> Result<(), Box<dyn Error + Send + Sync>> {
    let app = App::new()
        .kind("log", Log::new())
        .kind("store", Store::new())
        .kind("queue", Log::new().retention(Retention::new().max_bytes(64 << 20)))
        .kind("note", Kind::of::<Note>());
    args.run_with(|config| Ok(Node::for_app(config, &app).start()?))
}
