//! Opens a log: recovers its content, and creates its handle and its driver.

use std::cell::RefCell;
use std::rc::Rc;

use crate::disk::Disk;
use crate::driver::Driver;
use crate::error::OpenError;
use crate::options::Options;
use crate::recovery::{Label, Recovery};
use crate::scan::{Scan, survey};
use crate::start::Found;
use crate::state::State;
use crate::types::Replay;
use crate::writer::Wal;

impl<D: Disk> Wal<D> {
    /// Opens or creates the log in `disk`, and passes its content to `replay`, oldest first.
    ///
    /// Everything that `replay` has received is durable when this returns. The log makes progress
    /// only while the [`Driver`] runs.
    ///
    /// # Errors
    /// [`OpenError`]; the caller must discard everything that `replay` has received.
    pub async fn open(
        disk: D,
        mut options: Options,
        replay: &mut dyn Replay,
    ) -> Result<(Self, Driver<D>, Recovery), OpenError> {
        if let Some(flaw) = options.flaw() {
            return Err(OpenError::Options(flaw));
        }
        let survey = survey(&disk, &options.log_id, options.segment_bytes).await?;
        let mut scan = Scan::new(&disk, &survey);
        let label = scan.run(replay).await?;
        sometimes!(recovery_torn_tail, label == Label::TornTail);
        sometimes!(recovery_damage_bounded, label == Label::Damage && scan.lost_to().is_none());
        if label == Label::Damage && !(options.start_on_damage || options.start_on_gaps) {
            return Err(OpenError::Damaged(scan.damage));
        }
        let (chain, trimmed) = (scan.chain(), scan.trimmed());
        let (newest, lost_to) = (scan.newest(), scan.lost_to());
        let (mut recovery, live) = scan.finish(label);
        recovery.generation += 1;
        let found = Found { survey, live, chain, trimmed, newest, lost_to };
        recovery.end = found.end();
        recovery.known_durable = recovery.known_durable.min(recovery.end);
        let start = found.begin(&disk, &mut options).await?;
        let state = Rc::new(RefCell::new(State::new(options, start)));
        let wal = Self { disk: disk.clone(), state };
        Ok((wal.clone(), Driver::new(disk, wal), recovery))
    }
}
