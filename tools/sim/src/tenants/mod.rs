//! Shards that are created and deleted during a run, by the real catalog and the real client.
//!
//! `clients` checks what users see, `replicas` follows what the cores hold, `machines` checks what
//! they apply, and `host` gives each node its kinds and its copy of the catalog.
//!
//! An id must belong to one name, a deleted shard must never return, and no acknowledged write may
//! be lost. The checks of frames and disks apply only to fixed shards.
//!
//! Faults spare a quorum of each created shard, but a shard can be founded on a damaged node or
//! moved there. If it loses its quorum that way, it is excused from the checks.

mod clients;
mod host;
mod machines;
mod moves;
mod nodes;
mod replicas;

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;

use coracle::App;
use coracle_base::{NodeId, ShardId};
use coracle_engine::core::CoreView;
use coracle_shard::directory::Directory;
use fastrand::Rng;

use self::clients::History;
use self::machines::Ledgers;
pub(crate) use self::nodes::Nodes;
use self::replicas::Replicas;
use crate::cluster::Cluster;
use crate::durable_model::AppFiles;
use crate::net::Net;
use crate::settings::Settings;
use crate::world::World;

/// Makes the application of a process that starts on a node.
pub(crate) type MakeApp = dyn Fn(NodeId) -> App;

/// The created shards of a run.
pub(crate) struct Tenants {
    pub(crate) world: World,
    pub(crate) net: Net,
    pub(crate) settings: Settings,
    zones: Vec<Option<u8>>,
    ledgers: Ledgers,
    /// If set, all shards have the kinds of this application, and their files are in `app_files`.
    make_app: Option<Box<MakeApp>>,
    /// False for an application that has only fixed shards.
    pub(crate) has_catalog: bool,
    app_files: RefCell<BTreeMap<(NodeId, ShardId), AppFiles>>,
    pub(crate) replicas: RefCell<Replicas>,
    /// The stored copy of the catalog on each node.
    directories: RefCell<BTreeMap<NodeId, Directory>>,
    history: RefCell<History>,
    /// Is called after each turn of each core.
    turn_watcher: Cell<Option<fn(&CoreView<'_>)>>,
    /// The number of clients that are working.
    pub(crate) running: Cell<usize>,
    /// Whether the files of the nodes have stopped failing.
    pub(crate) is_calm: Cell<bool>,
    /// Whether, during the faults, some jobs take as long as an election.
    pub(crate) has_long_jobs: Cell<bool>,
    rng: RefCell<Rng>,
}

impl Tenants {
    pub(crate) fn new(
        world: &World,
        net: &Net,
        settings: &Settings,
        zones: Vec<Option<u8>>,
        make_app: Option<Box<MakeApp>>,
    ) -> Rc<Self> {
        Rc::new(Self {
            world: world.clone(),
            net: net.clone(),
            settings: settings.clone(),
            zones,
            ledgers: Ledgers::default(),
            has_catalog: make_app.as_ref().is_none_or(|make| !make(NodeId(1)).kinds().is_empty()),
            make_app,
            app_files: RefCell::default(),
            replicas: RefCell::default(),
            directories: RefCell::default(),
            history: RefCell::default(),
            turn_watcher: Cell::default(),
            running: Cell::default(),
            is_calm: Cell::default(),
            has_long_jobs: Cell::default(),
            rng: RefCell::new(world.rng_for("tenants")),
        })
    }

    /// Gives `cluster` the shards of an application.
    pub(crate) fn of_app(
        world: &World,
        net: &Net,
        settings: &Settings,
        cluster: &RefCell<Cluster>,
        make: Box<MakeApp>,
    ) -> Rc<Self> {
        let tenants =
            Self::new(world, net, settings, vec![None; settings.nodes as usize], Some(make));
        cluster.borrow().checks.expect_outcomes();
        cluster.borrow_mut().created_shards = Nodes::new(&tenants);
        tenants
    }

    /// Has `watcher` called after each turn of each core.
    pub(crate) fn watch_turns(&self, watcher: fn(&CoreView<'_>)) {
        self.turn_watcher.set(Some(watcher));
    }

    /// Takes the first violation.
    pub(crate) fn take_wrong(&self) -> Option<String> {
        self.ledgers.lock().wrong.take()
    }

    /// Records a violation, unless damage has cost `shard` or the catalog its quorum.
    fn report(&self, shard: ShardId, message: String) {
        if !self.replicas.borrow().is_excused(shard) {
            self.ledgers.lock().wrong.get_or_insert(message);
        }
    }

    /// Returns the replication factor that `shard` was created with, if any.
    pub(crate) fn factor(&self, shard: ShardId) -> Option<usize> {
        self.directories.borrow().values().find_map(|directory| directory.get(shard))?.replicas
    }

    /// Returns the shards that have durable machines with files on `node`.
    pub(crate) fn with_files(&self, node: NodeId) -> Vec<ShardId> {
        let (ledgers, app_files) = (self.ledgers.lock(), self.app_files.borrow());
        let used = app_files.iter().filter(|(_, files)| files.applied().0 > 0);
        let places = ledgers.files.keys().chain(used.map(|(place, _)| place));
        places.filter(|(owner, _)| *owner == node).map(|(_, shard)| *shard).collect()
    }
}
