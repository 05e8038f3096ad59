//! Runs a command while its page is recorded, and reports how it ended.

use std::error::Error;
use std::io;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::PoisonError;

use clap::Args;

use super::{RUN, Run, html};
use crate::environment::{self, Environment};
use crate::{interrupt, output};

/// The options of the HTML report.
#[derive(Args, Clone, Debug)]
pub struct PageArgs {
    /// Also write the results, with charts, to this HTML file
    #[arg(long, global = true, value_name = "FILE", help_heading = "Report")]
    pub html: Option<PathBuf>,
    /// Compare with the run in an earlier HTML report
    #[arg(long, global = true, value_name = "FILE", requires = "html", help_heading = "Report")]
    beside: Option<PathBuf>,
}

/// Runs a command of `program`, and returns its exit code. Call this before starting any thread.
///
/// Watches for interrupts, and writes the page even if the command fails. An error is printed, and
/// recorded in the page and in the JSON that the command has written.
pub fn run_command(
    program: &str,
    args: &PageArgs,
    run: impl FnOnce() -> Result<(), Box<dyn Error>>,
) -> ExitCode {
    let errors = match begin(args) {
        Ok(page) => finish(page, run()),
        Err(error) => vec![error],
    };
    for error in &errors {
        eprintln!("{program}: {error}");
    }
    if !errors.is_empty() {
        ExitCode::FAILURE
    } else if interrupt::is_requested() {
        interrupt::EXIT_CODE.into()
    } else {
        ExitCode::SUCCESS
    }
}

fn begin(args: &PageArgs) -> Result<Option<Page>, Box<dyn Error>> {
    interrupt::watch()?;
    args.html.as_deref().map(|path| Page::begin(path, args.beside.as_deref())).transpose()
}

/// Completes the output files. Returns the error of the command, and those of the files.
fn finish(page: Option<Page>, result: Result<(), Box<dyn Error>>) -> Vec<Box<dyn Error>> {
    let mut errors = Vec::from_iter(result.err());
    let mut alert = interrupt::is_requested().then(|| "Interrupted: partial results".to_owned());
    if let Some(error) = errors.first() {
        let reason = environment::hide_logins(&error.to_string());
        super::text(&format!("FAILED: {reason}\n"));
        alert = Some(format!("Failed: {reason}"));
        errors.extend(output::record_failure(&reason).err().map(Into::into));
    }
    // A mistake in the options must not cost the page of an earlier run.
    let page = page.filter(|page| errors.is_empty() || output::has_begun() || !page.path.is_file());
    errors.extend(page.and_then(|page| page.finish(alert).err()).map(Into::into));
    errors
}

/// A page that is being recorded.
struct Page {
    path: PathBuf,
    earlier: Option<Run>,
}

impl Page {
    /// Starts recording. Checks both paths now, so that mistakes are reported before the run.
    fn begin(path: &Path, beside: Option<&Path>) -> Result<Self, Box<dyn Error>> {
        let read = |path: &Path| {
            let text = std::fs::read_to_string(path).map_err(|error| about(path, error))?;
            let run =
                html::parse(&text).ok_or_else(|| about(path, "not a page written by --html"))?;
            io::Result::Ok(Run { name: name_of(path), ..run })
        };
        let earlier = beside.map(read).transpose()?;
        output::check_output(Some(path))?;
        *RUN.lock().unwrap_or_else(PoisonError::into_inner) = Some(Run::default());
        Ok(Self { path: path.to_owned(), earlier })
    }

    /// Writes the page.
    fn finish(self, alert: Option<String>) -> io::Result<()> {
        let run = RUN.lock().unwrap_or_else(PoisonError::into_inner).take().unwrap_or_default();
        let environment = Environment::current();
        let (command, machine) = (environment.command_line.join(" "), environment.summary());
        let run = Run { name: name_of(&self.path), command, machine, alert, ..run };
        std::fs::write(&self.path, html::render(&run, self.earlier.as_ref()))
            .map_err(|error| about(&self.path, error))
    }
}

fn name_of(path: &Path) -> String {
    path.file_stem().unwrap_or_default().display().to_string()
}

fn about(path: &Path, reason: impl std::fmt::Display) -> io::Error {
    io::Error::other(format!("{}: {reason}", path.display()))
}
