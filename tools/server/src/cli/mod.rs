//! The command line: argument parsing, logging and signal handling.

mod dev;
mod lines;
mod log;
mod notify;
mod restart;
mod security;
mod serve;
mod signals;
mod trim;

use std::error::Error;
use std::panic;
use std::process::ExitCode;
use std::sync::Arc;

use clap::{Parser, Subcommand};
use coracle::ConfigFile;
use coracle::admin::AdminOptions;
use coracle::error::{ConfigError, StartError};
use coracle::process::is_panic_contained;
use coracle_server::ServerConfig;
use coracle_server::manual::Generate;

#[derive(Parser)]
#[command(name = "coracle", version, about = "A replicated, sharded, durable key-value server")]
struct Cli {
    #[command(subcommand)]
    command: Command,
    #[command(flatten)]
    log: log::Options,
}

#[derive(Subcommand)]
enum Command {
    /// Run a whole cluster in this process, to try things out.
    Dev(Box<dev::Args>),
    /// Run one node of a cluster.
    Serve(Box<serve::Args>),
    /// Generate manual pages or shell completions.
    #[command(subcommand)]
    Generate(Generate),
}

/// Parses the command line and runs the command.
pub fn run() -> ExitCode {
    let cli = Cli::parse();
    coracle::process::tune_process();
    // The file may configure the log, so read it first. Anything that can log comes later.
    let path = match &cli.command {
        Command::Serve(args) => args.config.as_deref(),
        Command::Dev(_) | Command::Generate(_) => None,
    };
    let (mut file, server) = match path.map(ConfigFile::read_with::<ServerConfig>).transpose() {
        Ok(read) => read.unwrap_or_default(),
        Err(error) => return fail(&error.to_string()),
    };
    let logging = match cli.log.or_take_from(&mut file) {
        Ok(logging) => logging,
        Err(error) => return fail(&error.to_string()),
    };
    let filter = match log::parse_filter(&logging.log) {
        Ok(filter) => filter,
        Err(error) => return fail(&format!("--log (or CORACLE_LOG) {error}")),
    };
    // Block the signals before the log thread starts, so that it inherits the mask.
    if let Err(error) = signals::block() {
        return fail(&format!("SIGTERM and SIGINT can't be waited for: {error}"));
    }
    let log = match log::start(filter, logging.log_format) {
        Ok(log) => log,
        Err(error) => return fail(&format!("cannot start the logging thread: {error}")),
    };
    coracle::process::abort_on_panic();
    flush_on_panic();
    let admin = AdminOptions { log: Some(Arc::new(log)) };
    let result = match cli.command {
        Command::Dev(args) => dev::run(&args, &admin),
        Command::Serve(args) => serve::run(*args, file, server, &logging, admin),
        Command::Generate(what) => what.run::<Cli>().map_err(Into::into),
    };
    log::flush();
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => fail(&explain(&*error)),
    }
}

/// Returns the text of `error`, with the flags that remove its cause.
fn explain(error: &(dyn Error + 'static)) -> String {
    match error.downcast_ref() {
        Some(StartError::Config(ConfigError::OpenPorts(_))) => format!(
            "{error}. To close the ports, pass this node's certificates with --tls-dir, and a \
             password for clients with --requirepass-file"
        ),
        _ => error.to_string(),
    }
}

/// Flushes the log on a fatal panic, since the last lines may explain the cause.
fn flush_on_panic() {
    let next = panic::take_hook();
    panic::set_hook(Box::new(move |panic| {
        if !is_panic_contained() {
            log::flush();
        }
        next(panic);
    }));
}

fn fail(message: &str) -> ExitCode {
    eprintln!("coracle: {message}");
    ExitCode::FAILURE
}

/// Overrides a value from the configuration file if the flag was given.
fn set<T>(field: &mut T, flag: Option<T>) {
    if let Some(value) = flag {
        *field = value;
    }
}
