//! [`Setup`]: the servers and the workload of a run, which its threads share.

use std::sync::Arc;
use std::time::Duration;

use coracle_resp::slots::SLOTS;

use super::ledger::Ledger;
use super::mix::Mix;
use super::topology::Topology;
use super::workload::{Codec, KeySpace};

/// The settings that all loads of a run have in common.
#[derive(Clone, Debug)]
pub struct Setup {
    /// Independent clients, over all threads.
    pub clients: u32,
    /// Commands that a client sends before it waits for replies.
    pub pipeline: usize,
    /// Threads that share the clients.
    pub threads: u32,
    /// Chooses the requests.
    pub mix: Arc<Mix>,
    /// Number of replicas that must have the writes of a batch on disk before the batch completes.
    pub waitaof: Option<u32>,
    /// The record of the writes, if the values read are verified.
    pub ledger: Option<Arc<Ledger>>,
    /// Reply timeout, after which the connection is closed.
    pub timeout: Duration,
    /// How long to retry a temporarily refused request.
    pub give_up: Duration,
    /// Seed for choosing keys.
    pub seed: u64,
    /// Whether to use the keys sequentially instead of at random, to fill a store.
    pub in_turn: bool,
    /// The keys.
    pub keys: Arc<KeySpace>,
    /// Encodes commands and decodes values.
    pub codec: Codec,
    /// The owner of each slot.
    pub topology: Arc<Topology>,
}

impl Setup {
    /// Returns the slot whose owner serves client number `client`. Clients are spread evenly over
    /// the slots, so each server gets clients in proportion to its slots.
    pub fn home_slot(&self, client: u32) -> u16 {
        let slot = (2 * u64::from(client) + 1) * SLOTS as u64 / (2 * u64::from(self.clients));
        u16::try_from(slot).expect("a client's number is less than their count")
    }
}
