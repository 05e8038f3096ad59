//! The state that the programs of a run share, and their connections to the cluster.

use std::cell::RefCell;
use std::time::Duration;

use bytes::Bytes;
use coracle::{Client, Error, Shard};
use fastrand::Rng;

use super::oracle::Oracle;
use crate::client_env;
use crate::env::SimEnv;
use crate::members::PEER_PORT;
use crate::settings::{Settings, log_uniform};
use crate::world::World;

pub(super) struct Context {
    pub(super) world: World,
    pub(super) settings: Settings,
    pub(super) oracle: Oracle,
    /// The first violation.
    wrong: RefCell<Option<String>>,
}

impl Context {
    pub(super) fn new(world: &World, settings: &Settings, oracle: Oracle) -> Self {
        let (world, settings) = (world.clone(), settings.clone());
        Self { world, settings, oracle, wrong: RefCell::default() }
    }

    /// Records the result of a program.
    pub(super) fn finish(&self, result: Result<(), String>) {
        self.wrong.replace_with(|first| first.take().or(result.err()));
    }

    pub(super) fn take_wrong(&self) -> Option<String> {
        self.wrong.take()
    }

    /// Connects to a random node, which serves the reads that need no leader.
    pub(super) async fn connect(&self, env: &SimEnv, rng: &mut Rng) -> Client {
        let timeout = 3 * self.settings.election_timeout();
        loop {
            let seed = (format!("n{}", rng.u32(1..=self.settings.nodes)), PEER_PORT);
            if let Ok(client) =
                client_env::connect(&self.world, env.clone(), vec![seed], timeout).await
            {
                return client;
            }
        }
    }

    /// Returns a handle to a random shard. This sends no request.
    pub(super) async fn draw_log(&self, client: &Client, rng: &mut Rng) -> Shard<Bytes> {
        let shard = rng.u32(..self.settings.shards);
        client.shard::<Bytes>(shard).await.expect("the cluster has this fixed shard")
    }

    /// Waits for up to an election timeout, and mostly for much less.
    pub(super) async fn pause(&self, rng: &mut Rng) {
        let ms = log_uniform(rng, 1, self.settings.election_timeout_ms);
        self.world.sleep(Duration::from_millis(ms)).await;
    }

    /// Returns `None` for an error that faults can cause, and a violation for any other error.
    pub(super) fn tolerate<T>(&self, result: Result<T, Error>) -> Result<Option<T>, String> {
        match result {
            Ok(value) => return Ok(Some(value)),
            Err(Error::Unknown(_)) => {}
            Err(error) if error.is_retryable() => self.world.story(|| format!("log: {error}")),
            Err(error) => return Err(format!("a call fails permanently: {error}")),
        }
        self.world.count("durable.log.call_failed");
        Ok(None)
    }
}
