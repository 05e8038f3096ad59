//! The error for all files with credentials.

use std::path::{Path, PathBuf};

use thiserror::Error;

/// An error in a certificate, key, password or user file.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
#[error("{}: {reason}", path.display())]
#[non_exhaustive]
pub struct CredentialsError {
    /// The file.
    pub path: PathBuf,
    /// The cause. It never quotes a secret.
    pub reason: String,
}

impl CredentialsError {
    /// Creates an error about the file at `path`.
    pub fn new(path: &Path, reason: impl ToString) -> Self {
        Self { path: path.to_owned(), reason: reason.to_string() }
    }
}
