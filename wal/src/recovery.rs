//! The decision table that classifies the state of a log when it is opened.
//!
//! The scan walks the chain of batches until it breaks. Its findings at that point are the
//! [`Evidence`], which [`label`] looks up in [`TABLE`]:
//!
//! | files   | names      | the chain stops at | later batches say     | label      |
//! |---------|------------|--------------------|-----------------------|------------|
//! | none    |            |                    |                       | empty      |
//! | foreign |            |                    |                       | foreign    |
//! | newer   |            |                    |                       | newer      |
//! | ours    | missing    |                    |                       | damage     |
//! | ours    | unreadable |                    |                       | damage     |
//! | ours    | complete   |                    | it was durable        | damage     |
//! | ours    | complete   | closed             | nothing (none)        | clean end  |
//! | ours    | complete   | blank              | nothing (none)        | clean end  |
//! | ours    | complete   | broken             | nothing (none)        | torn tail  |
//! | ours    | complete   | blank, broken      | not known durable     | torn tail  |
//! | ours    | complete   | closed             | not known durable     | damage     |
//!
//! A segment's name and header are durable before it is used, and a separate file names the last
//! segment that was created. A crash therefore never explains a missing or unreadable segment.
//! Writes are pipelined, so a crash does explain a hole before later batches, unless one of those
//! batches records that the missing part was durable. A later batch found at the wrong position
//! also counts as such evidence, although it cannot be read as part of the log. No batch of a
//! generation follows the mark that closes it.

use std::fmt;

use crate::types::Lsn;

/// The kind of files in the directory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Files {
    /// No segments.
    None,
    /// Segments of this log.
    Ours,
    /// A segment of another log.
    Foreign,
    /// A segment of a newer format.
    Newer,
}

/// Whether all required segments are present.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Names {
    /// All segments are present.
    Complete,
    /// A segment is missing.
    Missing,
    /// A segment has no valid header, is shorter than its header states, or has unreadable blocks.
    Unreadable,
}

/// The content at the position where the next batch would start.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stop {
    /// No batch follows, and the last batch marks a clean close.
    Closed,
    /// No batch follows, and the log was not closed cleanly.
    Blank,
    /// Data follows, but it is not an intact batch that links to the previous one.
    Broken,
}

/// The evidence from valid batches after the point where the chain of batches breaks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Later {
    /// There are no later batches.
    Nothing,
    /// Later batches exist, but none records that the data at the break in the chain was durable.
    Pending,
    /// A later batch records that the data at the break in the chain was durable.
    Durable,
}

/// The scan's findings at the point where the chain of batches breaks.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Evidence {
    /// The kind of files in the directory.
    pub files: Files,
    /// Whether all segments are present.
    pub names: Names,
    /// The content at the position where the next batch was expected.
    pub stop: Stop,
    /// The evidence from later batches.
    pub later: Later,
}

/// The state in which a log was found.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Label {
    /// There was no log, so a new one was created.
    Empty,
    /// The log ends with its last intact batch.
    CleanEnd,
    /// The log ended with batches that a crash left incomplete. They were never acknowledged and
    /// are truncated.
    TornTail,
    /// Acknowledged records are damaged or missing. Opening fails unless the options allow this.
    Damage,
    /// The directory holds another log. Opening fails.
    Foreign,
    /// A newer version wrote the log. Opening fails.
    Newer,
}

/// A row of the recovery decision table. An empty list matches every value.
#[derive(Debug)]
pub struct Row {
    files: &'static [Files],
    names: &'static [Names],
    stop: &'static [Stop],
    later: &'static [Later],
    label: Label,
}

const OURS: &[Files] = &[Files::Ours];
const COMPLETE: &[Names] = &[Names::Complete];

/// The decision table. Exactly one row matches any evidence.
pub const TABLE: &[Row] = &[
    Row { files: &[Files::None], names: &[], stop: &[], later: &[], label: Label::Empty },
    Row { files: &[Files::Foreign], names: &[], stop: &[], later: &[], label: Label::Foreign },
    Row { files: &[Files::Newer], names: &[], stop: &[], later: &[], label: Label::Newer },
    Row { files: OURS, names: &[Names::Missing], stop: &[], later: &[], label: Label::Damage },
    Row { files: OURS, names: &[Names::Unreadable], stop: &[], later: &[], label: Label::Damage },
    Row { files: OURS, names: COMPLETE, stop: &[], later: &[Later::Durable], label: Label::Damage },
    Row {
        files: OURS,
        names: COMPLETE,
        stop: &[Stop::Closed, Stop::Blank],
        later: &[Later::Nothing],
        label: Label::CleanEnd,
    },
    Row {
        files: OURS,
        names: COMPLETE,
        stop: &[Stop::Broken],
        later: &[Later::Nothing],
        label: Label::TornTail,
    },
    Row {
        files: OURS,
        names: COMPLETE,
        stop: &[Stop::Blank, Stop::Broken],
        later: &[Later::Pending],
        label: Label::TornTail,
    },
    Row {
        files: OURS,
        names: COMPLETE,
        stop: &[Stop::Closed],
        later: &[Later::Pending],
        label: Label::Damage,
    },
];

impl Row {
    fn fits(&self, evidence: &Evidence) -> bool {
        fn any<T: PartialEq>(allowed: &[T], value: &T) -> bool {
            allowed.is_empty() || allowed.contains(value)
        }
        any(self.files, &evidence.files)
            && any(self.names, &evidence.names)
            && any(self.stop, &evidence.stop)
            && any(self.later, &evidence.later)
    }
}

/// Returns the label for the evidence.
pub fn label(evidence: Evidence) -> Label {
    let row = TABLE.iter().find(|row| row.fits(&evidence));
    row.expect("the table covers every combination of evidence, which a test checks").label
}

/// A range of the log, for error reports.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Extent {
    /// Name of the file in which the range starts.
    pub segment: String,
    /// Offset in that file at which the range starts.
    pub offset: u64,
    /// Log position at which the range starts.
    pub from: Lsn,
    /// Position at which the log resumes, or the end of the segment if it does not.
    pub to: Lsn,
}

impl fmt::Display for Extent {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { segment, offset, from, to } = self;
        let bytes = to.0.saturating_sub(from.0);
        write!(f, "{segment} from byte {offset} ({bytes} bytes, positions {from} to {to})")
    }
}

/// A report of the state in which a log was found when it was opened.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Recovery {
    /// The classification of the log.
    pub label: Label,
    /// End of the recovered part. New records are appended after it.
    pub end: Lsn,
    /// The highest position that the log itself records as durable. Recovered records after it may
    /// or may not have been acknowledged, and the same holds for records lost in a torn tail.
    pub known_durable: Lsn,
    /// Number of records passed to the visitor or covered by summaries.
    pub records: u64,
    /// Number of batches recovered, including batches without records.
    pub batches: u64,
    /// Total size of the recovered batches.
    pub bytes: u64,
    /// Number of segments that hold the recovered batches.
    pub segments: u64,
    /// Number of segments that were not read because the visitor accepted their summaries.
    pub summarized: u64,
    /// The truncated range, if the tail was torn. It lies after [`Recovery::known_durable`]. The
    /// log has no evidence that any of it was durable; otherwise it would be reported in
    /// [`Recovery::damage`].
    pub cut: Option<Extent>,
    /// The acknowledged ranges that are lost. Always empty without
    /// [`Options::start_on_damage`](crate::Options::start_on_damage) or
    /// [`Options::start_on_gaps`](crate::Options::start_on_gaps).
    pub damage: Vec<Extent>,
    /// The generation number, which increases each time the log is opened.
    pub generation: u64,
}

#[cfg(test)]
mod tests {
    use super::*;

    const FILES: [Files; 4] = [Files::None, Files::Ours, Files::Foreign, Files::Newer];
    const NAMES: [Names; 3] = [Names::Complete, Names::Missing, Names::Unreadable];
    const STOPS: [Stop; 3] = [Stop::Closed, Stop::Blank, Stop::Broken];
    const LATERS: [Later; 3] = [Later::Nothing, Later::Pending, Later::Durable];

    fn every_evidence() -> impl Iterator<Item = Evidence> {
        FILES.into_iter().flat_map(|files| {
            NAMES.into_iter().flat_map(move |names| {
                STOPS.into_iter().flat_map(move |stop| {
                    LATERS.into_iter().map(move |later| Evidence { files, names, stop, later })
                })
            })
        })
    }

    /// Computes the expected label independently of `TABLE`.
    fn expected(evidence: Evidence) -> Label {
        let Evidence { files, names, stop, later } = evidence;
        match files {
            Files::None => return Label::Empty,
            Files::Foreign => return Label::Foreign,
            Files::Newer => return Label::Newer,
            Files::Ours => {}
        }
        if names != Names::Complete || later == Later::Durable {
            return Label::Damage;
        }
        if stop == Stop::Closed {
            return if later == Later::Nothing { Label::CleanEnd } else { Label::Damage };
        }
        if stop == Stop::Blank && later == Later::Nothing {
            Label::CleanEnd
        } else {
            Label::TornTail
        }
    }

    #[test]
    fn every_combination_has_exactly_one_row_and_the_expected_label() {
        let mut seen = 0;
        for evidence in every_evidence() {
            let rows: Vec<&Row> = TABLE.iter().filter(|row| row.fits(&evidence)).collect();
            assert_eq!(rows.len(), 1, "{evidence:?}: {rows:?}");
            assert_eq!(label(evidence), expected(evidence), "{evidence:?}");
            seen += 1;
        }
        assert_eq!(seen, 4 * 3 * 3 * 3);
    }

    #[test]
    fn every_row_is_of_use() {
        for row in TABLE {
            assert!(every_evidence().any(|evidence| row.fits(&evidence)), "{row:?}");
        }
    }
}
