//! A typed machine that keeps all its data in its fields.

use coracle::{App, Context, Kind, Machine, Tables};
use serde::{Deserialize, Serialize};

/// Adds a shard for a large album, and then one for a small album.
pub fn add_kinds(app: App) -> App {
    let large = Kind::of::<Album>();
    #[cfg(test)]
    let large = large.replayed();
    app.fixed("large-album", large, 1).fixed("small-album", Kind::of::<Album>(), 1)
}

#[derive(Default, Deserialize, Serialize)]
pub struct Album {
    pages: Vec<String>,
}

#[derive(Deserialize, Serialize)]
pub enum Command {
    /// Adds a page of this size.
    Add(usize),
    /// The last release lets a program add this without a new version.
    #[cfg(test)]
    Clear,
}

impl Machine for Album {
    type Command = Command;
    type Query = ();
    /// The number of pages, and their size.
    type Reply = (usize, usize);
    type Error = ();

    fn apply(&mut self, cx: &mut Context<Self>, command: Command) -> Result<Self::Reply, ()> {
        match command {
            Command::Add(bytes) => self.pages.push("x".repeat(bytes)),
            #[cfg(test)]
            Command::Clear => self.pages.clear(),
        }
        self.query(cx, ())
    }

    fn query(&self, _: &Tables, (): ()) -> Result<Self::Reply, ()> {
        Ok((self.pages.len(), self.pages.iter().map(String::len).sum()))
    }
}
