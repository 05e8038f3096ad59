//! Names that existing programs import from the crate root. They are documented in their modules.
//! Do not add to this list.

#[doc(hidden)]
pub use crate::{
    batch::{PayloadIter, Payloads, Replies},
    compat::session_client::{SessionClient, SessionError},
    config::{FailureDetector, Pin, Secret, Setting, Settings, SyncMethod, TierConfig},
    error::{
        AddMemberError, BatchError, ClientError, ConfigError, CredentialsError, DataDirError,
        KernelVersion, OpenError, PreflightError, ProducerError, ProposeError, QueryError,
        ReconfigureError, ReconfigureRefusal, RemoveMemberError, ReplayError, ReplicaStartError,
        ResolveError, RuntimeError, SettingError, SnapshotOpenError, SnapshotRequestError,
        StartError, TransferError, TransferRefusal, UnknownSyncMethod,
    },
    hook::{HookCall, HookTimes, LeaderHook},
    limits::{BATCH_BYTES_MAX, BATCH_COMMANDS_MAX, BATCH_REPLY_BYTES_MAX, PAYLOAD_BYTES_MAX},
    membership::{MemberRecord, Membership, Readiness, VoteResult},
    memory::MemoryLimit,
    process::{abort_on_panic, silence_request_panics, tune_process},
    sessions::{ClientSession, Sessions},
    snapshot::{
        BufferedSnapshot, ChunkFull, ChunkSink, Restore, SnapshotBuffer, SnapshotError,
        SnapshotStream, restore_chunks, snapshot_chunks,
    },
    status::{
        ClusterEvent, ClusterIdentity, ClusterPhase, ClusterUuid, CoreCounters, CoreMetrics,
        CoreStatus, DrainReport, FollowerStatus, Histogram, Layer, MemberStatus, Role,
        ShardMetrics, ShardStatus, Subscription, Waiting,
    },
    timers::Timers,
};
#[doc(hidden)]
#[allow(deprecated)]
pub use coracle_engine::{Fold, ImageBuffer, WholeImage};
