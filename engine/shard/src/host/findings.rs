//! [`Findings`]: what a replica's state machine has reported, and the core has not dealt with yet.

use std::borrow::Cow;

use coracle_base::LogIndex;

use super::{HostedMachine, Stopped};
use crate::limits::SAMPLES_PER_VISIT_MAX;
use crate::machine::digests::{Digest, Sample};
use crate::machine::versions::schema;
use crate::machine::versions::scope::Finding;

/// The digests of sampled results, and that of the whole state if it was asked for.
pub(crate) type Digests = (Vec<(LogIndex, Sample)>, Option<(LogIndex, Option<Digest>)>);

#[derive(Default)]
pub(super) struct Findings {
    digests: Digests,
    skips: Option<Skips>,
    /// The last limit that a command has met.
    limit: Option<Cow<'static, str>>,
}

/// The unchecked commands that a replica has skipped since it started.
#[derive(Clone)]
pub struct Skips {
    pub count: u64,
    pub first: LogIndex,
    pub last: LogIndex,
    /// Why the first one could not be read.
    pub reason: String,
}

impl Findings {
    fn add_sample(&mut self, index: LogIndex, sample: Sample) {
        if self.digests.0.len() < SAMPLES_PER_VISIT_MAX {
            self.digests.0.push((index, sample));
        }
    }

    fn add_skip(&mut self, index: LogIndex, reason: String) {
        let skips = self.skips.get_or_insert(Skips { count: 0, first: index, last: index, reason });
        (skips.count, skips.last) = (skips.count + 1, index);
    }
}

impl HostedMachine {
    /// Records what the machine has reported. Fails if that suspends it.
    pub fn note(&self, findings: Vec<Finding>) -> Result<(), Stopped> {
        let mut kept = self.0.findings.borrow_mut();
        for finding in findings {
            match finding {
                Finding::Sample(index, sample) => {
                    kept.get_or_insert_default().add_sample(index, sample)
                }
                Finding::Skipped(index, reason) => {
                    kept.get_or_insert_default().add_skip(index, reason)
                }
                Finding::OutdatedLog => self.0.has_outdated_log.set(true),
                Finding::Replayed(index) => self.0.last_replayed.set(index),
                Finding::LargeFields(bytes) => self.0.large_field_bytes.set(bytes),
                Finding::Limit(reason) => kept.get_or_insert_default().limit = Some(reason),
                Finding::Unreadable(cause) => {
                    return Err(self.suspend(&format!(
                        "{cause}; no data is lost: start this node with a program that can read it"
                    )));
                }
            }
        }
        Ok(())
    }

    /// Returns true if the replica has yet to ask for the snapshot that [`Finding::OutdatedLog`] wants.
    #[inline]
    pub fn has_outdated_log(&self) -> bool {
        self.0.has_outdated_log.get()
    }

    /// Like [`Self::has_outdated_log`], but true only once.
    pub fn take_outdated_log(&self) -> bool {
        self.0.has_outdated_log.take()
    }

    /// Returns the index of the last [`Finding::Replayed`], or 0.
    #[inline]
    pub fn last_replayed(&self) -> LogIndex {
        self.0.last_replayed.get()
    }

    /// Counts the entries up to `index` as replayed, although this process has not run them.
    pub fn presume_replayed(&self, index: LogIndex) {
        self.0.last_replayed.update(|last| last.max(index));
    }

    /// Returns the name of the machine and the size of its fields, while [`Finding::LargeFields`] holds.
    pub fn large_fields(&self) -> Option<(String, u64)> {
        let bytes = self.0.large_field_bytes.get()?;
        Some((schema::machine_name(&self.schema()).to_owned(), bytes.get().into()))
    }

    /// Brings [`Self::large_fields`] up to date after a machine in memory has run commands, which do not
    /// encode its fields.
    pub fn measure_fields(&self) {
        // The next visit handles a machine that has stopped.
        let _ = self.call("encoded its fields", |applier| applier.measure_fields());
    }

    /// Records the digest of the whole state at `index`.
    pub fn note_state(&self, index: LogIndex, digest: Option<Digest>) {
        self.0.findings.borrow_mut().get_or_insert_default().digests.1 = Some((index, digest));
    }

    /// Returns true if the machine has digests, skips or a limit to report.
    #[inline]
    pub fn has_findings(&self) -> bool {
        self.0.findings.borrow().is_some()
    }

    /// Takes the last limit that a command has met.
    #[inline]
    pub fn take_limit(&self) -> Option<Cow<'static, str>> {
        self.0.findings.borrow_mut().as_mut()?.limit.take()
    }

    /// Takes the digests that were collected since the last call.
    pub fn take_digests(&self) -> Digests {
        let mut kept = self.0.findings.borrow_mut();
        let digests = kept.as_mut().map(|it| std::mem::take(&mut it.digests));
        kept.take_if(|it| it.skips.is_none() && it.limit.is_none());
        digests.unwrap_or_default()
    }

    /// Returns the record of the commands that the machine has skipped, if any.
    pub fn skips(&self) -> Option<Skips> {
        self.0.findings.borrow().as_ref()?.skips.clone()
    }
}
