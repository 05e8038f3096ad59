//! `serve`: runs one node of a cluster that another machine loads with `--addr`.

use std::io;
use std::path::PathBuf;
use std::time::Duration;

use clap::Args;
use coracle::{ConfigFile, Node};
use tracing_subscriber::filter::LevelFilter;

use super::cluster::{Machines, StartError};
use super::error::HarnessError;
use crate::flame::Profile;
use crate::interrupt;
use crate::report::{begin_run, check_output};

/// Options of `serve`.
#[derive(Args, Clone, Debug)]
pub struct ServeArgs {
    /// The node's configuration, in the TOML format of `coracle serve --config`
    #[arg(value_name = "FILE")]
    config: PathBuf,
    /// Write a flame graph (SVG) of the node to this file when it stops
    #[arg(long, value_name = "FILE")]
    flamegraph: Option<PathBuf>,
}

/// Runs the node until Ctrl-C.
///
/// # Errors
/// Fails if the node cannot start, or the flame graph cannot be written.
pub fn run(args: &ServeArgs, machines: impl Machines) -> Result<(), HarnessError> {
    check_output(args.flamegraph.as_deref())?;
    begin_run(None)?;
    // The node warns about settings that it cannot use. The caller may have set up logging already.
    let _ = tracing_subscriber::fmt()
        .with_max_level(LevelFilter::WARN)
        .with_writer(io::stderr)
        .try_init();
    let start = || -> Result<Node, StartError> {
        let builder = ConfigFile::read(&args.config)
            .and_then(|file| file.apply_to(Node::builder(file.config.clone(), machines)))
            .map_err(|mut error| {
                // `HarnessError` names the file.
                error.path = None;
                error
            });
        Ok(builder?.start()?)
    };
    let node =
        start().map_err(|reason| HarnessError::Serve { path: args.config.clone(), reason })?;
    let profile = args.flamegraph.as_deref().map(Profile::start).transpose()?;
    eprintln!("node {} is running; stop it with Ctrl-C", node.handle().id());
    while interrupt::sleep(Duration::from_secs(60)).is_ok() {}
    let written = profile.map_or(Ok(()), Profile::write);
    node.stop();
    Ok(written?)
}
