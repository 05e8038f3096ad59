//! Reloads values when their files change.

use std::path::PathBuf;
use std::sync::Arc;
use std::thread;

use arc_swap::{ArcSwap, ArcSwapOption};

use super::{CredentialsError, read_text};
use crate::limits::CREDENTIALS_RELOAD_INTERVAL;

/// A value that is reloaded when its files change. Reads are lock-free, so cores may use it.
pub type Reloaded<T> = Arc<ArcSwap<T>>;

/// The reason why the files on disk are not in use, if there is one.
pub type Rejection = Arc<ArcSwapOption<CredentialsError>>;

/// Calls `load` now, and again on a background thread whenever one of `files` changes, until the
/// result is dropped. If a reload fails, the previous value stays in use and `rejection` is set.
pub fn watch<T: Send + Sync + 'static>(
    files: Vec<PathBuf>,
    rejection: Rejection,
    load: impl Fn() -> Result<T, CredentialsError> + Send + 'static,
) -> Result<Reloaded<T>, CredentialsError> {
    let watcher = Watcher::new(files);
    let value = Arc::new(ArcSwap::from_pointee(load()?));
    watcher.spawn(&value, move |watcher, value| {
        watcher.poll(|| load().map(|new| value.store(Arc::new(new))));
        rejection.store(watcher.rejected().cloned().map(Arc::new));
    })?;
    Ok(value)
}

/// Files are compared by contents, not by modification time: Kubernetes swaps symlinks, and some
/// tools preserve the time.
type Contents = Vec<Result<String, CredentialsError>>;

/// Decides when to reload a set of files, and logs the outcome.
pub struct Watcher {
    files: Vec<PathBuf>,
    is_reloadable: bool,
    retries: bool,
    /// The contents at the last poll.
    seen: Contents,
    /// The contents at the last attempt to load them.
    tried: Contents,
    rejected: Option<CredentialsError>,
}

impl Watcher {
    /// Creates a watcher. Call this before the first load, so that no change is missed.
    pub(crate) fn new(files: Vec<PathBuf>) -> Self {
        // A pipe can be read only once, so reloading is impossible if any of the files is one.
        let is_reloadable = files.iter().all(|file| file.is_file());
        if files.len() > 1 && files.iter().any(|file| file.exists() && !file.is_file()) {
            tracing::info!(?files, "these will not be reloaded, because one is not a regular file");
        }
        let seen = if is_reloadable { contents(&files) } else { Vec::new() };
        Self { files, is_reloadable, retries: false, tried: seen.clone(), seen, rejected: None }
    }

    /// Retries rejected files at every poll, for files that can become valid as time passes.
    pub(crate) fn with_retries(self) -> Self {
        Self { retries: true, ..self }
    }

    /// Returns the reason why the files on disk are not in use, if any.
    pub(crate) fn rejected(&self) -> Option<&CredentialsError> {
        self.rejected.as_ref()
    }

    /// Reads the files, and calls `reload` if they have changed.
    pub(crate) fn poll(&mut self, reload: impl FnOnce() -> Result<(), CredentialsError>) {
        if !self.is_reloadable {
            return;
        }
        let before = std::mem::replace(&mut self.seen, contents(&self.files));
        let has_changed = self.seen != self.tried;
        let is_due = has_changed || self.retries && self.rejected.is_some();
        // Reload only when two consecutive polls agree, to avoid loading a half-written file.
        if !is_due || self.seen != before {
            return;
        }
        self.tried = before;
        let rejected = reload().err();
        match &rejected {
            None => tracing::info!(files = ?self.files, "reloaded"),
            Some(error) if has_changed || rejected != self.rejected => {
                coracle_wal::log_warn!("{error}; the previous contents stay in use");
            }
            Some(_) => {}
        }
        self.rejected = rejected;
    }

    /// Calls `step` on a background thread at the polling interval, until `owner` is dropped.
    pub(crate) fn spawn<T: Send + Sync + 'static>(
        mut self,
        owner: &Arc<T>,
        mut step: impl FnMut(&mut Self, &T) + Send + 'static,
    ) -> Result<(), CredentialsError> {
        let Some(first) = self.files.first().cloned() else { return Ok(()) };
        let owner = Arc::downgrade(owner);
        let follow = move || loop {
            thread::sleep(CREDENTIALS_RELOAD_INTERVAL);
            let Some(owner) = owner.upgrade() else { return };
            step(&mut self, &owner);
        };
        let started = thread::Builder::new().name("credentials".to_owned()).spawn(follow);
        started.map(drop).map_err(|error| {
            CredentialsError::new(&first, format!("cannot watch the file: {error}"))
        })
    }
}

fn contents(files: &[PathBuf]) -> Contents {
    files.iter().map(|file| read_text(file)).collect()
}
