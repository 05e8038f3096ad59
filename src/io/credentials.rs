//! Secrets, and the files that hold certificates, passwords and users. The files are read at
//! startup and reloaded when they change.

use std::fmt;
use std::fs::File;
use std::io::Read as _;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::thread;

use arc_swap::ArcSwap;
use serde::{Deserialize, Serialize};
use subtle::ConstantTimeEq as _;
use thiserror::Error;

use crate::limits::{CREDENTIALS_FILE_BYTES_MAX, CREDENTIALS_RELOAD_INTERVAL, SECRET_BYTES_MAX};

/// An error in a certificate, key, password or user file.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
#[error("{}: {reason}", path.display())]
pub struct CredentialsError {
    /// The file.
    pub path: PathBuf,
    /// The cause. It never quotes a secret.
    pub reason: String,
}

impl CredentialsError {
    pub(crate) fn new(path: &Path, reason: impl ToString) -> Self {
        Self { path: path.to_owned(), reason: reason.to_string() }
    }
}

/// A password or token. `Debug` hides it, and comparisons are not vulnerable to timing attacks.
#[derive(Clone, Eq, Deserialize, Serialize)]
#[serde(transparent)]
pub struct Secret(String);

impl Secret {
    /// Reads a secret from a single-line file.
    ///
    /// # Errors
    /// Fails if the file is unreadable, is empty, or contains anything other than one valid secret.
    pub fn read(path: &Path) -> Result<Self, CredentialsError> {
        let secret = Self(read_text(path)?.trim_matches(['\r', '\n']).to_owned());
        let expected =
            format!("expected one line of 1 to {SECRET_BYTES_MAX} bytes with the secret");
        secret.is_valid().then_some(secret).ok_or_else(|| CredentialsError::new(path, expected))
    }

    /// Returns the secret text.
    #[must_use]
    pub fn expose(&self) -> &str {
        &self.0
    }

    pub(crate) fn is_valid(&self) -> bool {
        (1..=SECRET_BYTES_MAX).contains(&self.0.len()) && !self.0.contains('\n')
    }
}

impl From<String> for Secret {
    fn from(text: String) -> Self {
        Self(text)
    }
}

impl PartialEq for Secret {
    fn eq(&self, other: &Self) -> bool {
        sha256_hex(self.0.as_bytes())
            .as_bytes()
            .ct_eq(sha256_hex(other.0.as_bytes()).as_bytes())
            .into()
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Secret(..)")
    }
}

pub(crate) fn sha256_hex(bytes: &[u8]) -> String {
    let digest = aws_lc_rs::digest::digest(&aws_lc_rs::digest::SHA256, bytes);
    digest.as_ref().iter().map(|byte| format!("{byte:02x}")).collect()
}

/// Reads a text file and strips any byte-order mark.
pub(crate) fn read_text(path: &Path) -> Result<String, CredentialsError> {
    let mut bytes = Vec::new();
    File::open(path)
        .and_then(|file| file.take(CREDENTIALS_FILE_BYTES_MAX + 1).read_to_end(&mut bytes))
        .map_err(|error| CredentialsError::new(path, error))?;
    if bytes.len() as u64 > CREDENTIALS_FILE_BYTES_MAX {
        return Err(CredentialsError::new(
            path,
            format!("larger than {CREDENTIALS_FILE_BYTES_MAX} bytes"),
        ));
    }
    match String::from_utf8(bytes) {
        Ok(text) if !text.contains('\0') => Ok(text.trim_start_matches('\u{feff}').to_owned()),
        _ => Err(CredentialsError::new(
            path,
            "not UTF-8 text; save the file as UTF-8, and certificates and keys as PEM",
        )),
    }
}

/// A value that is reloaded when its files change. Reads are lock-free, so cores may use it.
pub(crate) type Reloaded<T> = Arc<ArcSwap<T>>;

/// Calls `load` now, and again on a background thread whenever one of `files` changes, until the
/// result is dropped. If a reload fails, the previous value stays in use.
pub(crate) fn watch<T: Send + Sync + 'static>(
    mut files: Vec<PathBuf>,
    load: impl Fn() -> Result<T, CredentialsError> + Send + 'static,
) -> Result<Reloaded<T>, CredentialsError> {
    // A pipe can be read only once, so reloading is impossible if any of the files is one.
    if !files.iter().all(|file| file.is_file()) {
        files.clear();
    }
    // Compare contents, not modification times: Kubernetes swaps symlinks, and some tools preserve
    // the time.
    let contents =
        |files: &[PathBuf]| -> Vec<_> { files.iter().map(|file| read_text(file)).collect() };
    let mut loaded = contents(&files);
    let value = Arc::new(ArcSwap::from_pointee(load()?));
    let Some(first) = files.first().cloned() else { return Ok(value) };
    let (weak, mut seen) = (Arc::downgrade(&value), loaded.clone());
    let follow = move || loop {
        thread::sleep(CREDENTIALS_RELOAD_INTERVAL);
        let Some(value) = weak.upgrade() else { return };
        // Reload only when two consecutive polls agree, to avoid loading a half-written file.
        let before = std::mem::replace(&mut seen, contents(&files));
        if seen == before && seen != loaded {
            loaded = before;
            match load() {
                Ok(new) => {
                    value.store(Arc::new(new));
                    tracing::info!(?files, "reloaded");
                }
                Err(error) => tracing::warn!("{error}; the previous contents stay in use"),
            }
        }
    };
    let started = thread::Builder::new().name("credentials".to_owned()).spawn(follow);
    started.map_err(|error| {
        CredentialsError::new(&first, format!("cannot watch the file: {error}"))
    })?;
    Ok(value)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn read(bytes: &[u8]) -> Result<Secret, CredentialsError> {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, bytes).unwrap();
        Secret::read(file.path())
    }

    #[test]
    fn a_secret_is_read_as_editors_save_it() {
        for saved in ["pass wörd", "pass wörd\n", "\u{feff}pass wörd\r\n\r\n"] {
            assert_eq!(read(saved.as_bytes()).unwrap().expose(), "pass wörd");
        }
        assert_eq!(format!("{:?}", read(b"hidden").unwrap()), "Secret(..)");
    }

    #[test]
    fn other_files_are_refused_with_the_cause() {
        let huge = vec![b'x'; CREDENTIALS_FILE_BYTES_MAX as usize + 1];
        for (saved, cause) in [
            (&b"\n"[..], "one line"),
            (b"a\nb", "one line"),
            (b"\xff\xfea\0", "UTF-8"),
            (&huge, "larger"),
        ] {
            assert!(read(saved).unwrap_err().reason.contains(cause), "{cause}");
        }
    }
}
