//! [`Denials`]: how often a node has refused a certificate.

use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

/// The counters of a node, since its start. All ports and cores share them.
#[derive(Debug, Default)]
pub struct Denials {
    connections: AtomicU64,
    requests: AtomicU64,
}

impl Denials {
    /// Counts a connection that was refused for its certificate or token, or for the lack of TLS.
    pub fn count_connection(&self) {
        self.connections.fetch_add(1, Relaxed);
    }

    /// Counts a request that an application's certificate does not permit.
    pub fn count_request(&self) {
        self.requests.fetch_add(1, Relaxed);
    }

    /// Returns the number of connections that were denied.
    pub fn connections(&self) -> u64 {
        self.connections.load(Relaxed)
    }

    /// Returns the number of requests that were denied.
    pub fn requests(&self) -> u64 {
        self.requests.load(Relaxed)
    }
}
