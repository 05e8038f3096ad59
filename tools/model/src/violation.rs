//! The ways in which a scenario can fail.

#[derive(Clone, Copy, Debug, Hash, PartialEq)]
pub enum Kind {
    TwoLeaders,
    DifferentLogs,
    /// A committed entry has changed, or a node without it leads or can be elected.
    LostEntry,
    StaleRead,
    /// A log has two uncommitted configurations.
    TwoChanges,
    FreedVoter,
    NoProgress,
    /// Raft reports a fault, panics, or never stops sending.
    Fault,
    /// Any violation before the search has begun.
    Preparation,
}

#[derive(Clone, Debug, Hash, PartialEq)]
pub struct Violation {
    pub kind: Kind,
    pub description: String,
}

impl Kind {
    pub fn because(self, description: impl Into<String>) -> Violation {
        Violation { kind: self, description: description.into() }
    }
}
