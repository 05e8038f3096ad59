//! The frame around every run: the options for its results, its output files and its exit code.
//!
//! A command checks its options, calls [`begin`], measures, and passes its results to [`record`].
//! When it returns, [`run`] writes the files.
//!
//! | the command returns | exit code | files |
//! |---|---|---|
//! | an error before [`begin`] | 2 | those of an earlier run stay |
//! | an error after [`begin`] | 1 | the results so far, with the error |
//! | success, after an interrupt | 130 | the results so far, marked as interrupted |
//! | success | 0 | the results |
//!
//! The state of a run belongs to the thread that calls [`run`].

mod limit;

use std::cell::RefCell;
use std::path::{Path, PathBuf};
use std::process::ExitCode;

use clap::Args;
use coracle::config::host_port;
use serde::Serialize;
use serde_json::{Value, json};

pub use self::limit::Limit;
use crate::flame::{Profile, Samples};
use crate::output::{self, JsonError, check_output};
use crate::page::{self, Page};
use crate::{environment, interrupt, report, scratch};

/// The exit code of a usage error, which clap also uses.
const USAGE_EXIT_CODE: u8 = 2;

/// The reason that a run has failed. The frame only reports it.
pub type Failure = Box<dyn std::error::Error + Send + Sync>;

/// The result of a run, or of one of its steps.
pub type Fallible<T = ()> = Result<T, Failure>;

/// The options that every run has.
#[derive(Args, Clone, Debug, Default)]
pub struct ReportArgs {
    /// Write the results to this file, for `compare`
    #[arg(long, global = true, value_name = "FILE", help_heading = "Report")]
    pub json: Option<PathBuf>,
    /// Write the results, with charts, to this HTML file
    #[arg(long, global = true, value_name = "FILE", help_heading = "Report")]
    pub html: Option<PathBuf>,
    /// Compare with the run in an earlier HTML report
    #[arg(long, global = true, value_name = "FILE", requires = "html", help_heading = "Report")]
    beside: Option<PathBuf>,
    /// Write a flame graph (SVG) of this program and of the nodes that it runs
    #[arg(long, global = true, value_name = "FILE", help_heading = "Report")]
    pub flamegraph: Option<PathBuf>,
    /// Also fail on a warning, or if a figure is beyond a scenario's limit
    #[arg(long, global = true, help_heading = "Report")]
    strict: bool,
}

#[derive(Default)]
struct State {
    args: ReportArgs,
    has_begun: bool,
    is_sampling: bool,
    results: Option<Value>,
    samples: Option<Samples>,
    /// Errors that fail the run without ending it.
    deferred: Vec<Failure>,
}

thread_local! {
    static STATE: RefCell<State> = RefCell::default();
}

/// Runs a command of `program`, and returns its exit code. Call this before starting any thread.
pub fn run(program: &str, args: &ReportArgs, command: impl FnOnce() -> Fallible) -> ExitCode {
    STATE.set(State { args: args.clone(), ..State::default() });
    let (page, ending) = match prepare(args) {
        Ok(page) => (page, command()),
        Err(error) => (None, Err(error)),
    };
    let (state, mut errors) = (STATE.take(), Vec::from_iter(ending.err()));
    errors.retain(|error| !error.is::<interrupt::Interrupted>());
    let has_begun = state.has_begun;
    if has_begun {
        state.write_files(page, &mut errors);
    }
    errors.iter().for_each(|error| eprintln!("{program}: {error}"));
    match errors.is_empty() {
        true if interrupt::is_requested() => interrupt::EXIT_CODE.into(),
        true => ExitCode::SUCCESS,
        false if has_begun => ExitCode::FAILURE,
        false => USAGE_EXIT_CODE.into(),
    }
}

fn prepare(args: &ReportArgs) -> Fallible<Option<Page>> {
    interrupt::watch()?;
    for path in [&args.json, &args.html, &args.flamegraph] {
        check_output(path.as_deref())?;
    }
    Ok(args.html.as_deref().map(|path| Page::begin(path, args.beside.as_deref())).transpose()?)
}

impl State {
    /// Writes the output files, which name the first of the `errors`. Adds its own errors.
    fn write_files(self, page: Option<Page>, errors: &mut Vec<Failure>) {
        errors.extend(self.deferred);
        if let Some((samples, path)) = self.samples.zip(self.args.flamegraph) {
            errors.extend(samples.write(&path).err().map(Into::into));
        }
        let reason = errors.first().map(|error| environment::hide_logins(&error.to_string()));
        if let Some(path) = self.args.json {
            let results = self.results.unwrap_or_else(|| json!({}));
            let written = output::write_json(&path, results, reason.as_deref());
            errors.extend(written.err().map(Into::into));
        }
        let alert = match reason {
            Some(reason) => {
                page::text(&format!("FAILED: {reason}\n"));
                Some(format!("Failed: {reason}"))
            }
            None => interrupt::is_requested().then(|| "Interrupted: partial results".to_owned()),
        };
        errors.extend(page.and_then(|page| page.finish(alert).err()).map(Into::into));
    }
}

/// Rejects malformed values of `--addr`, without looking up any name.
pub fn check_addresses(addresses: &[String]) -> Fallible {
    match addresses.iter().find(|it| host_port(it).is_none()) {
        Some(it) => Err(format!("--addr {} is not HOST:PORT", environment::hide_logins(it)).into()),
        None => Ok(()),
    }
}

/// Notes that the options are accepted. From now on, an error is a failed run.
pub fn begin() {
    output::release_outputs();
    STATE.with_borrow_mut(|state| state.has_begun = true);
}

/// Like [`begin`], for a run that keeps temporary data in `dir`. Fails if it cannot.
pub fn begin_in(dir: &Path) -> Result<(), JsonError> {
    scratch::scratch(dir)?;
    begin();
    Ok(())
}

/// Sets the results for `--json`.
pub fn record(results: &impl Serialize) {
    match serde_json::to_value(results) {
        Ok(results) => STATE.with_borrow_mut(|state| state.results = Some(results)),
        Err(error) => defer(error),
    }
}

/// Returns the results that were last recorded.
pub fn recorded() -> Value {
    STATE.with_borrow_mut(|state| state.results.take()).unwrap_or_default()
}

/// Records `results`, and returns `ending`. Ignores an error after an interrupt, which causes them.
pub fn conclude<E>(results: &impl Serialize, ending: Result<(), E>) -> Result<(), E> {
    record(results);
    if interrupt::is_requested() { Ok(()) } else { ending }
}

/// Makes the run fail at its end.
pub fn defer(error: impl Into<Failure>) {
    STATE.with_borrow_mut(|state| state.deferred.push(error.into()));
}

/// Returns true if the run has `--strict`.
pub fn is_strict() -> bool {
    STATE.with_borrow(|state| state.args.strict)
}

/// Prints a reason to doubt the results. With `--strict`, the run fails at its end.
pub fn warn(text: &str) {
    report::print(&format!("warning: {text}\n"));
    if is_strict() {
        defer(format!("--strict allows no warning: {text}"));
    }
}

/// Prints the figures, with `--strict` beside their limits. Fails if a check has failed, and with
/// `--strict` if a figure is beyond its limit.
pub fn judge(limits: &[Limit]) -> Fallible {
    if !limits.is_empty() {
        limit::table(limits, is_strict()).print_as_summary();
    }
    Ok(limit::verdict(limits, is_strict())?)
}

/// Returns true if the run has `--flamegraph`.
pub fn is_profiled() -> bool {
    STATE.with_borrow(|state| state.args.flamegraph.is_some())
}

/// Runs `work`, and samples this process meanwhile if the run has `--flamegraph`.
pub fn profiled<T>(work: impl FnOnce() -> T) -> T {
    let set_sampling = |on| STATE.with_borrow_mut(|it| std::mem::replace(&mut it.is_sampling, on));
    if !is_profiled() || set_sampling(true) {
        return work();
    }
    let profile = Profile::begin();
    let result = work();
    profile.and_then(Profile::finish).map_or_else(defer, add_samples);
    set_sampling(false);
    result
}

/// Adds samples to the flame graph.
pub fn add_samples(samples: Samples) {
    STATE.with_borrow_mut(|state| state.samples.get_or_insert_default().add(samples));
}
