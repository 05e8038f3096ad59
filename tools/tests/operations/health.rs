//! `coraclectl health` and its exit codes, as a cluster loses and regains its nodes.

use std::io::Write as _;
use std::process::Stdio;
use std::time::SystemTime;

use serde_json::{Value, json};

use crate::operations::assert_has;
use crate::operations::authority::Authority;
use crate::operations::site::{Site, run, until_has};
use crate::operations::tls;
use crate::support::http;
use crate::support::wait::{self, SOON};

/// Returns the exit code and the output of `coraclectl health`.
fn health(site: &Site, flags: &str) -> String {
    let output = site.ctl_command(&format!("health {flags}")).output().unwrap();
    let text = [output.stdout, output.stderr].concat();
    format!("exit {}: {}", output.status.code().unwrap(), String::from_utf8_lossy(&text))
}

fn page_port(site: &Site, id: u64) -> u16 {
    site.ports.metrics(id)
}

fn start(site: &mut Site, id: u64) {
    site.start(id, &format!("--shards 2 --metrics 127.0.0.1:{}", page_port(site, id)));
}

fn get(site: &Site, id: u64, path: &str) -> String {
    let response = http::request(page_port(site, id), &format!("GET {path}"), "");
    response.map_or_else(|error| error, |(status, body)| format!("{status} {body}"))
}

#[test]
fn the_exit_code_follows_the_cluster() {
    let mut site = Site::new(3);
    assert_has(health(&site, ""), "exit 1: coraclectl: no member is reachable");
    (1..=3).for_each(|id| start(&mut site, id));
    assert_has(health(&site, "--wait"), "exit 0: ");
    assert_has(health(&site, "--safe-to-stop --wait"), "exit 0: it is safe to stop node 1");
    assert_has(health(&site, "--safe-to-stop 1,2"), "exit 3: it is NOT safe to stop nodes 1 and 2");
    assert_has(health(&site, "--safe-to-stop 9"), "exit 1: coraclectl: there is no node 9");
    until_has(&format!(r#""page":"127.0.0.1:{}""#, page_port(&site, 3)), || {
        get(&site, 1, "/overview.json")
    });

    // A warning fails only the strict check.
    site.client().store("key", &"v".repeat(500_000));
    wait::until("a warning about memory", SOON, || {
        let metrics = get(&site, 2, "/metrics");
        let used = metrics.lines().find_map(|it| it.strip_prefix("coracle_memory_used_bytes "));
        let limit = used.ok_or("no metric")?.parse::<u64>().unwrap() * 100 / 95;
        site.connect(2).command(&format!("CONFIG SET maxmemory {limit}")).unwrap();
        let text = health(&site, "--strict");
        let warns = text.starts_with("exit 3: warning") && text.contains("Node 2 is close to its");
        (warns && limit > 500_000).then_some(()).ok_or(text)
    });
    until_has("exit 0: warning", || health(&site, ""));
    until_has("\ncoracle_keys 1\n", || get(&site, 2, "/metrics"));
    site.connect(2).command("CONFIG SET maxmemory 0").unwrap();

    site.kill(3);
    until_has("exit 3: degraded: Under-replicated: 2 of 2 shards. One more", || health(&site, ""));
    until_has("writes would stop in shards 0-1: node 3 is down", || {
        health(&site, "--safe-to-stop 2")
    });
    until_has("exit 3: ", || {
        let answer = health(&site, "--wait --timeout-s 1 --safe-to-stop 2");
        assert!(!answer.starts_with("exit 0"), "{answer}");
        answer
    });
    assert_has(health(&site, "--safe-to-stop 3 --wait"), "exit 0: ");
    until_has("\ncoracle_failures_tolerated 0\n", || get(&site, 1, "/metrics"));

    site.kill(2);
    until_has("No quorum: writes fail in shards 0-1.\n  Start nodes 2 and 3", || health(&site, ""));
    let output = site.ctl_command("health --json").output().unwrap();
    let document: Value = serde_json::from_slice(&output.stdout).unwrap();
    assert_eq!((output.status.code(), &document["unavailable_shards"]), (Some(4), &json!([0, 1])));
    assert!(!get(&site, 1, "/overview.json").contains("coraclectl replace"));

    let waiting = site.ctl_command("health --wait").stdout(Stdio::null()).spawn();
    (2..=3).for_each(|id| start(&mut site, id));
    assert!(waiting.unwrap().wait().unwrap().success());

    // A node that was down when it left a shard never hears from that shard again.
    site.kill(3);
    site.ctl("remove 3 --shards 0").unwrap();
    start(&mut site, 3);
    assert_has(health(&site, "--wait"), "exit 0: ");
    until_has("200 ok", || get(&site, 3, "/readyz"));
    assert_has(health(&site, "--safe-to-stop 1 --wait"), "too few voters would be left");

    site.ctl("remove 3").unwrap();
    until_has("503 Node 3 was removed from the cluster", || get(&site, 3, "/readyz"));
    until_has(r#""summary":"All voters are caught up."#, || get(&site, 3, "/overview.json"));
    assert!(!get(&site, 3, "/overview.json").contains("is down"));
    assert_has(health(&site, "--safe-to-stop 3"), "exit 0: ");

    // A new node with only one of the shards.
    let (client, peer, join) = (site.address(4), site.peer_address(4), site.peer_address(1));
    let flags = format!(
        "--shards 2 --segment-mib 16 --pin never --metrics 127.0.0.1:{}",
        page_port(&site, 4)
    );
    let line =
        format!("serve --id 4 --data-dir node-4 --client {client} --peer {peer} --join {join}");
    site.spawn(4, site.own("coracle", &format!("{line} {flags}")));
    site.ctl(&format!("add 4={client},{peer} --shards 1")).unwrap();
    assert_has(health(&site, "--wait"), "exit 0: ");
    until_has("200 ok", || get(&site, 4, "/readyz"));

    // Once it has restarted, it can be promoted without a write to prove its progress.
    site.spawn(4, site.own("coracle", &format!("{line} {flags}")));
    assert_has(health(&site, "--wait"), "exit 0: ");
    site.ctl("promote 4 --shards 1").unwrap();
}

#[test]
fn certificates_are_reported_before_and_after_they_expire() {
    let (mut site, tls) = (Site::new(2), tls::flags("node"));
    let (authority, now) = (Authority::new(&site, "ca"), SystemTime::UNIX_EPOCH.elapsed().unwrap());
    let in_three_weeks = now.as_secs() + 21 * 86_400 + 3600;
    authority.issue_until_unix_s(&site, "node", site.host, in_three_weeks);
    let flags = |site: &Site, id| {
        format!("--shards 1 --metrics 127.0.0.1:{} {tls} --insecure", page_port(site, id))
    };
    (1..=2).for_each(|id| site.start(id, &flags(&site, id)));
    until_has("exit 3: warning", || health(&site, &format!("--strict {tls}")));
    until_has("node.crt on node 2 expires in 21 days", || get(&site, 1, "/overview.json"));
    let metric = format!("certificate_expiry_timestamp_seconds{{role=\"node\"}} {in_three_weeks}");
    assert_has(get(&site, 1, "/metrics"), &metric);

    authority.issue_until(&site, "node", site.host, 2001);
    until_has("problems{kind=\"file_rejected\"} 1", || get(&site, 1, "/metrics"));
    site.start(1, &flags(&site, 1));
    until_has("The certificate in node.crt on node 1 expired", || get(&site, 1, "/readyz"));
    // Node 2 still has its good certificate, and answers in place of node 1.
    authority.issue(&site, "admin", site.host);
    let mut both = site.own("coraclectl", &format!("health {} --admin", tls::flags("admin")));
    let both = both.arg(format!("{},{}", site.admin_address(1), site.admin_address(2)));
    until_has("the other side has expired).\n", || run(both).unwrap_or_else(|text| text));

    authority.issue(&site, "node", "elsewhere");
    until_has("refuse the certificate of node 1: node.crt", || get(&site, 1, "/readyz"));
}

#[test]
fn a_rejected_file_is_a_warning_until_it_is_corrected() {
    let mut site = Site::new(1);
    let files = [("users", "user app on >secret\n"), ("token", "secret\n")];
    files.iter().for_each(|(name, text)| site.write(name, text));
    let flags = format!("--metrics 127.0.0.1:{} --shards 1", page_port(&site, 1));
    site.start(1, &format!("{flags} --acl-file users --admin-token-file token --insecure"));
    files.iter().for_each(|(name, _)| site.write(name, "two\nlines"));
    until_has("problems{kind=\"file_rejected\"} 2", || get(&site, 1, "/metrics"));
    files.iter().for_each(|(name, text)| site.write(name, text));
    until_has("problems{kind=\"file_rejected\"} 0", || get(&site, 1, "/metrics"));
}

#[test]
fn one_admin_port_is_enough_to_notice_a_node_that_keeps_failing() {
    let mut site = Site::new(3);
    site.start(1, "--shards 1");
    let start_without_admin_port = |site: &mut Site, id| {
        let serve = site.serve(id, "--shards 1");
        let mut words: Vec<_> = serve.get_args().map(|it| it.to_str().unwrap()).collect();
        let at = words.iter().position(|word| *word == "--admin").unwrap();
        words[at + 1] = "off";
        site.spawn(id, site.own("coracle", &words.join(" ")));
    };
    (2..=3).for_each(|id| start_without_admin_port(&mut site, id));
    assert_has(health(&site, "--wait --safe-to-stop 2"), "exit 0: ");
    wait::until("a warning about node 3", 4 * SOON, || {
        start_without_admin_port(&mut site, 3);
        let text = health(&site, "--wait");
        text.contains("Warning: Node 3 keeps failing").then_some(()).ok_or(text)
    });
}

#[test]
#[ignore = "needs script"]
fn q_ends_top_and_restores_the_terminal() {
    let site = Site::with(1, "--shards 1");
    // `script` runs the command on a terminal, where `top` does not end by itself.
    let top = site.own("coraclectl", "");
    let (program, port) = (top.get_program().display(), site.ports.admin(1));
    let line = format!("'{program}' --admin 127.0.0.1:{port} top --interval-s 1 && stty -a");
    let mut script = site.command("script", "-qe /dev/null -c");
    let output = std::fs::File::create(site.path("screen")).unwrap();
    let mut script = script.arg(line).stdin(Stdio::piped()).stdout(output).spawn().unwrap();
    let screen = || String::from_utf8_lossy(&site.read("screen")).into_owned();
    until_has("q quits", screen);
    script.stdin.as_mut().unwrap().write_all(b"q").unwrap();
    until_has(" icanon ", screen);
    assert!(script.wait().unwrap().success());
}

#[test]
fn an_undrained_node_leads_again() {
    let mut site = Site::new(3);
    (1..=3).for_each(|id| start(&mut site, id));
    assert_has(health(&site, "--wait"), "exit 0: ");
    let ctl = |line| site.ctl(line).unwrap_or_else(|error| error);
    until_has("will not lead again", || ctl("drain 2"));
    until_has("drained", || ctl("members"));
    (0..2).for_each(|_| until_has("node 2 may lead again", || ctl("undrain 2")));
    assert!(!site.ctl("members").unwrap().contains("drained"));
    wait::until("node 2 to lead", SOON, || site.ctl("transfer 0 --to 2"));
}
