//! Authentication and permissions.

use std::path::{Path, PathBuf};
use std::{fs, thread};

use coracle_testkit::resp::encode;

use crate::operations::assert_has;
use crate::operations::authority::Authority;
use crate::operations::site::{Site, run, say, until_has, words};
use crate::operations::tls;
use crate::support::Connection;
use crate::support::wait::SOON;

/// These tests leave the peer and admin ports open.
const PROTECTED: &str = "--requirepass-file password --insecure --log debug";

fn protected(nodes: u64, flags: &str) -> Site {
    let mut site = Site::new(nodes);
    site.write("password", "s3cret\n");
    site.start_all(&format!("{PROTECTED} {flags}"), "");
    site
}

/// Sends each command and asserts that its reply starts with the expected text.
#[track_caller]
fn talk(connection: &mut Connection, steps: &[(&str, &str)]) {
    for (line, expected) in steps {
        let reply = say(connection, line);
        assert!(reply.starts_with(expected), "{line}: expected {expected}, got {reply}");
    }
}

#[test]
fn nothing_is_done_without_a_login() {
    let site = protected(1, "");
    let mut connection = site.connect(1);
    for spec in coracle_server::commands::all()
        .iter()
        .filter(|spec| !["auth", "quit", "reset"].contains(&spec.name))
    {
        let arguments = " 1".repeat(usize::from(spec.arity.unsigned_abs()) - 1);
        talk(&mut connection, &[(&format!("{}{arguments}", spec.name), "NOAUTH")]);
    }
    talk(
        &mut connection,
        &[
            ("AUTH wrong", "WRONGPASS"),
            ("AUTH unknown s3cret", "WRONGPASS"),
            ("HELLO 3 AUTH default wrong", "WRONGPASS"),
            ("PING", "NOAUTH"),
            ("HELLO 2 AUTH default s3cret", "server"),
            ("ACL WHOAMI", "default"),
            ("RESET", "RESET"),
            ("PING", "NOAUTH"),
        ],
    );
    // The request size limit is lifted at login, even within a pipeline.
    let long = encode(&[b"SET", b"k", &[b'v'; 100_000]]);
    connection.send_raw(&[&encode(&[b"AUTH", b"s3cret"])[..], &long].concat()).unwrap();
    assert_eq!([(); 2].map(|()| words(&connection.reply().unwrap())), ["OK", "OK"]);
    let mut anonymous = site.connect(1);
    anonymous.send_raw(&long[..50]).unwrap();
    assert_has(words(&anonymous.reply().unwrap()), "NOAUTH");
}

#[test]
fn rights_hold_in_transactions_and_sessions() {
    let site = protected(1, "");
    let mut root = site.log_in(1, "s3cret");
    talk(
        &mut root,
        &[
            ("ACL SETUSER ann on >pw ~{t}own:* +@all -@dangerous -del", "OK"),
            ("ACL SETUSER default nopass", "ERR user 'default' belongs"),
        ],
    );
    let mut ann = site.log_in(1, "ann pw");
    let once =
        format!("ONCE {} 1 1", say(&mut ann, "SESSION OPEN {t}own:a").split(' ').nth(1).unwrap());
    talk(
        &mut ann,
        &[
            ("SET {t}own:a 1", "OK"),
            ("GET other", "NOPERM User ann has no permissions to access the 'other' key"),
            (
                "ACL SETUSER ann +@all",
                "NOPERM User ann has no permissions to run the 'acl|setuser' command",
            ),
            (&format!("{once} DEL {{t}}own:a"), "NOPERM"),
            (&format!("{once} MSET {{t}}own:a 2 {{t}}other 2"), "NOPERM"),
            (&format!("{once} SET {{t}}own:a 1"), "OK"),
            ("MULTI", "OK"),
            ("SET {t}own:a 3", "QUEUED"),
            ("SET {t}other 3", "NOPERM"),
            ("EXEC", "EXECABORT"),
            ("MULTI", "OK"),
            ("SET {t}own:a 4", "QUEUED"),
        ],
    );
    talk(
        &mut root,
        &[
            ("ACL SETUSER ann -set", "OK"),
            ("ACL SETUSER ann +set nonsense", "ERR Error in ACL rule 2"),
        ],
    );
    talk(&mut ann, &[("EXEC", "NOPERM"), ("SET {t}own:a 5", "NOPERM"), ("GET {t}own:a", "1")]);
    assert_has(say(&mut root, "CLIENT LIST"), "user=ann");
    talk(&mut root, &[("CLIENT KILL USER ann", "1")]);
    assert!(ann.command("PING").is_err());
}

#[test]
fn users_are_the_same_on_all_nodes_and_outlive_them() {
    let flags = "--cores 2 --shards 2";
    let mut site = protected(3, flags);
    site.ctl("remove 3 --shards 0").unwrap();
    thread::scope(|scope| {
        for id in 1..=3 {
            let mut root = site.log_in(id, "s3cret");
            scope.spawn(move || {
                (0..5).for_each(|n| {
                    until_has("OK", || {
                        say(&mut root, &format!("ACL SETUSER u{id}{n} on >pw +ping"))
                    })
                })
            });
        }
    });
    site.ctl("snapshot 0").unwrap();
    until_has("OK", || say(&mut site.log_in(2, "s3cret"), "ACL SETUSER u10 +echo -debug"));
    site.start_all(&format!("{PROTECTED} {flags}"), "");
    let mut open = [1, 2, 3].map(|id| site.log_in(id, "u10 pw"));
    open.iter_mut().for_each(|connection| talk(connection, &[("ECHO a", "a"), ("TIME", "NOPERM")]));
    assert_eq!(say(&mut site.log_in(3, "s3cret"), "ACL USERS").split(' ').count(), 16);
    assert_has(say(&mut site.log_in(3, "s3cret"), "ACL GETUSER u10"), "+echo -debug");

    // The second core reports the command that the first core denied.
    let mut second_core = site.address(1);
    second_core.set_port(second_core.port() + 1);
    let mut second_core = Connection::open(second_core, SOON).unwrap();
    let denied = "count 1 reason command context toplevel object time username u10";
    talk(&mut second_core, &[("AUTH s3cret", "OK"), ("ACL LOG 1", denied)]);

    // A new user with the same name does not inherit the connections.
    let mut root = site.log_in(1, "s3cret");
    until_has("true", || say(&mut root, "ACL DELUSER u10").parse::<u8>().is_ok().to_string());
    until_has("OK", || say(&mut root, "ACL SETUSER u10 on >new +@all"));
    for connection in &mut open {
        assert_eq!(connection.drain_lossy(), b"");
    }

    // While shard 0 is unavailable, a node uses the users that it has cached. After a restart it
    // has only its configuration.
    site.kill(1);
    talk(&mut site.connect(3), &[("AUTH u10 pw", "WRONGPASS"), ("AUTH u11 pw", "OK")]);
    site.start(3, &format!("{PROTECTED} {flags}"));
    talk(
        &mut site.connect(3),
        &[("AUTH u11 pw", "TRYAGAIN"), ("PING", "NOAUTH"), ("AUTH s3cret", "OK")],
    );
}

#[test]
fn the_acl_file_is_followed_while_the_node_runs() {
    let mut site = Site::new(1);
    site.write("users.acl", "user ann on >one +ping\nuser bob on >two +ping\n");
    site.start(1, "--acl-file users.acl --insecure");
    talk(&mut site.connect(1), &[("PING", "NOAUTH")]);
    let (mut ann, mut bob) = (site.log_in(1, "ann one"), site.log_in(1, "bob two"));
    site.write("users.acl", "user ann on one +ping\n");
    site.wait_for_output(1, "users.acl: line 1: Error in ACL rule 2");
    talk(&mut bob, &[("PING", "PONG")]);
    site.write("users.acl", "user ann on >one +echo\n");
    assert_eq!(bob.drain_lossy(), b"");
    talk(&mut ann, &[("PING", "NOPERM"), ("ECHO a", "a")]);
}

#[test]
fn an_acl_file_cannot_open_the_client_port_at_a_start_or_a_reload() {
    let mut site = Site::new(1);
    Authority::new(&site, "ca").issue(&site, "node", site.host);
    let flags = tls::flags("node") + " --tls-clients off --acl-file users.acl";
    let open = "user default on nopass ~* +@all\n";
    let refusal = "users.acl: the client port on 127.0.0.1 gives data without a credential";
    site.write("users.acl", open);
    assert_has(run(&mut site.serve(1, &format!("--check {flags}"))).unwrap_err(), refusal);

    site.write("users.acl", "user default on >one ~* +@all\n");
    site.start(1, &flags);
    site.write("users.acl", open);
    site.wait_for_output(1, refusal);
    talk(&mut site.connect(1), &[("PING", "NOAUTH"), ("AUTH one", "OK")]);
}

/// Returns the files at or below `path` that contain `text`.
fn files_with(path: &Path, text: &[u8]) -> Vec<PathBuf> {
    if let Ok(entries) = fs::read_dir(path) {
        return entries.flat_map(|entry| files_with(&entry.unwrap().path(), text)).collect();
    }
    // The node may have removed the file by now.
    let bytes = fs::read(path).unwrap_or_default();
    let used = Vec::from_iter(bytes.chunks(512).filter(|block| **block != [0_u8; 512])).concat();
    let is_found = used.windows(text.len()).any(|window| window == text);
    Vec::from_iter(is_found.then(|| path.to_owned()))
}

#[test]
fn passwords_show_nowhere() {
    let site = protected(1, "");
    let (mut root, mut seen) = (site.log_in(1, "s3cret"), String::new());
    for line in [
        "CONFIG SET slowlog-log-slower-than 0",
        "ACL SETUSER ann on >s3cret",
        "ACL SETUSER ann s3cret",
        "ACL SETUSER ann <s3cret2",
        "AUTH s3cret ann",
        "AUTH ann s3cret2",
        "ACL SETUSER ann -s3cret",
        "ACL LOG",
        "ACL LIST",
        "ACL GETUSER default",
        "CONFIG GET *",
        "SLOWLOG GET",
        "INFO everything",
    ] {
        seen += &say(&mut root, line);
    }
    for line in [
        "requirepass = 's3cret'",
        "requirepass = s3cret",
        "requirepass s3cret",
        "password = 's3cret'",
    ] {
        site.write("node.toml", line);
        seen += &run(&mut site.serve(1, "--check --insecure --config node.toml"))
            .unwrap_or_else(|error| error);
    }
    seen += &run(site.serve(1, "--check --insecure").env("CORACLE_REQUIREPASS", "s3cret")).unwrap();
    assert_eq!(seen.matches("<hidden>").count(), 2);
    assert!(!seen.contains("s3cret"), "{seen}");
    site.ctl("backup copy").unwrap();
    site.wait_for_output(1, "refused a login");
    fs::remove_file(site.path("node.toml")).unwrap();
    assert_eq!(files_with(&site.path(""), b"s3cret"), [site.path("password")]);
}

#[test]
fn a_session_belongs_to_the_user_who_opened_it() {
    let site = protected(1, "");
    let (mut alice, mut bob) = (site.connect(1), site.connect(1));
    talk(&mut alice, &[("AUTH s3cret", "OK")]);
    until_has("OK", || say(&mut alice, "SET k private"));
    for name in ["alice", "bob"] {
        talk(&mut alice, &[(&format!("ACL SETUSER {name} on >pw ~* +@all"), "OK")]);
    }
    talk(&mut alice, &[("AUTH alice pw", "OK")]);
    let opened = say(&mut alice, "SESSION OPEN k");
    let id = opened.split_whitespace().nth(1).unwrap();
    let once = format!("ONCE {id} 1 1 GETSET k second");
    talk(&mut alice, &[(&once, "private")]);
    talk(
        &mut bob,
        &[
            ("AUTH bob pw", "OK"),
            (&once, "NOSESSION"),
            (&format!("SESSION KEEPALIVE k {id} 5"), "NOSESSION"),
            (&format!("SESSION CLOSE k {id}"), "NOSESSION"),
            ("AUTH alice pw", "OK"),
            (&once, "private"),
        ],
    );
}
