//! The kinds of problems, and what each means for the cluster and for a node's health checks.

use serde::{Serialize, Serializer};

/// The overall state of a cluster, from best to worst.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Status {
    /// There are no problems.
    Healthy,
    /// All nodes take part, but something needs attention.
    Warning,
    /// Writes work, but a node or a replica does not take part, or replicas differ.
    Degraded,
    /// Writes fail in some shards.
    Unavailable,
}

impl Status {
    /// Returns the name of the status, as in JSON.
    #[must_use]
    pub fn name(self) -> &'static str {
        ["healthy", "warning", "degraded", "unavailable"][self as usize]
    }
}

/// The effect of a problem on one node's health checks.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Severity {
    /// The node passes both checks.
    Warning,
    /// The node fails `/readyz`. A restart would not help.
    NotReady,
    /// The node also fails `/healthz`, and needs a restart.
    Failed,
}

/// A problem, with advice for the operator.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Problem {
    /// The kind.
    pub kind: Kind,
    /// The nodes that have the problem.
    pub nodes: Vec<u64>,
    /// The description.
    pub text: String,
    /// The suggested action.
    pub advice: String,
}

impl Problem {
    pub(super) fn new(
        kind: Kind,
        nodes: impl IntoIterator<Item = u64>,
        text: String,
        advice: impl Into<String>,
    ) -> Self {
        Self { kind, nodes: nodes.into_iter().collect(), text, advice: advice.into() }
    }

    /// Returns what the problem means for the health checks of `node`.
    #[must_use]
    pub fn severity_for(&self, node: u64) -> Severity {
        if self.nodes.contains(&node) { self.kind.row().2 } else { Severity::Warning }
    }
}

macro_rules! kinds {
    ($($(#[$doc:meta])* $kind:ident = $name:literal, $impact:ident, $severity:ident;)*) => {
        /// The kinds of problems, in the order in which they are shown.
        #[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
        pub enum Kind {
            $($(#[$doc])* $kind,)*
        }

        impl Kind {
            /// All kinds.
            pub const ALL: &[Self] = &[$(Self::$kind),*];

            fn row(self) -> (&'static str, Status, Severity) {
                match self {
                    $(Self::$kind => ($name, Status::$impact, Severity::$severity),)*
                }
            }
        }
    };
}

// Each row has the name, the effect on the cluster, and the effect on the node that has the problem.
kinds! {
    /// A node that was removed from the cluster is still running.
    Removed = "removed", Warning, NotReady;
    /// A certificate has expired.
    CertificateExpired = "certificate_expired", Degraded, NotReady;
    /// A node's certificate has the wrong host, authority or usage.
    CertificateInvalid = "certificate_invalid", Degraded, NotReady;
    /// A node has not found its cluster yet.
    NoCluster = "no_cluster", Degraded, NotReady;
    /// Too few voters of some shards are able to vote.
    NoQuorum = "no_quorum", Unavailable, NotReady;
    /// A node's data has reached its memory limit.
    MemoryFull = "memory_full", Unavailable, Warning;
    /// Nodes disagree about the time, and no majority decides.
    TimeDisputed = "time_disputed", Unavailable, Warning;
    /// A core does not respond.
    CoreHung = "core_hung", Degraded, Failed;
    /// The log of a core has failed.
    LogFailed = "log_failed", Degraded, Failed;
    /// The disk of a core does not respond.
    DiskStalled = "disk_stalled", Degraded, NotReady;
    /// A core refuses writes for lack of space.
    DiskFull = "disk_full", Degraded, Warning;
    /// A node's clock is far from those of the majority.
    ClockWrong = "clock_wrong", Degraded, Warning;
    /// No node reaches a member.
    NodeDown = "node_down", Degraded, Warning;
    /// Two running nodes are not connected.
    LinkDown = "link_down", Degraded, Warning;
    /// A connected member sends no report.
    NoReport = "no_report", Degraded, Warning;
    /// Replicas have stopped.
    ReplicasStopped = "replicas_stopped", Degraded, NotReady;
    /// Replicas vote, but their program cannot read what they have to apply.
    ReplicasSuspended = "replicas_suspended", Degraded, NotReady;
    /// Replicas differ. Their nodes stay ready, because all of them may be odd.
    ReplicasDiverged = "replicas_diverged", Degraded, Warning;
    /// Shards have enough voters, but no leader.
    NoLeader = "no_leader", Unavailable, NotReady;
    /// Replicas have no contact with their leader.
    NoContact = "no_contact", Degraded, NotReady;
    /// Replicas do not vote yet.
    ReplicasRecovering = "replicas_recovering", Degraded, NotReady;
    /// Replicas lack committed entries.
    ReplicasBehind = "replicas_behind", Degraded, NotReady;
    /// A voter of some shards is not a member of the cluster.
    FormerMember = "former_member", Degraded, Warning;
    /// Shards refuse writes until their feeds are trimmed.
    FeedFull = "feed_full", Warning, Warning;
    /// Shards keep many events, because a reader with a stored position has not read them.
    ReaderBehind = "reader_behind", Warning, Warning;
    /// Shards have met one of their limits, or keep refusing writes for another reason.
    WritesRefused = "writes_refused", Warning, Warning;
    /// The timers of some shards are overdue.
    TimersLate = "timers_late", Warning, Warning;
    /// Messages between shards do not get through.
    MessagesStuck = "messages_stuck", Warning, Warning;
    /// Replicas have skipped commands that they could not read.
    CommandsSkipped = "commands_skipped", Warning, Warning;
    /// Replicas would run commands again after a restart, although their kinds are not replayed.
    CommandsInLog = "commands_in_log", Warning, Warning;
    /// Machines that log outcomes have large fields, which each command encodes.
    LargeFields = "large_fields", Warning, Warning;
    /// The program cannot take some shards to its machine version. They keep serving.
    RehearsalFailed = "rehearsal_failed", Warning, Warning;
    /// The last snapshot of some replicas failed.
    SnapshotsFailing = "snapshots_failing", Warning, Warning;
    /// The scrub has found files that it can neither read nor have rebuilt.
    FilesUnreadable = "files_unreadable", Warning, Warning;
    /// A member keeps failing.
    Flapping = "flapping", Warning, Warning;
    /// A core is running out of disk space.
    DiskNearlyFull = "disk_nearly_full", Warning, Warning;
    /// A node's data is close to its memory limit.
    MemoryNearlyFull = "memory_nearly_full", Warning, Warning;
    /// A node has rejected a change to its certificate, password or user files.
    FileRejected = "file_rejected", Warning, Warning;
    /// A certificate expires soon.
    CertificateExpiring = "certificate_expiring", Warning, Warning;
}

impl Kind {
    /// Returns the name of the kind in JSON and in metrics.
    #[must_use]
    pub fn name(self) -> &'static str {
        self.row().0
    }

    /// Returns the best status that a cluster with such a problem can have.
    #[must_use]
    pub fn impact(self) -> Status {
        self.row().1
    }

    /// Returns whether a node that has such a problem cannot report it itself.
    #[must_use]
    pub fn is_seen_by_others(self) -> bool {
        matches!(self, Self::NodeDown | Self::NoReport | Self::FormerMember | Self::Flapping)
    }
}

impl Serialize for Kind {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(self.name())
    }
}
