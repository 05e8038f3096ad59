//! Tests of former names and paths.

use coracle::config::DetectorKind;
#[allow(deprecated, unused_imports, reason = "these paths only have to exist")]
use coracle::{
    AddMemberError, BATCH_BYTES_MAX, BATCH_COMMANDS_MAX, BATCH_REPLY_BYTES_MAX, BatchError,
    BufferedSnapshot, ChunkFull, ChunkSink, ClientError, ClientSession, ClusterEvent,
    ClusterIdentity, ClusterPhase, ClusterUuid, ConfigError, CoreCounters, CoreMetrics, CoreStatus,
    CredentialsError, DataDirError, DrainReport, FailureDetector, Fold, FollowerStatus, Histogram,
    HookCall, HookTimes, ImageBuffer, KernelVersion, Layer, LeaderHook, MemberRecord, MemberStatus,
    Membership, MemoryLimit, OpenError, PAYLOAD_BYTES_MAX, PayloadIter, Payloads, Pin,
    PreflightError, ProducerError, ProposeError, QueryError, Readiness, ReconfigureError,
    ReconfigureRefusal, RemoveMemberError, ReplayError, ReplicaStartError, Replies, ResolveError,
    Restore, Role, RuntimeError, Secret, SessionClient, SessionError, Sessions, Setting,
    SettingError, Settings, ShardMetrics, ShardStatus, SnapshotBuffer, SnapshotError,
    SnapshotOpenError, SnapshotRequestError, SnapshotStream, StartError, Subscription, SyncMethod,
    TierConfig, Timers, TransferError, TransferRefusal, UnknownSyncMethod, VoteResult, Waiting,
    WholeImage, abort_on_panic, restore_chunks, silence_request_panics, snapshot_chunks,
    tune_process,
};

#[test]
fn the_kind_of_detector_keeps_its_former_name() {
    use coracle::FailureDetector::Fixed;

    assert_eq!(Fixed, DetectorKind::Fixed);
    assert_eq!(coracle::config::FailureDetector::Phi, DetectorKind::Phi);
}
