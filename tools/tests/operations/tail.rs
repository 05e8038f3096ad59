//! `coraclectl tail`, on an embedded node that keeps a log.

use std::io::{BufRead, BufReader};
use std::process::Stdio;

use coracle::{App, Log};
use serde_json::{Value, json};

use crate::in_process::connect;
use crate::operations::assert_has;
use crate::operations::authority::Authority;
use crate::operations::site::Site;
use crate::operations::tls::flags;
use crate::support::wait::{self, SOON};

#[test]
fn tail_prints_and_follows_a_log() {
    let site = Site::new(1);
    Authority::new(&site, "ca").issue(&site, "node", site.host);
    let [dir, cert, key, ca] = ["data", "node.crt", "node.key", "ca.crt"].map(|it| site.path(it));
    let tls = format!("tls = {{ cert = {cert:?}, key = {key:?}, ca = {ca:?} }}");
    let app = App::new().fixed("log", Log::new(), 2);
    let node = site.start_app(site.app_config(1, &dir, &tls), &app).unwrap();
    let client = connect(&node.handle());
    let log = client.shard::<Log>(1).wait().unwrap();
    let append = |command: &'static [u8]| log.write(command).wait().unwrap();
    let line = |arguments: &str| format!("tail {arguments} {}", flags("node"));
    let tail = |arguments: &str| site.ctl(&line(arguments));

    let commands = ["\"né\"".as_bytes(), b"\x1b[2J\n\\\x7f\xc2\x9b\xe2\x80\xae", b"\xff\x00"];
    let [a, b, c] = commands.map(append);
    let lines = [
        format!("{a}  \"né\"\n"),
        format!("{b}  {}\n", r"\x1b[2J\n\\\x7f\u{9b}\u{202e}"),
        format!("{c}  {}\n", r"\xff\x00"),
    ];
    log.store_position("billing", b).wait().unwrap();
    for (arguments, skipped) in [
        ("1", 2),
        ("1 --from first", 0),
        ("1 --from end", 3),
        (&format!("1 --from {b}"), 1),
        ("1 --stored billing", 1),
        ("0", 3),
    ] {
        assert_eq!(tail(arguments).unwrap(), lines[skipped..].concat(), "{arguments}");
    }
    let output = tail("1 --from first --json").unwrap();
    let mut documents: Vec<Value> = output.lines().map(|it| it.parse().unwrap()).collect();
    let history = log.feed_end().wait().unwrap().history.0.to_string();
    for document in &mut documents {
        assert_eq!(document.as_object_mut().unwrap().remove("history").unwrap(), history);
    }
    assert_eq!(documents[0], json!({"shard": 1, "index": a, "bytes": 5, "text": "\"né\""}));
    assert_eq!(documents[2..], [json!({"shard": 1, "index": c, "bytes": 2, "hex": "ff00"})]);

    log.trim(c).wait().unwrap();
    let first = log.feed_info().wait().unwrap().first;
    assert_has(tail("1 --stored billing").unwrap_err(), &format!("use --from {first}"));
    assert_has(tail(&format!("1 --from 7:{c}")).unwrap_err(), "shard 1 was restored");
    assert_has(tail("2 --json").unwrap_err(), r#"{"error":"there is no shard 2"#);

    // A closed pipe ends the command, although the shard is idle.
    let mut command = site.ctl_command(&line("1 --follow"));
    let mut child = command.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().unwrap();
    let mut followed = BufReader::new(child.stdout.take().unwrap()).lines().map(Result::unwrap);
    assert_eq!(followed.next().unwrap(), lines[2].trim_end());
    let index = append(b"new");
    assert_eq!(followed.next().unwrap(), format!("{index}  new"));
    drop(followed);
    wait::until("tail to end", SOON, || child.try_wait().unwrap().ok_or("it runs".to_owned()));
    let ended = child.wait_with_output().unwrap();
    assert!(ended.status.success() && ended.stderr.is_empty(), "{ended:?}");
}
