//! Result files: checks their paths before a run, and writes JSON after it.

use std::fs::{self, File};
use std::io;
use std::os::unix::fs::FileTypeExt as _;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};

use serde_json::{Value, json};
use thiserror::Error;

use crate::environment::Environment;
use crate::interrupt;
use crate::scratch::ScratchError;

/// The output files that have been checked for the run that is about to begin.
static CLAIMED: Mutex<Vec<PathBuf>> = Mutex::new(Vec::new());

/// A file of the run cannot be written.
#[derive(Debug, Error)]
pub enum JsonError {
    /// The file cannot be created or written.
    #[error("cannot write the results to {path}: {source}")]
    Write {
        /// The file.
        path: String,
        /// The operating system error.
        source: io::Error,
    },
    /// The directory for temporary data is unusable.
    #[error(transparent)]
    Dir(#[from] ScratchError),
}

impl JsonError {
    /// Returns the error for a failed write to `path`.
    pub fn at(path: &Path, source: io::Error) -> Self {
        Self::Write { path: path.display().to_string(), source }
    }
}

/// Checks that a file can be written, and that no other output of the run goes to it. Call this
/// once for each output, before the run begins. Neither changes an existing file nor leaves a new
/// one.
///
/// # Errors
/// [`JsonError::Write`].
pub fn check_output(path: Option<&Path>) -> Result<(), JsonError> {
    let Some(path) = path else { return Ok(()) };
    let mut claimed = CLAIMED.lock().unwrap_or_else(PoisonError::into_inner);
    claim(path, &mut claimed).map_err(|source| JsonError::at(path, source))
}

/// Adds a writable file to `claimed`, unless it is there already. Outputs may share a pipe or a
/// device, where they do not replace each other.
fn claim(path: &Path, claimed: &mut Vec<PathBuf>) -> io::Result<()> {
    let existing = fs::metadata(path).ok().map(|file| file.file_type());
    // Closing a pipe would end its reader.
    if existing.is_some_and(|kind| kind.is_fifo()) {
        return Ok(());
    }
    File::options().create(true).append(true).open(path)?;
    let file = match existing {
        Some(kind) if !kind.is_file() => return Ok(()),
        // A deleted file that is still open, such as `/dev/stdout` can be, has no other name.
        Some(_) => path.canonicalize().unwrap_or_else(|_| path.to_owned()),
        None => path.canonicalize().and_then(|file| fs::remove_file(&file).map(|()| file))?,
    };
    if claimed.contains(&file) {
        let advice = "another output goes to the same file; give each output its own path";
        return Err(io::Error::new(io::ErrorKind::InvalidInput, advice));
    }
    claimed.push(file);
    Ok(())
}

/// Forgets the files that [`check_output`] has seen.
pub fn release_outputs() {
    CLAIMED.lock().unwrap_or_else(PoisonError::into_inner).clear();
}

/// Writes `results`, with the keys `environment` and, if they apply, `interrupted` and `error`. If
/// `results` is a list, each of its objects gets these keys.
///
/// # Errors
/// [`JsonError::Write`].
pub fn write_json(path: &Path, mut results: Value, error: Option<&str>) -> Result<(), JsonError> {
    add(&mut results, "environment", &json!(Environment::current()));
    if interrupt::is_requested() {
        add(&mut results, "interrupted", &json!(true));
    }
    if let Some(error) = error {
        add(&mut results, "error", &json!(error));
    }
    fs::write(path, format!("{results:#}\n")).map_err(|source| JsonError::at(path, source))
}

fn add(results: &mut Value, key: &str, value: &Value) {
    match results {
        Value::Object(object) => drop(object.insert(key.to_owned(), value.clone())),
        Value::Array(list) => list.iter_mut().for_each(|item| add(item, key, value)),
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn json_that_cannot_be_written_names_the_file() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("out.json");
        write_json(&path, json!([1, 2]), None).unwrap();
        assert_eq!(fs::read_to_string(&path).unwrap(), "[\n  1,\n  2\n]\n");
        let missing = dir.path().join("no/such/dir.json");
        let error = write_json(&missing, json!(1), None).unwrap_err().to_string();
        assert!(error.contains("no/such/dir.json"), "{error}");
    }

    #[test]
    fn objects_and_lists_keep_their_shape_and_get_the_environment() {
        let file = tempfile::NamedTempFile::new().unwrap();
        for (value, object) in [(json!({"ok": 1}), ""), (json!([{"ok": 1}]), "/0")] {
            write_json(file.path(), value, None).unwrap();
            let found: Value = serde_json::from_slice(&fs::read(file.path()).unwrap()).unwrap();
            let found = found.pointer(object).unwrap();
            assert_eq!(found["ok"], 1);
            assert_eq!(found["environment"]["version"], env!("CARGO_PKG_VERSION"));
            assert!(found["environment"]["machine"]["memory_mib"].as_u64() > Some(0), "{found}");
        }
    }

    #[test]
    fn checking_a_path_changes_nothing() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("out.json");
        claim(&path, &mut Vec::new()).unwrap();
        assert!(!path.exists());
        fs::write(&path, "earlier").unwrap();
        check_output(Some(&path)).unwrap();
        assert_eq!(fs::read_to_string(&path).unwrap(), "earlier");
        check_output(Some(dir.path())).unwrap_err();
        check_output(Some(&dir.path().join("no/out.json"))).unwrap_err();
    }

    #[test]
    fn outputs_may_share_a_device_but_not_a_file() {
        let (dir, mut claimed) = (tempfile::tempdir().unwrap(), Vec::new());
        std::os::unix::fs::symlink("out", dir.path().join("link")).unwrap();
        for name in ["out", "other", "/dev/null", "/dev/null"] {
            claim(&dir.path().join(name), &mut claimed).unwrap();
        }
        for name in ["out", "link"] {
            let error = claim(&dir.path().join(name), &mut claimed).unwrap_err();
            assert!(error.to_string().contains("the same file"), "{error}");
        }
    }
}
