//! The commands that show what is in a shard, call its machine, and trim its feed.

use coracle::store::KeyRange;
use coracle::{Log, Store};
use serde_json::{Value, json};

use super::assert_has;
use super::no_fixed_shards::connect;
use super::shop::{self, Command, order};
use super::site::Site;

fn lines(site: &Site, command: &str) -> Vec<Value> {
    site.ctl(command).unwrap().lines().map(|it| serde_json::from_str(it).unwrap()).collect()
}

#[test]
fn rows_timers_and_events_of_a_typed_machine_are_shown() {
    let site = Site::new(1);
    let node = shop::start(&site);
    let (client, hostile) = (connect(&node), "\u{1b}[2J\u{202e}");
    for kind in ["memory", "disk"] {
        let shop = shop::open(&client, kind, kind);
        let large = (0..5).map(|nth| order("zoe", nth, &"x".repeat(50_000)));
        let commands = [order("ada", -7, hostile), order("adam", 2, "jam"), Command::RemindLater];
        commands.into_iter().chain(large).for_each(|it| _ = shop.write(&it).wait().unwrap());
        let ctl = |line: &str| site.ctl(&line.replace("SHARD", kind));
        let keys = |selection: &str| {
            let rows = lines(&site, &format!("rows {kind} orders {selection}"));
            Value::from_iter(rows.iter().map(|row| row["key"].clone()))
        };

        assert_eq!(
            ctl("tables SHARD").unwrap(),
            "table   keys\norders  (String, i32)\nunused  u64\n"
        );
        let row = ctl("rows SHARD orders ada -7").unwrap();
        assert!(row.is_ascii() && !row.contains('\u{1b}'), "{row}");
        assert_eq!(
            serde_json::from_str::<Value>(&row).unwrap(),
            json!({"key": ["ada", -7], "value": {"item": hostile, "note": null}})
        );
        assert_eq!(keys("ada"), json!([["ada", -7], ["ada", 1]]));
        assert_eq!(keys("ada --prefix"), json!([["ada", -7], ["ada", 1], ["adam", 2]]));
        assert_eq!(keys("--limit 0").as_array().unwrap().len(), 8);
        assert_has(ctl("rows SHARD orders --limit 7").unwrap(), "more rows follow");
        assert_eq!(ctl("rows SHARD unused").unwrap(), "");
        assert_has(ctl("rows SHARD orders ada 0").unwrap_err(), "no such row");
        assert_has(ctl("rows SHARD orders ada one").unwrap_err(), "not a valid i32");
        assert_has(ctl("rows SHARD order").unwrap_err(), r#"only ["orders", "unused"]"#);
        assert_has(ctl("timers SHARD").unwrap(), r#""Work""#);
        assert_has(ctl("tail SHARD --from first").unwrap(), r#"3  {"item":"jam","note":null}"#);

        assert_has(ctl("trim SHARD").unwrap_err(), "no consumer");
        shop.store_position("billing", 3).wait().unwrap();
        assert_has(ctl("trim SHARD --before 4").unwrap_err(), r#""billing" is only at 3"#);
        assert_has(ctl("trim SHARD").unwrap(), "starts at 3");
        assert_has(ctl("trim SHARD --before 4 --yes").unwrap(), "starts at 4");
        assert_has(ctl("consumers SHARD").unwrap(), "billing      3       6  has missed");
        assert_has(ctl("consumers SHARD --remove biling").unwrap_err(), r#"position as "biling""#);
        assert_has(ctl("consumers SHARD --remove billing").unwrap(), "no consumer has stored");
    }
    drop((client, node));
    assert_has(site.ctl("inspect node-1 --shard disk").unwrap(), "term 1");
    assert_has(site.ctl("inspect node-1 --shard other").unwrap_err(), "no shard named");
}

#[test]
fn a_typed_machine_is_called_in_json_on_the_shard_of_a_key() {
    let site = Site::new(1);
    let node = shop::start(&site);
    let client = connect(&node);
    let run = |line: &str, json: &Value| {
        let output = site.ctl_command(line).arg(json.to_string()).output().unwrap();
        (
            output.status.code().unwrap(),
            String::from_utf8([output.stdout, output.stderr].concat()).unwrap(),
        )
    };
    let order = |item: Value| json!({"Order": {"customer": "ada", "number": 1, "item": item}});
    assert_eq!(site.ctl("locate fixed foo").unwrap(), "fixed/1-of-2\n");
    for _ in 0..2 {
        assert_eq!(run("write fixed/1-of-2 --id first", &order("tea".into())), (0, "1\n".into()));
    }
    let shop = client.group::<shop::Shop>("fixed").wait().unwrap().by_key("foo").clone();
    assert_eq!(shop.write_with_id("first", &shop::order("ada", 1, "tea")).wait(), Ok(1));
    assert_eq!(run("query 1", &json!(false)), (0, "1\n".into()));
    assert_eq!(lines(&site, "fields 1"), [json!({"orders": 1})]);

    assert_eq!(run("write 1", &order("".into())), (3, "refused: \"no item\"\n".into()));
    let (code, text) = run("write 1", &order(5.into()));
    assert!(code == 1 && text.contains("`Order.item`: expected a string"), "{code}: {text}");
    assert_has(site.ctl("write 1 Work").unwrap_err(), "double quotes");
    client.create::<Store>("users", "store").wait().unwrap();
    assert_has(site.ctl("write users 1").unwrap_err(), "not run a typed machine");
}

#[test]
fn a_store_is_one_table_and_a_log_has_none() {
    let site = Site::new(1);
    let node = shop::start(&site);
    let client = connect(&node);
    let store = client.create::<Store>("users", "store").wait().unwrap();
    drop(store.watch(KeyRange::all()).wait().unwrap());
    store.put([0xff], "raw").wait().unwrap();
    store.put("ada", [0xfe]).wait().unwrap();
    assert_eq!(
        lines(&site, "rows users keys hex:ff"),
        [json!({"key": {"hex": "ff"}, "value": "raw"})]
    );
    assert_eq!(
        lines(&site, "rows users keys a --prefix"),
        [json!({"key": "ada", "value": {"hex": "fe"}})]
    );
    assert_eq!(lines(&site, "tail users --json")[0]["value"]["key"], "ada");
    client.create::<Log>("orders", "log").wait().unwrap();
    assert_has(site.ctl("tables orders").unwrap_err(), "no tables");
}
