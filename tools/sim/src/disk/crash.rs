//! Decides at random which non-durable changes survive a crash.

use std::collections::BTreeMap;

use coracle_wal::limits::BLOCK_BYTES;
use fastrand::Rng;

use super::image::{Page, SECTOR_BYTES, Sectors};

/// The outcome for a change that was not durable.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Fate {
    Keep,
    Lose,
    /// Each page is kept or lost independently.
    TornPages,
    /// Each sector is kept or lost independently.
    TornSectors,
}

/// The overall behavior of one crash.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Mood {
    KeepAll,
    LoseAll,
    Mixed,
}

/// The random choices of one crash.
pub(super) struct Fates<'r> {
    rng: &'r mut Rng,
    mood: Mood,
    /// The outcome of each operation, by number.
    drawn: BTreeMap<u64, Fate>,
    garbage: bool,
    /// Counts of the outcomes, for the event log.
    pub(super) kept: u64,
    pub(super) lost: u64,
    pub(super) torn: u64,
}

impl<'r> Fates<'r> {
    pub(super) fn new(rng: &'r mut Rng) -> Self {
        // One crash in ten keeps everything, and one in ten keeps nothing.
        let mood = match rng.u8(..10) {
            0 => Mood::KeepAll,
            1 => Mood::LoseAll,
            _ => Mood::Mixed,
        };
        Self { rng, mood, drawn: BTreeMap::new(), garbage: false, kept: 0, lost: 0, torn: 0 }
    }

    pub(super) fn with_garbage(self, garbage: bool) -> Self {
        Self { garbage, ..self }
    }

    /// Returns the outcome for the change made by operation `number`.
    pub(super) fn of(&mut self, number: u64) -> Fate {
        if let Some(fate) = self.drawn.get(&number) {
            return *fate;
        }
        let fate = match self.mood {
            Mood::KeepAll => Fate::Keep,
            Mood::LoseAll => Fate::Lose,
            Mood::Mixed => match self.rng.u8(..6) {
                0 | 1 => Fate::Keep,
                2 | 3 => Fate::Lose,
                4 => Fate::TornPages,
                _ => Fate::TornSectors,
            },
        };
        match fate {
            Fate::Keep => self.kept += 1,
            Fate::Lose => self.lost += 1,
            Fate::TornPages | Fate::TornSectors => self.torn += 1,
        }
        self.drawn.insert(number, fate);
        fate
    }

    /// Decides whether a change of a name or size is kept.
    pub(super) fn of_metadata(&mut self) -> bool {
        let kept = match self.mood {
            Mood::KeepAll => true,
            Mood::LoseAll => false,
            Mood::Mixed => self.rng.bool(),
        };
        if kept {
            self.kept += 1;
        } else {
            self.lost += 1;
        }
        kept
    }

    /// Returns the content and the sectors of a page write that reach stable storage.
    pub(super) fn tear(&mut self, page: &Page, sectors: Sectors, number: u64) -> (Page, Sectors) {
        match self.of(number) {
            Fate::Keep => (page.clone(), sectors),
            Fate::Lose => (page.clone(), 0),
            Fate::TornPages => (page.clone(), if self.rng.bool() { sectors } else { 0 }),
            Fate::TornSectors => {
                let kept = sectors & self.rng.u8(..);
                if !self.garbage || self.rng.bool() {
                    return (page.clone(), kept);
                }
                // Corrupt one sector, as if the crash interrupted its write.
                let spoilt = self.rng.usize(..BLOCK_BYTES / SECTOR_BYTES);
                if sectors & (1 << spoilt) == 0 {
                    return (page.clone(), kept);
                }
                let mut bytes = page.bytes().to_vec();
                let from = spoilt * SECTOR_BYTES;
                let start = from + self.rng.usize(..SECTOR_BYTES);
                self.rng.fill(&mut bytes[start..from + SECTOR_BYTES]);
                (Page::new(&bytes), kept | (1 << spoilt))
            }
        }
    }
}
