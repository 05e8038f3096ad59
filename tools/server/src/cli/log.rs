//! Logging to stderr, with a filter that can be changed through the admin port.
//!
//! Changing the filter briefly takes a lock, which may block a core that is logging. Disabled log
//! statements take no lock, because the filter's decision is cached at the call site.

use std::io;
use std::sync::OnceLock;

use clap::builder::{PossibleValuesParser, TypedValueParser};
use coracle::admin::LogFilter;
use coracle::config::{ConfigError, ConfigFile, LogFormat};
use tracing_subscriber::fmt::time::UtcTime;
use tracing_subscriber::layer::SubscriberExt as _;
use tracing_subscriber::reload::Handle;
use tracing_subscriber::util::SubscriberInitExt as _;
use tracing_subscriber::{EnvFilter, Layer as _, Registry, reload};

use super::lines::Lines;

static LINES: OnceLock<Lines> = OnceLock::new();

/// The filter to use if none is configured.
const DEFAULT_FILTER: &str = "info";

/// The log settings from the flags and the environment.
#[derive(Debug, Default, clap::Args)]
pub struct Options {
    /// Log filter, e.g. `info`, `debug`, `coracle_engine=trace` [default: info].
    #[arg(long, global = true, env = "CORACLE_LOG", value_name = "FILTER")]
    pub log: Option<String>,
    /// Format of the log on stderr [default: text].
    #[arg(long, global = true, env = "CORACLE_LOG_FORMAT", value_name = "FORMAT")]
    #[arg(value_parser = format_parser())]
    pub log_format: Option<LogFormat>,
}

/// The log settings in effect.
pub struct Settings {
    pub log: String,
    pub log_format: LogFormat,
}

impl Options {
    /// Takes the log settings out of `file`, and uses them or the defaults where an option is unset.
    pub fn or_take_from(self, file: &mut ConfigFile) -> Result<Settings, ConfigError> {
        if let Some(filter) = &file.log {
            check_filter(filter).map_err(|reason| file.error_at("log", reason))?;
        }
        Ok(Settings {
            log: self.log.or(file.log.take()).unwrap_or_else(|| DEFAULT_FILTER.to_owned()),
            log_format: self.log_format.or(file.log_format.take()).unwrap_or_default(),
        })
    }
}

fn format_parser() -> impl TypedValueParser<Value = LogFormat> {
    PossibleValuesParser::new(["text", "json"])
        .map(|name| if name == "json" { LogFormat::Json } else { LogFormat::Text })
}

fn check_filter(filter: &str) -> Result<(), String> {
    // Any other word would be taken for the name of a module, and would silence the log.
    let is_level = filter.parse::<tracing::level_filters::LevelFilter>().is_ok();
    let is_word = filter.bytes().all(|byte| byte.is_ascii_alphabetic());
    if is_word && !is_level && filter != "coracle" {
        return Err(format!("'{filter}' is not a level; use error, warn, info, debug or trace"));
    }
    parse_filter(filter).map(drop)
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
pub fn start(filter: EnvFilter, format: LogFormat) -> io::Result<Filter> {
    let out = Lines::start()?;
    let _ = LINES.set(out.clone());
    let (filter, handle) = reload::Layer::new(filter);
    // Log to stderr with microsecond timestamps. Stdout is reserved for command output.
    let lines = tracing_subscriber::fmt::layer().with_timer(UtcTime::rfc_3339()).with_writer(out);
    let lines = match format {
        LogFormat::Json => lines.json().flatten_event(true).boxed(),
        _ => lines.with_ansi(io::IsTerminal::is_terminal(&io::stderr())).boxed(),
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

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    #[test]
    fn a_bad_filter_in_the_file_is_refused_with_its_line() {
        for (text, start) in [
            ("\nlog = 'a=loud'", "log: 'a=loud': "),
            ("\nlog = 'warning'", "log: 'warning' is not a level"),
        ] {
            let mut file = ConfigFile::parse(text).unwrap();
            let error = Options::default().or_take_from(&mut file).err().unwrap().to_string();
            assert!(error.starts_with(start) && error.ends_with("(line 2)"), "{error}");
        }
    }
}
