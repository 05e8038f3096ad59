//! Bounds of a node, with their reasons. The log and the engine have their own.

use std::time::Duration;

/// Cores of one node: as many as there are ports to give them and machines to run them.
pub const CORES_MAX: u16 = 256;

/// Shards of a cluster: each needs a slot range of its own in the Redis Cluster presentation.
pub const SHARDS_MAX: u32 = 16_384;

pub use coracle_engine::limits::MEMBERS_MAX;

/// How often host names of members are looked up again: they may move.
pub const MEMBERS_RESOLVE_INTERVAL: Duration = Duration::from_secs(10);

/// How soon an address book that could not be stored is stored again, and how soon a node says again what others
/// have wrong about it.
pub const MEMBERS_RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// How soon a core whose mailbox was full is told again of a change of the members.
pub const MEMBERS_TELL_INTERVAL: Duration = Duration::from_millis(5);

/// How long nodes that a blank one does not know have to reach it before it founds a cluster: they try every second.
pub const FOUND_AFTER: Duration = Duration::from_secs(2);

/// The same where all nodes are on one machine, and try more often.
pub const FOUND_AFTER_LOCAL: Duration = Duration::from_millis(300);

/// How often a node without a cluster looks whether it is to found one.
pub const FOUND_LOOK_INTERVAL: Duration = Duration::from_millis(20);

/// A node that has found no cluster for this long says why.
pub const FOUND_REPORT_AFTER: Duration = Duration::from_secs(3);

/// Files beside a data directory that are looked at for other nodes of the cluster.
pub const NEIGHBOURS_MAX: usize = 1000;

/// How long a stopping node waits for its services to answer what is in flight.
pub const DRAIN_TIMEOUT: Duration = Duration::from_secs(3);

/// How often a starting node waits for the disk to finish the writes of a process that was killed, ten seconds each.
pub const EARLIER_WRITES_WAITS: u32 = 30;

/// Default time for a request of a [`Client`](crate::Client): enough for a silent leader and several elections.
pub const CLIENT_TIMEOUT: Duration = Duration::from_secs(10);

/// Longest timeout of a client.
pub const CLIENT_TIMEOUT_MAX: Duration = Duration::from_secs(24 * 60 * 60);

/// Time in which a dropped client closes its sessions.
pub const CLIENT_CLOSE_TIMEOUT: Duration = Duration::from_secs(1);

/// Memory for the unfinished requests of a client.
pub const CLIENT_QUEUE_BYTES_MAX: usize = 256 << 20;

/// The share of that memory that a request counts for besides its payload.
pub const CLIENT_REQUEST_BYTES: usize = 1 << 10;

/// Requests that a client has in flight to one shard; further ones wait in its queue.
pub const CLIENT_REQUESTS_PER_SHARD_MAX: usize = 512;

/// Bytes that may wait for one connection of a client before further requests back off.
pub const CLIENT_UNSENT_BYTES_MAX: usize = 16 << 20;

/// Size of the ordered proposals that a client has in flight to one shard; further ones wait in its queue.
pub const CLIENT_ORDERED_BYTES_MAX: usize = 8 << 20;

/// Interval at which a client checks whether an upgrade has finished, so that it can send ordered entries.
pub const CLIENT_UPGRADE_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Default number of unacknowledged commands of a [`Producer`](crate::Producer).
pub const PRODUCER_IN_FLIGHT: usize = 64 << 10;

/// Size of the unacknowledged commands at which a producer waits, with 4 bytes for each.
pub const PRODUCER_BYTES_MAX: usize = 8 << 20;

/// Commands at which a batch of a producer is full.
pub const PRODUCER_BATCH_COMMANDS: usize = 16 << 10;

/// Size at which a batch of a producer is full.
pub const PRODUCER_BATCH_BYTES: usize = 512 << 10;

// A full batch has room for one more command of any size, and for the session header of each.
const _: () = assert!(
    PRODUCER_BATCH_BYTES + crate::PAYLOAD_BYTES_MAX + 32 * PRODUCER_BATCH_COMMANDS
        <= crate::BATCH_BYTES_MAX
        && PRODUCER_BATCH_COMMANDS <= crate::BATCH_COMMANDS_MAX
);

/// Batches that a producer has in flight.
pub const PRODUCER_BATCHES_MAX: usize = 16;

/// A batch is small if this many of its size would not fill the producer's window.
pub const PRODUCER_BATCHES_PER_WINDOW: usize = 4;

/// Batches in flight from which on a producer lets a small batch grow, unless its caller waits.
pub const PRODUCER_SMALL_BATCHES_MAX: usize = 2;

/// Shortest pause between two attempts of a client.
pub const CLIENT_PAUSE_MIN: Duration = Duration::from_millis(2);

/// Longest pause between two attempts of a client: short beside an election.
pub const CLIENT_PAUSE_MAX: Duration = Duration::from_millis(100);

/// Interval between the points of the live page.
pub const MONITOR_INTERVAL: Duration = Duration::from_secs(2);

/// Time that the live page looks back.
pub const MONITOR_HISTORY: Duration = Duration::from_secs(300);

/// Time after which a core that has not reported its metrics counts as hanging; below the usual timeout of a scrape.
pub const MONITOR_ANSWER_TIMEOUT: Duration = Duration::from_secs(3);

/// Time in which an HTTP request has to arrive.
pub const MONITOR_REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// Longest HTTP request. Browsers send the cookies of all ports of a host.
pub const MONITOR_REQUEST_BYTES_MAX: usize = 64 << 10;

/// Headers of an HTTP request.
pub const MONITOR_HEADERS_MAX: usize = 100;

/// Largest file with certificates or users; the bundle of all public authorities has a quarter of this.
pub const CREDENTIALS_FILE_BYTES_MAX: u64 = 1 << 20;

/// Interval between looks at such files. A change takes effect after two.
pub const CREDENTIALS_RELOAD_INTERVAL: Duration = Duration::from_secs(1);

/// Longest password or token.
pub const SECRET_BYTES_MAX: usize = 1024;

/// TLS handshakes under way at one port. They use the descriptors that are kept from clients.
pub const TLS_HANDSHAKES_MAX: usize = 128;

/// Time for a TLS handshake.
pub const TLS_HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

/// Time for a TLS handshake while others wait for its place.
pub const TLS_HANDSHAKE_TIMEOUT_CROWDED: Duration = Duration::from_secs(2);

/// Shortest time between two warnings of one port about refused connections.
pub const TLS_REPORT_INTERVAL: Duration = Duration::from_secs(1);

/// Most bytes that a connection encrypts for one send, or takes in one receive.
pub const TLS_BATCH_BYTES: usize = 64 << 10;

/// Smallest receive buffer for TLS records.
pub const TLS_RECEIVE_BYTES_MIN: usize = 4 << 10;
