//! Copies the product's log output into the event log of a run.

use std::cell::RefCell;
use std::io;
use std::sync::OnceLock;

use tracing::{Dispatch, dispatcher};
use tracing_subscriber::fmt::MakeWriter;

use super::world::World;

thread_local! {
    /// The world that receives this thread's log lines.
    static WORLD: RefCell<Option<World>> = const { RefCell::new(None) };
}

/// A second, permanent subscriber. With only one subscriber, tracing lets the first thread that
/// reaches a log statement decide for all threads whether it is enabled, and that thread may have
/// no event log.
static SECOND: OnceLock<Dispatch> = OnceLock::new();

/// Runs `work` and adds its log output to the world's event log.
pub fn with_logs<T>(world: &World, work: impl FnOnce() -> T) -> T {
    SECOND.get_or_init(subscriber);
    WORLD.set(Some(world.clone()));
    let result = dispatcher::with_default(&subscriber(), work);
    WORLD.set(None);
    result
}

fn subscriber() -> Dispatch {
    let format = tracing_subscriber::fmt()
        .with_writer(Lines)
        .with_ansi(false)
        .with_target(false)
        .without_time()
        .with_max_level(tracing::Level::DEBUG);
    Dispatch::new(format.finish())
}

/// Makes one [`Line`] for each event.
struct Lines;

impl<'a> MakeWriter<'a> for Lines {
    type Writer = Line;

    fn make_writer(&'a self) -> Line {
        Line(Vec::new())
    }
}

/// Collects the text of one event, and adds it to the event log when dropped.
struct Line(Vec<u8>);

impl io::Write for Line {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.extend_from_slice(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

impl Drop for Line {
    fn drop(&mut self) {
        let text = String::from_utf8_lossy(&self.0);
        WORLD.with_borrow(|world| {
            if let Some(world) = world {
                world.story(|| format!("{}{}", world.speaker(), text.trim()));
            }
        });
    }
}
