//! Begins to record a page, and writes it.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::PoisonError;

use super::{RUN, Run, html};
use crate::environment::{Environment, quoted};

/// A page that is being recorded.
pub struct Page {
    path: PathBuf,
    earlier: Option<Run>,
}

impl Page {
    /// Starts recording. Reads the page `beside` now, so that mistakes are reported before the run.
    pub fn begin(path: &Path, beside: Option<&Path>) -> io::Result<Self> {
        let read = |path: &Path| {
            let text = std::fs::read_to_string(path).map_err(|error| about(path, error))?;
            let run =
                html::parse(&text).ok_or_else(|| about(path, "not a page written by --html"))?;
            io::Result::Ok(Run { name: name_of(path), ..run })
        };
        let earlier = beside.map(read).transpose()?;
        *RUN.lock().unwrap_or_else(PoisonError::into_inner) = Some(Run::default());
        Ok(Self { path: path.to_owned(), earlier })
    }

    /// Writes the page.
    pub fn finish(self, alert: Option<String>) -> io::Result<()> {
        let run = RUN.lock().unwrap_or_else(PoisonError::into_inner).take().unwrap_or_default();
        let environment = Environment::current();
        let words = Vec::from_iter(environment.command_line.iter().map(|word| quoted(word)));
        let (command, machine) = (words.join(" "), environment.summary());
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
