//! `serve`: runs one node of a cluster that another machine loads with `--addr`.

use std::io::{self, IsTerminal};
use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use coracle::config::{ConfigError, LogFormat};
use coracle::{ConfigFile, Node};
use tracing_subscriber::filter::Targets;
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::util::SubscriberInitExt;

use super::cluster::Define;
use crate::frame::{self, Fallible};
use crate::interrupt;

/// Options of `serve`.
#[derive(Args, Clone, Debug)]
pub struct ServeArgs {
    /// The node's configuration, in the TOML format of `coracle serve --config`
    #[arg(value_name = "FILE")]
    config: PathBuf,
}

/// Runs the node until Ctrl-C.
///
/// # Errors
/// Fails if the node cannot start.
pub fn run(args: &ServeArgs, app: Define<'_>) -> Fallible {
    let start = || -> Fallible<Node> {
        let builder = ConfigFile::read(&args.config)
            .and_then(|mut file| {
                start_logging(&mut file)?;
                Ok(Node::for_app(file.to_config()?, &app(file.config.shards)))
            })
            .map_err(|mut error| {
                // The message below names the file.
                if let ConfigError::File { path, .. } = &mut error {
                    *path = None;
                }
                error
            });
        let builder = builder?;
        frame::begin();
        Ok(builder.start()?)
    };
    let node = start().map_err(|reason| {
        format!("cannot start the node that {} describes: {reason}", args.config.display())
    })?;
    frame::profiled(|| {
        eprintln!("node {} is running; stop it with Ctrl-C", node.handle().id());
        while interrupt::sleep(Duration::from_secs(60)).is_ok() {}
    });
    node.stop();
    Ok(())
}

/// Takes the log settings out of `file`, unless the caller has set up logging already.
fn start_logging(file: &mut ConfigFile) -> Result<(), ConfigError> {
    let filter = file.log.as_deref().unwrap_or("warn").parse::<Targets>();
    let filter = filter.map_err(|error| file.error_at("log", error))?;
    let filtered = tracing_subscriber::registry().with(filter);
    let lines = tracing_subscriber::fmt::layer().with_writer(io::stderr);
    let lines = if io::stderr().is_terminal() { lines } else { lines.with_ansi(false) };
    let started = match file.log_format {
        Some(LogFormat::Json) => filtered.with(lines.json().flatten_event(true)).try_init(),
        _ => filtered.with(lines).try_init(),
    };
    if started.is_ok() {
        (file.log, file.log_format) = (None, None);
    }
    Ok(())
}
