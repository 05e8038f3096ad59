//! The file name `-`, which stands for standard input or output.

use std::fs::File;
use std::io::{self, IsTerminal as _};
use std::os::fd::AsFd;
use std::path::{Path, PathBuf};

use clap::builder::{PathBufValueParser, TypedValueParser};

use super::CtlError;
use super::new_file::NewFile;

pub(super) const STDIN: &str = "standard input";
const STDOUT: &str = "standard output";

pub(super) fn is_dash(path: &Path) -> bool {
    path.as_os_str() == "-"
}

/// Returns the parser for an argument that names a directory.
pub(super) fn directory() -> impl TypedValueParser<Value = PathBuf> {
    PathBufValueParser::new().try_map(|path| match is_dash(&path) {
        true => Err("this command needs a directory, and cannot use standard input or output"),
        false => Ok(path),
    })
}

/// Opens standard input for binary data.
pub(super) fn input() -> Result<File, CtlError> {
    if io::stdin().is_terminal() {
        return Err(CtlError::file(Path::new(STDIN), "this is a terminal; pipe a file into it"));
    }
    unbuffered(io::stdin(), STDIN)
}

fn unbuffered(stream: impl AsFd, name: &str) -> Result<File, CtlError> {
    let descriptor = stream.as_fd().try_clone_to_owned();
    descriptor.map(File::from).map_err(|error| CtlError::file(Path::new(name), error))
}

/// The destination of the data that a command writes.
pub(super) enum Output {
    File(NewFile),
    Stdout(File),
}

impl Output {
    pub(super) fn text(path: &Path) -> Result<Self, CtlError> {
        match is_dash(path) {
            true => unbuffered(io::stdout(), STDOUT).map(Self::Stdout),
            false => NewFile::create(path).map(Self::File),
        }
    }

    pub(super) fn binary(path: &Path) -> Result<Self, CtlError> {
        if is_dash(path) && io::stdout().is_terminal() {
            let advice = "this is a terminal; redirect the binary data to a file or a pipe";
            return Err(CtlError::file(Path::new(STDOUT), advice));
        }
        Self::text(path)
    }

    /// Returns the name to use in messages.
    pub(super) fn name(&self) -> &Path {
        match self {
            Self::File(file) => file.path(),
            Self::Stdout(_) => Path::new(STDOUT),
        }
    }

    pub(super) fn file(&self) -> &File {
        match self {
            Self::File(file) => file.file(),
            Self::Stdout(file) => file,
        }
    }

    /// Returns the error for a failed write. If the reader of a pipe has exited, ends the process
    /// instead, without a message.
    pub(super) fn failed(&self, error: io::Error) -> CtlError {
        if matches!(self, Self::Stdout(_)) && error.kind() == io::ErrorKind::BrokenPipe {
            std::process::exit(1);
        }
        CtlError::file(self.name(), error)
    }

    pub(super) fn finish(self) -> Result<(), CtlError> {
        match self {
            Self::File(file) => file.finish(&[]),
            Self::Stdout(_) => Ok(()),
        }
    }
}
