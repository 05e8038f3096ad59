//! Tests of a node with many shards on disk: its memory, its files and its metrics.

use std::fs;
use std::time::Duration;

use coracle::error::ClientError;
use coracle::{
    App, Context, Emits, Error, Kind, Machine, Node, Shard, Table, TableList, Tables, tables,
};
use rustix::process::{Resource, Rlimit, setrlimit};

use super::tallies::Typed;
use crate::embedding::cluster::{Cluster, until};
use crate::support::wait::{self, SOON};
use crate::support::{child, http};

const PAGES: Table<u64, String> = Table::new("pages");
const PAGE_BYTES: usize = 16 << 10;

/// A command adds a page and an event.
#[derive(Default, serde::Serialize, serde::Deserialize)]
struct Tenant;

impl Emits for Tenant {
    type Event = u64;
}

impl Machine for Tenant {
    const TABLES: TableList = tables![PAGES];
    type Command = u64;
    type Query = ();
    type Reply = usize;
    type Error = String;

    fn apply(&mut self, cx: &mut Context<Self>, page: u64) -> Result<usize, String> {
        cx.insert(PAGES, &page, &"x".repeat(PAGE_BYTES))?;
        Ok(cx.emit(&page).map(|()| 0)?)
    }

    fn query(&self, tables: &Tables, (): ()) -> Result<usize, String> {
        Ok(tables.range(PAGES, ..).map(|(_, page)| page.len()).sum())
    }
}

fn app() -> App {
    App::new().kind("tenant", Kind::on_disk::<Tenant>()).store_memory_mib(16)
}

fn resident_mib() -> u64 {
    let status = fs::read_to_string("/proc/self/status").unwrap();
    let kib = status.split_once("RssAnon:").unwrap().1.split_whitespace().next().unwrap();
    kib.parse::<u64>().unwrap() >> 10
}

/// `CORACLE_PAGES` sets the number of pages of each tenant.
#[test]
fn a_thousand_tenants_share_one_memory_budget_and_few_descriptors() {
    child::alone(|| {
        setrlimit(Resource::Nofile, Rlimit { current: Some(1024), maximum: Some(1024) }).unwrap();
        let mut cluster = Cluster::new(1, 0);
        let client = cluster.start_all(|it| Node::for_app(it, &app())).with_timeout(8 * SOON);
        let tenants: Vec<Shard<Tenant>> = (0..20)
            .flat_map(|group| {
                Vec::from_iter((0..50).map(|it| client.create(format!("{group}-{it}"), "tenant")))
            })
            .map(|call| call.wait().unwrap())
            .collect();
        let (pages, before) = (wait::from_env("CORACLE_PAGES", 16), resident_mib());
        let mut peak = before;
        for some in tenants.chunks(10) {
            let calls = some.iter().flat_map(|it| (0..pages).map(|page| it.write(&page)));
            Vec::from_iter(calls).into_iter().for_each(|call| _ = call.wait().unwrap());
            peak = peak.max(resident_mib());
        }
        for tenant in &tenants {
            assert_eq!(tenant.read(&()).wait(), Ok(pages as usize * PAGE_BYTES));
        }
        let (data, peak) = ((1000 * pages * PAGE_BYTES as u64) >> 20, peak.max(resident_mib()));
        println!("{data} MiB in tables: the memory grew from {before} to {peak} MiB");
        assert!(peak - before < 100, "the budget is 16 MiB, and the allocator keeps some more");
    });
}

fn start_with_metrics(app: &App) -> (Cluster, impl Fn() -> String + use<>) {
    let mut cluster = Cluster::new(1, 0);
    let port = cluster.configs[0].members[0].client_port + 5;
    cluster.configs[0].metrics = Some(format!("127.0.0.1:{port}"));
    cluster.start_all(|config| Node::for_app(config, app));
    (cluster, move || http::request(port, "GET /metrics", "").unwrap().1)
}

#[test]
fn deleting_a_tenant_frees_its_rows_and_its_feed_and_leaves_the_others() {
    let (cluster, metrics) = start_with_metrics(&app());
    let client = cluster.client();
    let [gone, kept] =
        ["gone", "kept"].map(|it| client.create::<Tenant>(it, "tenant").wait().unwrap());
    kept.write(&0).wait().unwrap();
    Vec::from_iter((0..100).map(|page| gone.write(&page))).pop().unwrap().wait().unwrap();
    cluster.node(0).snapshot(gone.id()).wait().unwrap();
    let bytes =
        || metrics().split_once("\ncoracle_store_disk_bytes ")?.1.lines().next()?.parse().ok();
    assert!(bytes() > Some(100 * PAGE_BYTES));

    client.delete_shard("gone").wait().unwrap();
    until("the rows to be freed", || bytes().filter(|bytes| *bytes < 10 * PAGE_BYTES));
    let files = || fs::read_dir(cluster.configs[0].data_dir.join("state")).unwrap().count();
    until("only the store and two names of one shard to remain", || (files() == 3).then_some(()));
    assert_eq!(kept.read(&()).wait(), Ok(PAGE_BYTES));
    let missing = client.shard::<Tenant>("gone").wait().unwrap_err();
    assert_eq!(missing, Error::NotApplied(ClientError::NoSuchShard("gone".into())));
}

#[test]
fn metrics_cover_timers_feeds_readers_and_the_gauges_of_machines() {
    let app =
        App::new().fixed("fixed", Kind::of::<Typed>(), 1).kind("a \"b\"", Kind::on_disk::<Typed>());
    let (cluster, metrics) = start_with_metrics(&app);
    let client = cluster.client();
    for (shard, kind) in [(client.shard(0), "fixed"), (client.create("t", "a \"b\""), r#"a \"b\""#)]
    {
        let shard: Shard<Typed> = shard.wait().unwrap();
        for command in ["later", "add", "add", "add"] {
            until("version 2", || shard.write(&command.into()).wait().ok());
        }
        shard.store_position("reader", 2).wait().unwrap();
        let labels = format!(r#"core="0",kind="{kind}""#);
        for line in [
            format!("coracle_timers{{{labels}}} 1\n"),
            format!("coracle_feed_reader_lag{{{labels}}} 2\n"),
            format!("coracle_machine_gauge{{{labels},name=\"waiting\"}} 1\n"),
        ] {
            until(&line, || metrics().contains(&line).then_some(()));
        }
    }
}

/// A client's command sets a timer if it is true. All other commands fail.
#[derive(Default, serde::Serialize, serde::Deserialize)]
struct Billing;

impl Machine for Billing {
    type Command = bool;
    type Query = ();
    type Reply = ();
    type Error = String;

    fn apply(&mut self, cx: &mut Context<Self>, sets_timer: bool) -> Result<(), String> {
        if !sets_timer {
            return Err("no exchange rate".into());
        }
        Ok(cx.after(Duration::ZERO, &false).map(drop)?)
    }

    fn query(&self, _: &Tables, (): ()) -> Result<(), String> {
        Ok(())
    }
}

#[test]
fn metrics_count_the_errors_of_timers_but_not_those_of_callers() {
    let app = App::new().fixed("memory", Kind::of::<Billing>(), 1);
    let (cluster, metrics) = start_with_metrics(&app.fixed("disk", Kind::on_disk::<Billing>(), 1));
    for (number, kind) in [(0, "memory"), (1, "disk")] {
        let shard = cluster.client().shard::<Billing>(number).wait().unwrap();
        for sets_timer in [false, false, false, true, true] {
            assert_eq!(shard.write(&sets_timer).wait().is_ok(), sets_timer);
        }
        let line = format!("kind=\"{kind}\",name=\"coracle_failed_timers\"}} 2\n");
        until(&line, || metrics().contains(&line).then_some(()));
    }
}
