//! Machine versions, and replicas that are suspended or differ, in an embedded typed cluster.

use coracle::bytes::{Bytes, BytesMut};
use coracle::effects::EffectError;
use coracle::{App, Apply, Context, Kind, Machine, Node, StateMachine, Tables};
use coracle_shard::services::effects::check_size;
use serde_json::{Value, json};

use crate::in_process::connect;
use crate::operations::assert_has;
use crate::operations::site::{Site, until_has};
use crate::support::http;

/// Stores its last command, multiplied by `FACTOR`.
#[derive(Default, serde::Serialize, serde::Deserialize)]
pub(super) struct Cell<const VERSION: u32, const FACTOR: u64>(u64);

impl<const VERSION: u32, const FACTOR: u64> Machine for Cell<VERSION, FACTOR> {
    const VERSION: u32 = VERSION;
    type Command = u64;
    type Query = ();
    type Reply = u64;
    type Error = ();

    fn apply(&mut self, _: &mut Context<'_, Self>, value: u64) -> Result<u64, ()> {
        self.0 = value * FACTOR;
        Ok(self.0)
    }

    fn migrate(&mut self, _: &mut Context<'_, Self>, _: u32) -> Result<(), EffectError> {
        check_size("the cell", self.0 as usize, 100)
    }

    fn query(&self, _: &Tables<'_>, (): ()) -> Result<u64, ()> {
        Ok(self.0)
    }
}

struct NoDigest;

impl StateMachine for NoDigest {
    fn apply(&mut self, _: Apply<'_>, _: &mut BytesMut) {}

    fn query(&self, _: &Bytes, _: &mut BytesMut) {}
}

fn start<M: Machine>(site: &Site, id: u64) -> Node {
    let mut config = site.monitored_app_config(id, &site.data_dir(id), "");
    config.members = site.three_app_members();
    let app = App::new()
        .fixed("cell", Kind::of::<M>().replayed(), 2)
        .kind("cell", Kind::of::<M>().replayed())
        .kind("keys", Kind::bytes(|_| NoDigest));
    site.start_app(config, &app).unwrap()
}

#[test]
fn versions_suspensions_and_differences_are_shown() {
    let site = Site::new(3);
    let ctl = |line: &str| {
        let output = site.ctl_command(line).output().unwrap();
        let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
        let words = Vec::from_iter(text.split_whitespace()).join(" ");
        format!("exit {}: {words}", output.status.code().unwrap())
    };
    let json = |line: &str| -> Value {
        serde_json::from_slice(&site.ctl_command(line).output().unwrap().stdout).unwrap()
    };
    let get = |path: &str| {
        let response = http::request(site.ports.metrics(3), &format!("GET {path}"), "");
        response.map_or_else(|error| error, |(status, body)| format!("{status} {body}"))
    };

    // A pending switch is not a fault.
    let nodes = [1, 2].map(|id| start::<Cell<2, 1>>(&site, id));
    let third = start::<Cell<1, 1>>(&site, 3);
    until_has("exit 0: healthy", || ctl("health"));
    until_has("2 2 1 2 0-1 3 1 1 2 0-1 A shard switches", || ctl("status"));
    third.stop();

    // The third node gets a wrong program of version 2.
    let third = start::<Cell<2, 7>>(&site, 3);
    let switched = json!([{"supported": 2, "in_effect": 2, "replicas": 2, "shards": "0-1"}]);
    until_has(&switched.to_string(), || json("status --json")["nodes"][2]["machines"].to_string());
    until_has(r#"machine_version{supported="2",in_effect="2"} 2"#, || get("/metrics"));
    site.ctl("catalog create one --kind cell").unwrap();
    until_has("exit 0: equal: All replicas are equal in 3 of 3 shards.", || ctl("verify"));
    assert_has(ctl("verify 2"), "exit 1: coraclectl: there is no shard 2");

    let client = connect(&nodes[0].handle());
    let cell = client.shard::<Cell<2, 1>>(1).wait().unwrap();
    until_has("node 3 differs from the majority", || {
        let writes = Vec::from_iter((0..100).map(|_| cell.write(&1)));
        writes.into_iter().for_each(|write| _ = write.wait().unwrap());
        ctl("health")
    });
    until_has("coracle_health_status 2", || get("/metrics"));
    until_has(r#"coracle_diverged_index{shard="1",member="3"}"#, || get("/metrics"));
    until_has("exit 4: different: Replicas differ in 1 of 3 shards. shard 1: at", || ctl("verify"));
    until_has("[3]", || json("verify 1 --json")["shards"][0]["odd"].to_string());

    // The report ends once the states are found equal.
    cell.write(&0).wait().unwrap();
    assert_has(ctl("health"), "Replicas differ in shard 1");
    until_has("exit 0: equal", || ctl("verify --parallel 1"));
    until_has("exit 0: healthy", || ctl("health"));

    site.ctl("catalog create orders --kind keys").unwrap();
    until_has(
        "shard 1000002 (\"orders\"): not compared: the state machine provides no digest",
        || ctl("verify"),
    );
    third.stop();

    // The third node goes back to version 1.
    let _third = start::<Cell<1, 1>>(&site, 3);
    until_has("Node 3 is suspended in shard", || ctl("health"));
    until_has("it needs machine version 2", || ctl("health"));
    until_has("503 Node 3 is suspended", || get("/readyz"));
    until_has("200 ok", || get("/healthz"));
    until_has(r#"coracle_replicas_suspended{core="0"} 3"#, || get("/metrics"));
    assert_has(ctl("transfer 0 --to 3"), "node 3 cannot lead shard 0");
    until_has(
        "exit 3: incomplete: Not all replicas were compared in 1 of 1 shard. shard 0: node 3 not",
        || ctl("verify 0 --timeout-s 1"),
    );
}

#[test]
fn a_failed_rehearsal_is_shown_and_can_be_excluded() {
    let site = Site::new(3);
    let ctl = |line: &str| site.ctl(line).unwrap_or_else(|error| error);
    let get = |path: &str| {
        format!("{:?}", http::request(site.ports.metrics(1), &format!("GET {path}"), ""))
    };
    let [first, second, third] = [1, 2, 3].map(|id| start::<Cell<1, 1>>(&site, id));
    let write = |node: &Node, value| {
        let client = connect(&node.handle());
        client.create::<Cell<1, 1>>("large", "cell").wait().unwrap().write(&value).wait().unwrap();
    };
    let upgrade = |node: Node, id| {
        node.stop();
        start::<Cell<2, 1>>(&site, id)
    };
    write(&first, 101);

    let first = upgrade(first, 1);
    until_has("version 2 fails in shard 1000001 (\"large\")", || ctl("health"));
    until_has("the cell has 101 bytes", || ctl("status"));
    until_has(r#"coracle_replicas_upgrading{state=\"failed\"} 1"#, || get("/metrics"));
    until_has("Ok((200", || get("/readyz"));
    assert_has(ctl("exclude 7"), "there is no shard 7 to exclude");
    assert_has(ctl("exclude large"), "version 2 does not wait for shard 1000001");
    let first = upgrade(first, 1);
    until_has("Excluded from the upgrade: shard 1000001", || ctl("status"));

    // An exclusion counts for one version only.
    assert_has(ctl("exclude large --undo"), "a switch waits for shard 1000001");
    until_has("go ahead with coraclectl exclude", || ctl("health"));
    assert_has(ctl("exclude large --machine-version 3"), "version 3");
    let _others = [upgrade(second, 2), upgrade(third, 3)];
    until_has("The switch waits for shard 1000001 (\"large\"), whose", || ctl("status"));
    let has_switched = |count| format!(r#"{{supported=\"2\",in_effect=\"2\"}} {count}"#);
    assert_has(get("/metrics"), r#"{supported=\"2\",in_effect=\"1\"} 3"#);

    assert_has(ctl("exclude large"), "version 2");
    until_has(&has_switched(2), || get("/metrics"));
    write(&first, 1);
    until_has(&has_switched(3), || get("/metrics"));
}
