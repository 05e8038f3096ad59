//! The log of the process: to stderr, with a filter that an admin port may change.
//!
//! Changing it holds a lock for a moment, at which a core that logs may have to wait. What the filter leaves out costs
//! no lock: the answer is kept at the place in the code that asks.

use std::io;
use std::sync::OnceLock;

use coracle::admin::LogFilter;
use tracing_subscriber::fmt::time::UtcTime;
use tracing_subscriber::layer::SubscriberExt as _;
use tracing_subscriber::reload::Handle;
use tracing_subscriber::util::SubscriberInitExt as _;
use tracing_subscriber::{EnvFilter, Layer as _, Registry, reload};

use super::lines::Lines;

static LINES: OnceLock<Lines> = OnceLock::new();

#[derive(Clone, Copy, clap::ValueEnum)]
pub enum Format {
    Text,
    Json,
}

/// The filter of the log, to be changed.
pub struct Filter(Handle<EnvFilter, Registry>);

/// Waits for what is logged to be written, for a bounded time. To be called before the process ends.
pub fn flush() {
    if let Some(lines) = LINES.get() {
        lines.flush();
    }
}

/// Begins to log. Once in a process.
///
/// # Errors
/// The system gives no thread.
pub fn start(filter: EnvFilter, format: Format) -> io::Result<Filter> {
    let out = Lines::start()?;
    let _ = LINES.set(out.clone());
    let (filter, handle) = reload::Layer::new(filter);
    // To stderr with microseconds: stdout is for what the user asked for.
    let lines = tracing_subscriber::fmt::layer().with_timer(UtcTime::rfc_3339()).with_writer(out);
    let lines = match format {
        Format::Text => lines.with_ansi(io::IsTerminal::is_terminal(&io::stderr())).boxed(),
        Format::Json => lines.json().flatten_event(true).boxed(),
    };
    tracing_subscriber::registry().with(filter).with(lines).init();
    Ok(Filter(handle))
}

impl LogFilter for Filter {
    fn dropped_lines(&self) -> u64 {
        LINES.get().map_or(0, Lines::dropped)
    }

    fn get(&self) -> String {
        self.0.with_current(ToString::to_string).unwrap_or_default()
    }

    fn set(&self, filter: &str) -> Result<(), String> {
        let filter = EnvFilter::try_new(filter).map_err(|error| format!("'{filter}': {error}"))?;
        self.0.reload(filter).map_err(|error| error.to_string())
    }
}
