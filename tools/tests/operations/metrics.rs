//! The metrics, the rankings and the health of an application's shards.

use coracle::logs::WhenFull;
use coracle::{Consistency, Retention};
use serde_json::Value;

use super::assert_has;
use super::no_fixed_shards::{connect, get};
use super::shop::{self, Command, WORK, order};
use super::site::{Site, until_has};
use crate::support::wait::{self, SOON};

/// Returns the sum of the series `coracle_NAME` that have `label`.
fn metric(site: &Site, name: &str, label: &str) -> f64 {
    let page = get(site, if name.starts_with("shard_") { "/metrics/shards" } else { "/metrics" });
    let is_named = |line: &&str| line.split(['{', ' ']).next() == Some(&format!("coracle_{name}"));
    let lines = page.lines().filter(is_named).filter(|line| line.contains(label));
    let values = lines.map(|line| line.rsplit(' ').next().unwrap().parse::<f64>().unwrap());
    values.reduce(|a, b| a + b).unwrap_or_else(|| panic!("no {name} with {label} in:\n{page}"))
}

/// Checks that `action` makes each of the `series` grow by at least its amount.
#[track_caller]
fn assert_growth(site: &Site, series: &[(&str, &str, f64)], action: impl FnOnce()) {
    let before = Vec::from_iter(series.iter().map(|it| metric(site, it.0, it.1)));
    action();
    for ((name, label, least), before) in series.iter().zip(before) {
        wait::until(name, SOON, || match metric(site, name, label) - before {
            growth if growth >= *least => Ok(()),
            growth => Err(format!("it has grown by {growth} instead of {least}")),
        });
    }
}

#[test]
fn calls_refusals_latency_and_sizes_are_counted_in_memory_and_on_disk() {
    let site = Site::new(1);
    let node = shop::start(&site);
    let (client, time) = (connect(&node), 9.9 * WORK.as_secs_f64());
    for (kind, other) in [("memory", "disk"), ("disk", "memory")] {
        let shop = shop::open(&client, kind, kind);
        let (own, of_kind) = (&*format!("\"{}\"", shop.id()), &*format!("\"{kind}\""));
        let work = [
            ("shard_calls_total", own, 10.0),
            ("shard_busy_seconds_total", own, time),
            ("request_duration_seconds_sum", "", time),
        ];
        let writes = [("proposals_total", "", 10.0), ("apply_duration_seconds_sum", "", time)];
        assert_growth(&site, &[&work[..], &writes].concat(), || {
            (0..10).for_each(|_| _ = shop.write(&Command::Work).wait().unwrap());
        });
        let reads = [("queries_total", "", 10.0), ("query_duration_seconds_sum", "", time)];
        for consistency in [Consistency::Linearizable, Consistency::Stale] {
            assert_growth(&site, &[&work[..], &reads].concat(), || {
                (0..10).for_each(|_| {
                    _ = shop.with_consistency(consistency).read(&true).wait().unwrap()
                });
            });
        }

        let (of_node, size) = (format!("{kind}_used_bytes"), format!("kind_{kind}_bytes"));
        let sizes = [("shard_state_bytes", own, 2e6), (&size, of_kind, 2e6), (&of_node, "", 2e6)];
        assert_growth(&site, &sizes, || {
            let item = "x".repeat(100_000);
            (0..20).for_each(|nth| _ = shop.write(&order("bob", nth, &item)).wait().unwrap());
        });
        assert_eq!(metric(&site, &format!("kind_{other}_bytes"), of_kind), 0.0);

        let retention = Retention::new().max_bytes(100_000).when_full(WhenFull::Refuse);
        let full = [("refused_total", "", 3.0), ("problems", "feed_full", 1.0)];
        assert_growth(&site, &full, || {
            shop.set_retention(retention).wait().unwrap();
            (0..3).for_each(|_| _ = shop.write(&Command::Work).wait().unwrap_err());
        });
        assert_has(site.ctl("health").unwrap(), &format!("({kind:?}), because the feed"));
        site.ctl(&format!("trim {kind} --before 100 --yes")).unwrap();
        until_has("healthy", || site.ctl("health").unwrap());
        shop.write(&Command::Work).wait().unwrap();
    }
}

#[test]
fn the_busiest_and_the_largest_shards_are_named() {
    let site = Site::new(1);
    let node = shop::start(&site);
    let client = connect(&node);
    (0..25).for_each(|nth| _ = shop::open(&client, &format!("quiet-{nth}"), "memory"));
    let [chatty, slow, large] = [("chatty", "memory"), ("slow", "disk"), ("<large>", "disk")]
        .map(|(name, kind)| shop::open(&client, name, kind));
    large.write(&order("bob", 1, &"x".repeat(500_000))).wait().unwrap();
    // The store then has the rows in its files, and the other sizes must not include them.
    site.ctl("snapshot").unwrap();
    large.read(&false).wait().unwrap();
    let firsts = |top: &Value| {
        let first = |list| format!("{} {}", top[list][0]["name"], top[list][0]["kind"]);
        ["calls", "busy", "size"].map(first).join(", ")
    };
    let expected = r#""chatty" "memory", "slow" "disk", "<large>" "disk""#;
    until_has(expected, || {
        (0..50).for_each(|_| _ = chatty.read(&false).wait().unwrap());
        (0..10).for_each(|_| _ = slow.read(&true).wait().unwrap());
        let json: Value = serde_json::from_str(&site.ctl("shards --top --json").unwrap()).unwrap();
        let page: Value = serde_json::from_str(&get(&site, "/overview.json")).unwrap();
        Some(firsts(&json["top"]))
            .filter(|it| *it == firsts(&page["health"]["top"]))
            .unwrap_or_default()
    });
    let size = |shop: &coracle::Shard<_>| {
        metric(&site, "shard_state_bytes", &format!("\"{}\"", shop.id()))
    };
    assert!(size(&large) > 1e6 && size(&slow) < 1e5, "{} {}", size(&large), size(&slow));
    assert_has(site.ctl("shards").unwrap().split_once("largest:").unwrap().1, "<large>");
}

#[test]
fn only_an_operator_is_told_the_message_of_a_panic() {
    assert_message_is_private(shop::start_replayed, Command::Panic);
    assert_message_is_private(shop::start, Command::PanicInTimer);
}

fn assert_message_is_private(start: fn(&Site) -> coracle::Node, panic: fn(String) -> Command) {
    let site = Site::new(1);
    let node = start(&site);
    let shop = shop::open(&connect(&node), "broken", "memory");
    let _write = shop.write(&panic("card 4111".to_owned()));
    until_has("card 4111", || site.ctl("health").unwrap_or_else(|output| output));
    assert_has(get(&site, "/overview.json"), "coraclectl health shows the cause");
    for page in ["/overview.json", "/healthz", "/readyz", "/metrics", "/metrics/shards"] {
        assert!(!get(&site, page).contains("card"), "{page}");
    }
}
