//! Decides which calls of the file system fail.

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};

use super::Call;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// The call fails with this OS error.
    FailOnce(i32),
    /// The call fails with this OS error, and so does the first matching one on each other path.
    FailOncePerPath(i32),
    /// The call fails with this OS error, and so do the later ones that match the trigger.
    FailAll(i32),
    /// The call and all later ones fail without any effect, as if the process had died before it.
    Freeze,
}

/// The call at which a fault begins.
#[derive(Clone, Copy, Debug)]
pub struct Trigger {
    pub call: Call,
    /// The last components of the path. A `*` at the end of a component matches any text.
    pub path: &'static str,
    /// The number of matching calls that succeed first.
    pub skip: u64,
}

impl Trigger {
    fn matches(&self, call: Call, path: &Path) -> bool {
        let mut pairs = self.path.rsplit('/').zip(path.to_str().unwrap().rsplit('/'));
        call == self.call
            && pairs.all(|(pattern, name)| {
                pattern.strip_suffix('*').map_or(name == pattern, |start| name.starts_with(start))
            })
    }
}

/// The injected fault, and the number of calls that it has hit.
#[derive(Debug, Default)]
pub struct Faults {
    injected: Option<(Fault, Trigger)>,
    paths: BTreeSet<PathBuf>,
    pub failed: u64,
}

impl Faults {
    pub fn new(fault: Fault, trigger: Trigger) -> Self {
        Self { injected: Some((fault, trigger)), ..Self::default() }
    }

    pub fn is_frozen(&self) -> bool {
        self.failed > 0 && matches!(self.injected, Some((Fault::Freeze, _)))
    }

    pub fn check(&mut self, call: Call, path: &Path) -> io::Result<()> {
        let is_frozen = self.is_frozen();
        let Some((fault, trigger)) = &mut self.injected else { return Ok(()) };
        if !is_frozen && !trigger.matches(call, path) {
            return Ok(());
        }
        if trigger.skip > 0 {
            trigger.skip -= 1;
            return Ok(());
        }
        let error = match *fault {
            Fault::FailOnce(_) if self.failed > 0 => return Ok(()),
            Fault::FailOncePerPath(_) if !self.paths.insert(path.to_owned()) => return Ok(()),
            Fault::FailOnce(error) | Fault::FailOncePerPath(error) | Fault::FailAll(error) => error,
            Fault::Freeze => libc::EIO,
        };
        self.failed += 1;
        Err(io::Error::from_raw_os_error(error))
    }
}
