//! `top`, `trace`, and a node's reporting to operators and to its service manager.

use std::collections::BTreeSet;
use std::os::unix::net::UnixDatagram;

use serde_json::Value;

use crate::operations::assert_has;
use crate::operations::site::{Site, run, until_has};
use crate::support::load::Load;
use crate::support::wait::{self, SOON};

#[test]
fn top_and_trace_show_the_load_and_a_node_that_is_down() {
    let mut site = Site::with(3, "");
    let load = Load::start_with(&|| site.client(), 2, 1);
    wait::until("a rate of writes", SOON, || {
        let top: Value = serde_json::from_str(&site.ctl("top --json --interval-s 1")?).unwrap();
        let writes = |node: &Value| node["history"][0][1]["operations"][0].as_f64() > Some(0.0);
        top["nodes"].as_array().unwrap().iter().any(writes).then_some(()).ok_or(top.to_string())
    });
    until_has(r#"{"apply", "commit", "flush", "get", "process_name", "query", "set"}"#, || {
        site.ctl("trace all.json").unwrap();
        let trace: Value = serde_json::from_slice(&site.read("all.json")).unwrap();
        std::fs::remove_file(site.path("all.json")).unwrap();
        let names = trace["traceEvents"]
            .as_array()
            .unwrap()
            .iter()
            .filter_map(|event| event["name"].as_str());
        format!("{:?}", BTreeSet::from_iter(names))
    });
    assert_has(site.ctl("trace slow.json --min-us 600000000").unwrap(), "wrote 0 spans");
    load.verify_with(site.client(), || {});

    site.kill(3);
    until_has("Node 3 is down or unreachable", || site.ctl("top --interval-s 1").unwrap());
}

#[test]
fn the_service_manager_hears_of_start_and_stop() {
    let mut site = Site::new(1);
    let manager = UnixDatagram::bind(site.path("notify")).unwrap();
    manager.set_read_timeout(Some(SOON)).unwrap();
    let hear = || {
        let mut state = [0; 64];
        manager.recv(&mut state).map(|bytes| state[..bytes].to_vec()).unwrap()
    };
    let mut serve = site.serve(1, "");
    serve.env("NOTIFY_SOCKET", site.path("notify"));
    site.spawn(1, serve);
    assert_eq!(hear(), b"READY=1");
    site.connect(1);
    site.node(1).signal(libc::SIGTERM);
    assert_eq!(hear(), b"STOPPING=1");
}

#[test]
fn manual_pages_and_completions_know_the_flags() {
    let site = Site::new(1);
    for (program, page, flag) in
        [("coracle", "serve", "announce"), ("coraclectl", "restore", "merge")]
    {
        assert_has(run(&mut site.own(program, "generate completions bash")).unwrap(), flag);
        run(&mut site.own(program, "generate man pages")).unwrap();
        assert_has(
            String::from_utf8(site.read(&format!("pages/{program}-{page}.1"))).unwrap(),
            flag,
        );
    }
}
