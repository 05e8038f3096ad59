//! Tests of clients that cannot reach the advertised addresses, name unknown shards or share threads.

use std::io::{Read as _, Write as _};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::{Duration, Instant};
use std::{fs, io, thread};

use bytes::{Bytes, BytesMut};
use coracle::error::ClientError;
use coracle::logs::Start;
use coracle::{App, Client, Consistency, Error, ShardId};
use coracle_engine::transport::wire::client::Response;

use crate::embedding::cluster::{Cluster, Fixture, open, quick_elections, until};
use crate::embedding::machines::counter;
use crate::support::ports::Ports;
use crate::support::wait::{self, SOON};

const HOST: &str = "127.0.0.1";

#[derive(Default)]
struct Traffic {
    accepted: AtomicUsize,
    open: AtomicUsize,
    is_over: AtomicBool,
}

/// Forwards reserved ports, which tests name by their offset. It changes the descriptions that pass
/// through, so that node *n* seems to advertise offset 3*n* + 6.
struct Gateway {
    ports: Ports,
    traffic: Arc<Traffic>,
    listeners: Vec<(u16, thread::JoinHandle<()>)>,
}

impl Gateway {
    fn new() -> Self {
        Self { ports: Ports::reserve(), traffic: Arc::default(), listeners: Vec::new() }
    }

    /// Forwards a port to `core` of the nodes at these positions, in turn.
    fn forward(&mut self, offset: u16, cluster: &Cluster, nodes: &[usize], core: u16) {
        let members = &cluster.configs[0].members;
        let targets: Vec<_> = nodes.iter().map(|at| members[*at].peer_port + core).collect();
        let (base, traffic) = (self.ports.base, self.traffic.clone());
        let listener = TcpListener::bind((HOST, base + offset)).unwrap();
        let accept = move || {
            for target in targets.into_iter().cycle() {
                let (near, _) = listener.accept().unwrap();
                if traffic.is_over.load(Ordering::SeqCst) {
                    break;
                }
                traffic.accepted.fetch_add(1, Ordering::SeqCst);
                let Ok(far) = TcpStream::connect((HOST, target)) else { continue };
                traffic.open.fetch_add(1, Ordering::SeqCst);
                let traffic = traffic.clone();
                thread::spawn(move || {
                    relay(&near, &far, base);
                    traffic.open.fetch_sub(1, Ordering::SeqCst);
                });
            }
        };
        self.listeners.push((base + offset, thread::spawn(accept)));
    }

    fn client(&self, offsets: &[u16]) -> Client {
        let seeds = offsets.iter().map(|offset| format!("{HOST}:{}", self.ports.base + offset));
        Client::builder(seeds).timeout(SOON).connect().wait().unwrap()
    }

    fn wait_until_open_at_most(&self, count: usize) {
        let open = || self.traffic.open.load(Ordering::SeqCst);
        until("connections to close", || (open() <= count).then_some(()));
    }
}

impl Drop for Gateway {
    fn drop(&mut self) {
        self.traffic.is_over.store(true, Ordering::SeqCst);
        for (port, listener) in self.listeners.drain(..) {
            drop(TcpStream::connect((HOST, port)));
            drop(listener.join());
        }
    }
}

fn relay(mut near: &TcpStream, mut far: &TcpStream, base: u16) {
    thread::scope(|scope| {
        scope.spawn(move || {
            drop(io::copy(&mut near, &mut far));
            drop(far.shutdown(Shutdown::Both));
        });
        let (mut received, mut buffer) = (BytesMut::new(), [0; 4096]);
        while let Ok(count @ 1..) = far.read(&mut buffer) {
            received.extend_from_slice(&buffer[..count]);
            let mut out = BytesMut::new();
            while let Some((id, mut response)) = Response::decode(&mut received).unwrap() {
                if let Response::Description(peer) = &mut response {
                    for record in &mut peer.members.records {
                        record.peer_port = base + 3 * record.id.0 as u16 + 6;
                    }
                }
                response.encode(id, &mut out);
            }
            drop(near.write_all(&out));
        }
        drop(near.shutdown(Shutdown::Both));
    });
}

fn write_to_all_shards(client: &Client) {
    for shard in (0..client.shards()).map(ShardId) {
        open::<Bytes>(client, shard).write("").wait().unwrap();
    }
}

#[test]
fn forwarded_ports_and_load_balancers_lead_to_every_core() {
    let Fixture { cluster, .. } = &Fixture::start(3, counter());
    let (mut tunnels, mut balancer) = (Gateway::new(), Gateway::new());
    for core in 0..3_u16 {
        let nodes: Vec<usize> = (usize::from(core)..3).collect();
        balancer.forward(core, cluster, &nodes, core);
        for at in nodes {
            tunnels.forward(3 * at as u16 + core, cluster, &[at], core);
        }
    }
    let mut one_port = Gateway::new();
    one_port.forward(0, cluster, &[0, 1, 2], 0);
    for (mut gateway, seeds) in [(tunnels, vec![0, 3, 6]), (balancer, vec![0]), (one_port, vec![0])]
    {
        // The address of node 2 is silent, that of node 3 leads to node 1, and all others refuse.
        let _silent = TcpListener::bind((HOST, gateway.ports.base + 12)).unwrap();
        gateway.forward(15, cluster, &[0], 0);
        let client = gateway.client(&seeds);
        write_to_all_shards(&client);
        gateway.wait_until_open_at_most(6);
    }
}

#[test]
fn a_port_that_cannot_be_reached_is_named_and_causes_few_dials() {
    let mut cluster = Cluster::new(2, 2).with(|config| config.cores = 1);
    drop(cluster.start_app(&App::new().fixed("counter", counter(), 2)));
    cluster.stop(1);
    let (mut gateway, began) = (Gateway::new(), Instant::now());
    gateway.forward(0, &cluster, &[0], 0);
    let client = gateway.client(&[0]).with_timeout(Duration::from_millis(300));
    let port = format!(":{} (core 0 of node 2)", gateway.ports.base + 12);
    wait::until("the advice", SOON, || {
        let mut calls = Vec::from_iter((0..200).map(|_| client.propose(ShardId(1), "")));
        let error = calls.pop().unwrap().wait().unwrap_err().to_string();
        (error.contains(&port) && error.contains("forward")).then_some(()).ok_or(error)
    });
    let dials = gateway.traffic.accepted.load(Ordering::SeqCst);
    assert!(dials as u128 <= 5 + began.elapsed().as_millis() / 50, "{dials} dials");
}

#[track_caller]
fn assert_unknown(client: &Client, shard: ShardId) {
    let unknown = ClientError::UnknownShard { shard, shards: client.shards() };
    assert_eq!(client.propose(shard, "").wait().unwrap_err(), unknown);
    let (shard, unknown) = (open::<Bytes>(client, shard), Error::NotApplied(unknown));
    assert_eq!(shard.write("").wait().unwrap_err(), unknown);
    for consistency in [Consistency::Linearizable, Consistency::Stale] {
        assert_eq!(shard.with_consistency(consistency).read("").wait().unwrap_err(), unknown);
    }
    assert_eq!(shard.read_feed(Start::First).wait().unwrap_err(), unknown);
}

#[test]
fn a_cluster_without_kinds_has_no_created_shards() {
    let Fixture { client, .. } = &Fixture::start(1, counter());
    assert_unknown(client, ShardId(ShardId::CATALOG.0 + 1));
}

#[test]
fn a_shard_is_unknown_only_until_it_is_created() {
    let mut cluster = Cluster::new(3, 1).with(quick_elections);
    let creator =
        cluster.start_app(&App::new().fixed("total", counter(), 1).kind("counter", counter()));
    let client = cluster.client();
    let mut next = ShardId(ShardId::CATALOG.0 + 1);
    for name in ["a", "b", "c"] {
        assert_unknown(&client, next);
        let shard = creator.create::<Bytes>(name, "counter").wait().unwrap().id();
        open::<Bytes>(&client, shard).write("").wait().unwrap();
        next = ShardId(shard.0 + 1);
    }
    assert_unknown(&client, ShardId(u32::MAX));
}

#[test]
fn clients_share_threads_and_close_their_own_sockets() {
    let Fixture { cluster, .. } = &Fixture::start(1, counter());
    let mut gateway = Gateway::new();
    gateway.forward(0, cluster, &[0], 0);
    let mut clients: Vec<_> = (0..32).map(|_| gateway.client(&[0])).collect();
    until("at most 16 threads", || {
        let tasks = fs::read_dir("/proc/self/task").unwrap().flatten();
        let names = tasks.filter_map(|task| fs::read_to_string(task.path().join("comm")).ok());
        (names.filter(|name| name == "coracle-client\n").count() <= 16).then_some(())
    });
    clients.truncate(16);
    gateway.wait_until_open_at_most(16);
    write_to_all_shards(&clients[0]);
}
