//! Logging to stderr, with a filter that can be changed through the admin port.
//!
//! Changing the filter briefly takes a lock, which may block a core that is logging. Disabled log
//! statements take no lock, because the filter's decision is cached at the call site.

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

/// The filter to use if none is configured.
const DEFAULT_FILTER: &str = "info";

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, clap::ValueEnum, serde::Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Format {
    #[default]
    Text,
    Json,
}

/// The log settings from one source: the flags and the environment, or the configuration file.
#[derive(Debug, Default, PartialEq, Eq, clap::Args)]
pub struct Options {
    /// Log filter, e.g. `info`, `debug`, `coracle_engine=trace` [default: info].
    #[arg(long, global = true, env = "CORACLE_LOG", value_name = "FILTER")]
    pub log: Option<String>,
    /// Format of the log on stderr [default: text].
    #[arg(long, global = true, env = "CORACLE_LOG_FORMAT", value_name = "FORMAT")]
    pub log_format: Option<Format>,
}

/// The log settings in effect. They serialize as keys of the configuration file.
#[derive(serde::Serialize)]
pub struct Settings {
    pub log: String,
    pub log_format: Format,
}

impl Options {
    /// Takes each missing setting from `file`, or else uses its default.
    pub fn or(self, file: &Self) -> Settings {
        Settings {
            log: self.log.or(file.log.clone()).unwrap_or_else(|| DEFAULT_FILTER.to_owned()),
            log_format: self.log_format.or(file.log_format).unwrap_or_default(),
        }
    }
}

/// Parses a log filter. The error quotes the filter.
pub fn parse_filter(filter: &str) -> Result<EnvFilter, String> {
    EnvFilter::try_new(filter).map_err(|error| format!("'{filter}': {error}"))
}

/// A handle for changing the log filter.
pub struct Filter(Handle<EnvFilter, Registry>);

/// Waits a bounded time for pending log lines to be written. Call it before the process exits.
pub fn flush() {
    if let Some(lines) = LINES.get() {
        lines.flush();
    }
}

/// Sets up logging. Call it only once per process.
///
/// # Errors
/// Fails if the writer thread cannot be spawned.
pub fn start(filter: EnvFilter, format: Format) -> io::Result<Filter> {
    let out = Lines::start()?;
    let _ = LINES.set(out.clone());
    let (filter, handle) = reload::Layer::new(filter);
    // Log to stderr with microsecond timestamps. Stdout is reserved for command output.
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
        self.0.reload(parse_filter(filter)?).map_err(|error| error.to_string())
    }
}
