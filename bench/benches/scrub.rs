//! Measures what the scrub costs writers: `cargo bench -p coracle-bench --bench scrub`.
//!
//! Three nodes hold a store that is never written, and one that a client overwrites as fast as it can.
//! They restart with and without the scrub in turn, so that noise affects both alike. The scrub has
//! its default rate and no pauses, as on a large store.

use std::collections::VecDeque;
use std::error::Error;
use std::time::{Duration, Instant};

use coracle::{App, LocalClusterConfig, Node, Shard, ShardId, Store};

type Outcome<T> = Result<T, Box<dyn Error>>;

const PAIRS: u32 = 24;
const ROUND: Duration = Duration::from_secs(2);
const IN_FLIGHT: usize = 1024;
const KEYS: u64 = 100_000;

fn main() -> Outcome<()> {
    let dir = std::env::temp_dir().join(format!("coracle-scrub-{}", std::process::id()));
    let site =
        LocalClusterConfig { nodes: 3, cores: 1, ..LocalClusterConfig::on_free_ports(&dir)? };
    let result = compare(&site);
    let _ = std::fs::remove_dir_all(dir);
    result
}

fn compare(site: &LocalClusterConfig) -> Outcome<()> {
    let nodes = start(site, false)?;
    write(&open(&nodes, 0)?, 1000, |count| count < KEYS)?;
    stop(nodes)?;
    let mut ratios = Vec::new();
    for pair in 0..PAIRS {
        let scrubs_first = pair % 2 == 0;
        let ratio = round(site, scrubs_first)? / round(site, !scrubs_first)?;
        ratios.push(if scrubs_first { ratio.ln() } else { -ratio.ln() });
    }
    let pairs = f64::from(PAIRS);
    let mean = ratios.iter().sum::<f64>() / pairs;
    let variance = ratios.iter().map(|it| (it - mean).powi(2)).sum::<f64>() / (pairs - 1.0);
    let (kept, error) = (100.0 * mean.exp(), 100.0 * (variance / pairs).sqrt());
    println!("writers keep {kept:.1} % of their rate, with a standard error of {error:.1} %");
    Ok(())
}

/// Returns the writes per second.
fn round(site: &LocalClusterConfig, scrubs: bool) -> Outcome<f64> {
    let nodes = start(site, scrubs)?;
    let store = open(&nodes, 1)?;
    write(&store, 100, |count| count < KEYS / 4)?;
    let scrubbed = || futures_executor::block_on(nodes[0].handle().metrics())[0].scrubbed_bytes;
    let (before, began) = (scrubbed(), Instant::now());
    let writes = write(&store, 100, |_| began.elapsed() < ROUND)?;
    let seconds = began.elapsed().as_secs_f64();
    let (rate, read) = (writes as f64 / seconds, (scrubbed() - before) as f64 / seconds);
    println!("{rate:.0} writes/s beside a scrub of {:.1} MiB/s", read / f64::from(1 << 20));
    stop(nodes).map(|()| rate)
}

fn start(site: &LocalClusterConfig, scrubs: bool) -> Outcome<Vec<Node>> {
    let app = App::new().fixed("data", Store::new(), 2);
    let nodes = site.nodes().into_iter().map(|config| {
        let node = Node::for_app(config, &app).scrub_pause(Duration::ZERO);
        if scrubs { node.start() } else { node.scrub_mib_per_s(0).start() }
    });
    Ok(nodes.collect::<Result<_, _>>()?)
}

/// Stops the nodes so that the next round has no log to replay.
fn stop(nodes: Vec<Node>) -> Outcome<()> {
    for (node, shard) in nodes.iter().flat_map(|node| [(node, 0), (node, 1)]) {
        node.handle().snapshot(ShardId(shard)).wait()?;
    }
    std::thread::scope(|scope| nodes.into_iter().for_each(|node| _ = scope.spawn(|| node.stop())));
    Ok(())
}

fn open(nodes: &[Node], shard: u32) -> Outcome<Shard<Store>> {
    Ok(nodes[0].handle().client().connect().wait()?.shard(shard).wait()?)
}

/// Writes values of `bytes` for as long as `continues` says, and returns their number.
fn write(store: &Shard<Store>, bytes: usize, continues: impl Fn(u64) -> bool) -> Outcome<u64> {
    let (mut calls, mut count, value) = (VecDeque::new(), 0, vec![7; bytes]);
    while continues(count) {
        calls.push_back(store.put((count * 7919 % KEYS).to_be_bytes(), &value));
        count += 1;
        if calls.len() >= IN_FLIGHT {
            calls.drain(..IN_FLIGHT / 4).try_for_each(|call| call.wait().map(drop))?;
        }
    }
    calls.into_iter().try_for_each(|call| call.wait().map(drop))?;
    Ok(count)
}
