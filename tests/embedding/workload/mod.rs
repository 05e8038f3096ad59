//! An application with every kind of shard, and a client that writes to it and checks the results.
//!
//! `.ci/build-releases` also builds this directory as a program of the last release. It can therefore
//! use only that release's API and dependencies, and nothing from the other tests.

#![cfg_attr(not(test), allow(missing_docs, reason = "the items are public only for the tests"))]

pub mod album;
pub mod check;
pub mod control;
mod ledger;
pub mod node;
pub mod writer;

use std::net::SocketAddr;
use std::path::PathBuf;
use std::time::Duration;

use coracle::Client;
use serde::{Deserialize, Serialize};

pub type Outcome<T = ()> = Result<T, Box<dyn std::error::Error + Send + Sync>>;

/// Outlasts any outage in the tests.
const TIMEOUT: Duration = Duration::from_secs(90);

/// The job of a process, which takes requests at the address `control`.
#[derive(Deserialize, Serialize)]
pub enum Role {
    Node { id: u64, members: Vec<String>, data_dir: PathBuf, control: SocketAddr, has_albums: bool },
    Writer { number: u64, peers: Vec<SocketAddr>, control: SocketAddr },
}

pub fn run(role: Role) {
    tracing_subscriber::fmt().with_ansi(false).init();
    let outcome = match role {
        Role::Node { id, members, data_dir, control, has_albums } => {
            node::run(id, &members, data_dir, control, has_albums)
        }
        Role::Writer { number, peers, control } => writer::run(number, &peers, control),
    };
    outcome.unwrap();
}

pub fn connect(peers: &[SocketAddr]) -> Outcome<Client> {
    Ok(Client::builder(peers.to_vec()).timeout(TIMEOUT).connect().wait()?)
}

#[cfg(not(test))]
fn main() {
    run(serde_json::from_str(&std::env::args().nth(1).unwrap()).unwrap());
}
