//! Compatibility tests against a real Redis server and Redis clients.

use std::collections::BTreeSet;

use coracle_server::commands;

use crate::operations::authority::Authority;
use crate::operations::backup::{ask, run_with_input};
use crate::operations::site::{Site, run, say, until_has};
use crate::operations::{assert_has, tls};
use crate::support::Connection;

/// The node id whose port Redis uses.
const REDIS: u64 = 4;

/// A server program, and the oldest version that a test accepts.
struct Server {
    program: String,
    version: [u32; 2],
}

impl Server {
    fn redis() -> Self {
        Self { program: "redis-server".to_owned(), version: [7, 0] }
    }

    /// Returns the program that `variable` names, or else `program` on the `PATH`.
    fn named_by(variable: &str, program: &str, version: [u32; 2]) -> Self {
        Self { program: std::env::var(variable).unwrap_or(program.to_owned()), version }
    }

    /// Starts the server in the site's directory.
    fn start(&self, site: &mut Site) -> Connection {
        let Self { program, version: [major, minor] } = self;
        let found = run(&mut site.command(program, "--version")).unwrap_or_default();
        let found = found.split(['=', '.']).skip(1).map_while(|number| number.parse::<u32>().ok());
        assert!(found.ge(self.version), "{program} {major}.{minor} or newer is not installed");
        let port = site.ports.client(REDIS);
        let flags = format!(
            "--bind 127.0.0.1 --port {port} --repl-diskless-sync-delay 0 \
             --enable-protected-configs yes"
        );
        site.spawn(REDIS, site.command(program, &flags));
        site.wait_for_output(REDIS, "Ready to accept");
        site.connect(REDIS)
    }
}

#[test]
#[ignore = "needs redis-server"]
fn rules_allow_what_they_allow_in_redis() {
    let mut site = Site::with(1, "");
    let mut theirs = Server::redis().start(&mut site);
    let mut ours = site.connect(1);
    let mut both = |line: &str| [&mut ours, &mut theirs].map(|connection| say(connection, line));
    let names = |text: String| BTreeSet::from_iter(text.split_whitespace().map(str::to_owned));
    let [here, there] = both("COMMAND LIST").map(names);
    // Redis 7.2 moved WAIT to different categories.
    let shared = &(&here & &there) - &names("wait".to_owned());
    for category in both("ACL CAT")[0].split(' ') {
        let [here, there] = both(&format!("ACL CAT {category}")).map(|text| &names(text) & &shared);
        assert_eq!(&here ^ &there, BTreeSet::new(), "@{category}");
    }

    let keyed = commands::all().iter().filter(|spec| spec.keys.0 == 1);
    let requests = keyed.map(|spec| {
        format!("{} a{}", spec.name, " b".repeat(usize::from(spec.arity.unsigned_abs()) - 2))
    });
    let more = [
        "set a 1 get",
        "mset a 1 b 2",
        "del a b",
        "object encoding b",
        "memory usage a",
        "config get x",
        "client id",
        "client list",
        "command",
        "hello",
    ];
    let requests = Vec::from_iter(requests.chain(more.map(str::to_owned)));
    for rules in [
        "+@all",
        "+@all ~a",
        "+@all %R~*",
        "+@all %W~*",
        "+@all %R~a %W~b",
        "+@all ~a %W~b",
        "+@all %R~a %W~[a-c]",
        "allkeys +@read -get +SET",
        "~* +@all -@write +incr -client +client|id",
        "~* +@all -@dangerous",
        "~* -get +@string -@fast +config|get",
        "~* allcommands nocommands",
    ] {
        assert_eq!(both(&format!("ACL SETUSER ann reset {rules}")), ["OK", "OK"]);
        for request in &requests {
            let [here, there] = both(&format!("ACL DRYRUN ann {request}"));
            assert_eq!(here == "OK", there == "OK", "{rules}, {request}: {here}; Redis: {there}");
        }
    }
}

#[test]
#[ignore = "needs redis-server"]
fn keys_move_from_redis_and_back() {
    keys_move_and_come_back(
        &Server::redis(),
        &[],
        "hashes: 3, lists: 3, sets: 3, sorted sets: 3, streams: 1, strings outside of database 0: 1",
    );
}

/// Commands that create a packed and an unpacked hash with fields that expire.
const EXPIRING_FIELDS: [&str; 4] = [
    "HSETEX packed EX 9999 FIELDS 1 a 1",
    "HSETEX unpacked EX 9999 FIELDS 1 a 1",
    "CONFIG SET hash-max-listpack-entries 1",
    "HSET unpacked b 2",
];

#[test]
#[ignore = "needs Redis 8.8"]
fn keys_move_from_redis_8_and_back() {
    let types = [
        "ARSET sparse 1000 short 1 3.5 longer-than-a-pointer",
        "ARINSERT appended a b",
        "XADD returned 1-1 a b",
        "XADD returned IDMP producer id * a b",
        "XGROUP CREATE returned g 0",
        "XREADGROUP GROUP g c STREAMS returned >",
        "XNACK returned g FAIL IDS 1 1-1",
        "VADD vectors VALUES 2 1 2 element",
    ];
    keys_move_and_come_back(
        &Server::named_by("CORACLE_TEST_REDIS", "redis-server", [8, 8]),
        &[&types[..], &EXPIRING_FIELDS].concat(),
        "arrays: 2, hashes: 5, lists: 3, sets: 3, sorted sets: 3, streams: 2, strings outside of \
         database 0: 1, values of modules: 1",
    );
}

#[test]
#[ignore = "needs Valkey 9"]
fn keys_move_from_valkey_9_and_back() {
    keys_move_and_come_back(
        &Server::named_by("CORACLE_TEST_VALKEY", "valkey-server", [9, 0]),
        &EXPIRING_FIELDS,
        "hashes: 5, lists: 3, sets: 3, sorted sets: 3, streams: 1, strings outside of database 0: 1",
    );
}

/// Fills `server` with the types that all versions have, and runs the commands `extra`. Then
/// imports it in each way, and loads an export into it.
fn keys_move_and_come_back(server: &Server, extra: &[&str], unsupported: &str) {
    let mut site = Site::with(1, "--cores 2");
    let mut source = server.start(&mut site);
    let long = "compressible".repeat(2000);
    let values = ["", "7", "-300", "100000", "9000000000", "007", "ü\r\n\0", &long];
    let mut lines =
        Vec::from_iter(values.iter().enumerate().map(|(key, value)| format!("SET {key} {value}")));
    for (size, element) in [("number", "1"), ("short", "x"), ("long", &long)] {
        lines.extend(
            ["RPUSH list", "SADD set"].map(|command| format!("{command}-{size} {element}")),
        );
        lines.extend(
            ["HSET hash", "ZADD sorted"].map(|command| format!("{command}-{size} 1 {element}")),
        );
    }
    let library = b"#!lua name=library\nredis.register_function('f', function() return 1 end)";
    source.call(&[b"FUNCTION", b"LOAD", library]).unwrap().into_result().unwrap();
    let more = [
        "PEXPIREAT 1 4000000000000",
        "EXPIRE list-short 9999",
        "XADD stream * a b",
        "XGROUP CREATE stream g 0",
        "XREADGROUP GROUP g c STREAMS stream >",
        "SELECT 1",
        "SET 1 other",
        "CONFIG SET maxmemory-policy allkeys-lfu",
        "SAVE",
        "CONFIG SET maxmemory-policy allkeys-lru requirepass pw",
    ];
    for line in lines.iter().map(String::as_str).chain(extra.iter().copied()).chain(more) {
        source.command(line).unwrap().into_result().unwrap();
    }
    let check = |ask: &mut dyn FnMut(&str) -> String| {
        values
            .iter()
            .enumerate()
            .for_each(|(key, value)| assert_eq!(ask(&format!("GET {key}")), *value));
        assert_eq!([ask("PEXPIRETIME 1"), ask("PEXPIRETIME 2")], ["4000000000000", "-1"]);
    };

    assert_has(site.ctl("import dump.rdb").unwrap_err(), unsupported);
    let live = format!("import redis://{}", site.address(REDIS));
    assert_has(site.ctl(&live).unwrap_err(), "--source-password-file");
    site.write("password", "pw");
    let live = live + " --source-password-file password";
    assert_has(site.ctl(&live).unwrap_err(), unsupported);
    let mut client = site.client();
    let mut import = |line: &str| {
        (0..values.len()).for_each(|key| drop(ask(&mut client, &format!("DEL {key}"))));
        let said = site.ctl(&format!("{line} --skip-unsupported")).unwrap();
        assert_has(&said, "imported 8 keys");
        check(&mut |line| ask(&mut client, line));
        said
    };
    assert_has(import("import dump.rdb"), unsupported);
    assert_eq!(say(&mut source, "CONFIG SET repl-diskless-sync no"), "OK");
    assert_has(import(&live), unsupported);
    assert_has(
        import(&format!("{live} --scan")),
        "keys outside of database 0: 1, lists: 3, sets: 3, sorted sets: 3, streams: ",
    );

    // Not even root can create a file in a directory that was removed.
    std::fs::create_dir(site.path("removed")).unwrap();
    assert_eq!(say(&mut source, "CONFIG SET dir removed"), "OK");
    std::fs::remove_dir(site.path("removed")).unwrap();
    assert_has(site.ctl(&format!("{live} --merge")).unwrap_err(), "repl-diskless-sync");
    assert_eq!(say(&mut source, "CONFIG SET repl-diskless-sync yes"), "OK");
    assert_has(import(&live), unsupported);

    std::fs::remove_file(site.path("dump.rdb")).unwrap();
    site.ctl("export dump.rdb").unwrap();
    let mut back = server.start(&mut site);
    assert_eq!(say(&mut back, "DBSIZE"), "8");
    check(&mut |line| say(&mut back, line));
}

#[test]
#[ignore = "needs redis-server"]
fn a_large_source_is_checked_and_imported_without_a_temporary_directory() {
    let mut site = Site::with(1, "--shards 1");
    let mut source = Server::redis().start(&mut site);
    // More than coraclectl keeps in memory, and more than one page of a scan.
    let large = (0..10).map(|key| format!("SETRANGE large{key} 999999 x"));
    let small = String::from_iter((0..1500).map(|key| format!(" {key} v")));
    for line in large.chain([format!("MSET{small}"), "SADD set a".into(), "SAVE".into()]) {
        source.command(&line).unwrap().into_result().unwrap();
    }
    let confined = |line: &str| {
        let mut command = site.ctl_command(line);
        command.env("TMPDIR", site.path("missing"));
        command
    };
    let live = format!("import redis://{}", site.address(REDIS));
    assert_has(run(&mut confined(&live)).unwrap_err(), "sets: 1");
    let piped = run_with_input(confined("import - --skip-unsupported"), &site.read("dump.rdb"));
    assert_has(piped.unwrap_err(), "set TMPDIR");
    assert_eq!(say(&mut site.connect(1), "DBSIZE"), "0");

    let said = run(&mut confined(&format!("{live} --skip-unsupported"))).unwrap();
    assert_has(said, "imported 1510 keys; skipped sets: 1");
    assert_eq!(say(&mut site.connect(1), "STRLEN large9"), "1000000");
    assert_eq!(say(&mut site.connect(1), "FLUSHALL"), "OK");
    site.ctl(&format!("{live} --skip-unsupported --scan")).unwrap();
    assert_eq!(say(&mut site.connect(1), "DBSIZE"), "1510");
}

const REDIS_PY: &str = r#"
import sys, redis
def connect(**login):
    return redis.RedisCluster("127.0.0.1", int(sys.argv[1]), ssl=True, ssl_ca_certs="ca.crt", ssl_check_hostname=True,
                              ssl_certfile="app.crt", ssl_keyfile="app.key", **login)
root = connect(password="s3cret")
root.acl_setuser("py", enabled=True, passwords=["+pw"], keys=["py:*"], categories=["+@all", "-@dangerous"])
assert root.acl_getuser("py")["keys"] == ["~py:*"]
for protocol in (2, 3):
    own = connect(username="py", password="pw", protocol=protocol)
    assert all(own.set(f"py:{n}", n) and own.get(f"py:{n}") == b"%d" % n for n in range(30))
try:
    own.get("other")
except redis.exceptions.NoPermissionError:
    print("all is as expected")
"#;

#[test]
#[ignore = "needs redis-tools and redis-py"]
fn clients_of_redis_work_with_tls_and_users() {
    let mut site = Site::new(3);
    Authority::new(&site, "ca").issue(&site, "node", site.host);
    Authority::new(&site, "apps").issue(&site, "app", "app.test");
    site.write("password", "s3cret");
    site.start_all(
        &(tls::flags("node") + " --tls-client-ca apps.crt --requirepass-file password"),
        &tls::flags("node"),
    );
    let port = site.ports.client(1);
    until_has("all is as expected\n", || {
        run(site.command("python3", "-c").args([REDIS_PY, &port.to_string()]))
            .unwrap_or_else(|error| error)
    });
    let cli = format!(
        "-c -h 127.0.0.1 -p {port} --tls --cacert ca.crt --cert app.crt --key app.key --user py"
    );
    for key in 20..26 {
        let get = || {
            run(site
                .command("redis-cli", &format!("{cli} GET py:{key}"))
                .env("REDISCLI_AUTH", "pw"))
        };
        until_has(&format!("Ok(\"{key}\\n\")"), || format!("{:?}", get()));
    }
}
