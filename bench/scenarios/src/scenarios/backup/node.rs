//! The child process that runs the node.

use coracle::{
    App, Config, Context, Kind, Log, Machine, Node, NodeBuilder, Retention, Store, Tables,
};
use serde::{Deserialize, Serialize};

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

pub fn build(mut config: Config) -> NodeBuilder {
    config.log_memory_mib = 16;
    let app = App::new()
        .kind("log", Log::new())
        .kind("store", Store::new())
        .kind("queue", Log::new().retention(Retention::new().max_bytes(64 << 20)))
        .kind("note", Kind::of::<Note>());
    Node::for_app(config, &app)
}
