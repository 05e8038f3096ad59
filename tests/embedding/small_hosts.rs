//! Tests of nodes without any memory setting, in processes that may use little memory.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use coracle::config::Pin;
use coracle::error::ClientError;
use coracle::memory::MemoryLimit;
use coracle::{
    App, Client, Config, Context, Error, Kind, LocalCluster, LocalClusterConfig, Machine, Node,
    NodeBuilder, Shard, ShardId, Table, TableList, Tables, tables,
};
use rustix::process::{Resource, Rlimit, setrlimit};
use serde::{Deserialize, Serialize};

use crate::embedding::cluster::{open, until};
use crate::support::ports::Ports;
use crate::support::{child, scratch};

const MIB: u64 = 1 << 20;
const PAGE_BYTES: usize = 256 << 10;
const PAGES_PER_MIB: u32 = 4;
const PAGES: Table<u32, String> = Table::new("pages");
const OUT_OF_MEMORY: Error<String> = Error::NotApplied(ClientError::OutOfMemory);

#[derive(Serialize, Deserialize)]
enum Edit {
    Put(u32, String),
    Remove(u32),
}

/// Keeps its pages in a table.
#[derive(Default, Serialize, Deserialize)]
struct Site {}

impl Machine for Site {
    const TABLES: TableList = tables![PAGES];
    type Command = Edit;
    type Query = u32;
    type Reply = bool;
    type Error = String;

    fn apply(&mut self, cx: &mut Context<Self>, edit: Edit) -> Result<bool, String> {
        match edit {
            Edit::Put(number, page) => cx.insert(PAGES, &number, &page)?,
            Edit::Remove(number) => drop(cx.remove(PAGES, &number)?),
        }
        Ok(true)
    }

    fn query(&self, tables: &Tables, number: u32) -> Result<bool, String> {
        Ok(tables.get(PAGES, &number).is_some())
    }
}

/// Keeps its pages in a field, and does not report their size.
#[derive(Default, Serialize, Deserialize)]
struct Pile(Vec<String>);

impl Machine for Pile {
    const TABLES: TableList = tables![];
    type Command = Edit;
    type Query = u32;
    type Reply = bool;
    type Error = String;

    fn apply(&mut self, _: &mut Context<Self>, edit: Edit) -> Result<bool, String> {
        match edit {
            Edit::Put(_, page) => self.0.push(page),
            Edit::Remove(first) => self.0.truncate(first as usize),
        }
        Ok(true)
    }

    fn query(&self, _: &Tables, number: u32) -> Result<bool, String> {
        Ok((number as usize) < self.0.len())
    }
}

impl coracle::ReplayHints for Pile {
    fn frees_space(edit: &Edit) -> bool {
        matches!(edit, Edit::Remove(_))
    }
}

fn put(number: u32) -> Edit {
    Edit::Put(number, "x".repeat(PAGE_BYTES))
}

/// Adds pages, many at a time, until one is refused. Returns the number before that one, and the error.
fn fill<M>(shard: &Shard<M>) -> (u32, Error<String>)
where
    M: Machine<Command = Edit, Error = String>,
{
    const AT_ONCE: u32 = 32;
    for first in (0..4096 * PAGES_PER_MIB).step_by(AT_ONCE as usize) {
        let calls =
            Vec::from_iter((first..first + AT_ONCE).map(|number| shard.write(&put(number))));
        let results = Vec::from_iter(calls.into_iter().map(|call| call.wait()));
        for (number, result) in (first..).zip(results) {
            if let Err(error) = result {
                return (number, error);
            }
        }
    }
    panic!("4 GiB were accepted");
}

/// The ports and the directory of a cluster, which outlive its processes.
#[derive(Serialize, Deserialize)]
struct Place {
    port: u16,
    dir: PathBuf,
}

impl Place {
    /// Calls `test` with a new place. Its directory is on disk, because files in memory count for a cgroup.
    fn with(test: impl FnOnce(&Self)) {
        let (ports, dir) = (Ports::reserve(), scratch::on_disk());
        test(&Self { port: ports.base, dir: dir.path().to_owned() });
    }

    fn start(&self, nodes: u16, build: impl Fn(Config) -> NodeBuilder) -> (LocalCluster, Client) {
        let (port, data_dir) = (self.port, self.dir.clone());
        let layout = LocalClusterConfig { nodes, cores: 1, shards: 1, port, data_dir };
        let build = |mut config: Config| {
            (config.segment_mib, config.pin) = (16, Pin::Never);
            build(config)
        };
        let cluster = LocalCluster::start_with(&layout, build).unwrap();
        let client = cluster.client().timeout(Duration::from_secs(300)).connect().wait().unwrap();
        (cluster, client)
    }
}

/// The job of a child process.
#[derive(Clone, Copy, PartialEq, Serialize, Deserialize)]
enum Phase {
    Fill,
    StartAgain,
}

fn limit_data(mib: u64) {
    setrlimit(Resource::Data, Rlimit { current: Some(mib * MIB), maximum: Some(mib * MIB) })
        .unwrap();
}

/// A memory cgroup of version 1 or 2. Dropping it removes it.
struct Cgroup(PathBuf);

impl Cgroup {
    fn create(mib: u64) -> Self {
        let own = fs::read_to_string("/proc/self/cgroup").unwrap();
        // With version 2, a cgroup that has processes cannot limit its children.
        let (parent, file) = match own.lines().find_map(|line| line.split_once(":memory:")) {
            Some((_, path)) => (format!("/sys/fs/cgroup/memory{path}"), "memory.limit_in_bytes"),
            None => ("/sys/fs/cgroup".to_owned(), "memory.max"),
        };
        let path = Path::new(&parent).join(format!("coracle-test-{}", std::process::id()));
        fs::create_dir(&path).unwrap_or_else(|error| panic!("cannot create {path:?}: {error}"));
        let cgroup = Self(path);
        fs::write(cgroup.0.join(file), (mib * MIB).to_string()).unwrap();
        // Swap would hide an excess. A kernel without it lacks these files.
        for (file, value) in [("memory.swap.max", "0"), ("memory.swappiness", "0")] {
            let _ = fs::write(cgroup.0.join(file), value);
        }
        cgroup
    }
}

impl Drop for Cgroup {
    fn drop(&mut self) {
        if let Err(error) = fs::remove_dir(&self.0) {
            eprintln!("cannot remove the cgroup {}: {error}", self.0.display());
        }
    }
}

#[test]
#[ignore = "needs root and cgroups"]
fn a_node_in_a_cgroup_is_filled_refuses_writes_and_starts_again() {
    child::main(|(place, cgroup, phase): (Place, PathBuf, Phase)| {
        fs::write(cgroup.join("cgroup.procs"), std::process::id().to_string()).unwrap();
        let app = App::new().fixed("memory", Kind::of::<Site>(), 1);
        let app = app.fixed("disk", Kind::on_disk::<Site>(), 1);
        let build = |mut config: Config| {
            config.log_disk_mib = 2048;
            Node::for_app(config, &app)
        };
        let (cluster, client) = place.start(1, build);
        let [in_memory, on_disk] = [0, 1].map(|shard| open::<Site>(&client, ShardId(shard)));
        if phase == Phase::Fill {
            assert_eq!(fill(&in_memory).1, OUT_OF_MEMORY);
            assert_eq!(fill(&on_disk).1, Error::NotApplied(ClientError::NoSpace));
        }
        assert_eq!(in_memory.read(&(128 * PAGES_PER_MIB)).wait(), Ok(true));
        assert_eq!(on_disk.read(&(512 * PAGES_PER_MIB)).wait(), Ok(true));
        assert_eq!(in_memory.write(&Edit::Remove(0)).wait(), Ok(true));
        // The next start finds what a killed process leaves.
        std::mem::forget(cluster);
    });
    let cgroup = Cgroup::create(512);
    Place::with(|place| {
        for phase in [Phase::Fill, Phase::StartAgain] {
            child::output(&mut child::command(&(place, &cgroup.0, phase)));
        }
    });
}

#[test]
fn nodes_in_one_process_limit_a_machine_that_does_not_report_its_size() {
    child::main(|(place, phase): (Place, Phase)| {
        limit_data(1024);
        let app = App::new().fixed("pile", Kind::of::<Pile>().replayed_with_hints::<Pile>(), 1);
        let (cluster, client) = place.start(3, |config| Node::for_app(config, &app));
        let pile = open::<Pile>(&client, ShardId(0));
        if phase == Phase::Fill {
            assert_eq!(fill(&pile).1, OUT_OF_MEMORY);
            for node in cluster.handles() {
                node.snapshot(ShardId(0)).wait().unwrap();
            }
        }
        assert_eq!(pile.read(&(16 * PAGES_PER_MIB)).wait(), Ok(true));
        if phase == Phase::StartAgain {
            pile.write(&Edit::Remove(0)).wait().unwrap();
            until("room for a page", || pile.write(&put(0)).wait().ok());
        }
    });
    Place::with(|place| {
        for phase in [Phase::Fill, Phase::StartAgain] {
            child::output(&mut child::command(&(place, phase)));
        }
    });
}

#[test]
fn a_node_whose_data_exceeds_its_default_limit_serves_reads_repetitions_and_deletes() {
    child::main(|place: Place| {
        limit_data(960);
        let app = App::new().fixed("site", Kind::of::<Site>(), 1);
        // Such a log leaves the least limit, which is an eighth of the memory.
        let node = |mut config: Config| {
            config.log_memory_mib = 640;
            Node::for_app(config, &app)
        };
        let pages = 104 * PAGES_PER_MIB;
        {
            let unlimited = |config| node(config).memory_limit(MemoryLimit::new(0));
            let (_cluster, client) = place.start(1, unlimited);
            let site = open::<Site>(&client, ShardId(0));
            for number in 0..pages {
                site.write_with_id(number.to_string(), &put(number)).wait().unwrap();
            }
        }
        let (_cluster, client) = place.start(1, node);
        let site = open::<Site>(&client, ShardId(0));
        assert_eq!(site.read(&(pages - 1)).wait(), Ok(true));
        assert_eq!(site.write(&put(pages)).wait(), Err(OUT_OF_MEMORY));
        assert_eq!(site.write_with_id("7", &put(7)).wait(), Ok(true));

        let remove = |id: u32, number| site.write_with_id(id.to_be_bytes(), &Edit::Remove(number));
        // Deletes that free nothing must not fill the node with their ids.
        let refusal = (0..200).find_map(|round| {
            let calls = Vec::from_iter((0..500).map(|call| remove(500 * round + call, pages)));
            let results = Vec::from_iter(calls.into_iter().map(|call| call.wait()));
            results.into_iter().find_map(Result::err)
        });
        assert_eq!(refusal, Some(OUT_OF_MEMORY));
        for number in 0..pages / 2 {
            // The first deletes make up for those ids.
            let removed = match number {
                ..16 => site.write(&Edit::Remove(number)).wait(),
                _ => remove(!number, number).wait(),
            };
            assert_eq!(removed, Ok(true));
        }
        until("room for a page", || site.write(&put(0)).wait().ok());
    });
    Place::with(|place| drop(child::output(&mut child::command(place))));
}
