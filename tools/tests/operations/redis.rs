//! Compatibility tests against a real Redis server and Redis clients.

use std::collections::BTreeSet;

use coracle::server::commands;
use coracle_testkit::skip;

use crate::authority::Authority;
use crate::backup::ask;
use crate::site::{Site, run, say, until_has};
use crate::support::Connection;
use crate::{assert_has, tls};

/// The node id whose port Redis uses.
const REDIS: u64 = 4;

/// Starts Redis 7 or newer in the site's directory.
fn redis(site: &mut Site) -> Option<Connection> {
    let version = run(&mut site.command("redis-server", "--version")).unwrap_or_default();
    if version.split(['=', '.']).nth(1).and_then(|major| major.parse().ok()) < Some(7) {
        skip("redis-server 7 or newer is not installed");
        return None;
    }
    site.spawn(
        REDIS,
        site.command(
            "redis-server",
            &format!("--bind 127.0.0.1 --port {}", site.ports.client(REDIS)),
        ),
    );
    site.wait_for_output(REDIS, "Ready to accept");
    Some(site.connect(REDIS))
}

#[test]
fn rules_allow_what_they_allow_in_redis() {
    let mut site = Site::with(1, "");
    let Some(mut theirs) = redis(&mut site) else { return };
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
fn keys_move_from_redis_and_back() {
    let mut site = Site::with(1, "--cores 2");
    let Some(mut source) = redis(&mut site) else { return };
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
    for line in lines.iter().map(String::as_str).chain(more) {
        source.command(line).unwrap().into_result().unwrap();
    }
    let check = |ask: &mut dyn FnMut(&str) -> String| {
        values
            .iter()
            .enumerate()
            .for_each(|(key, value)| assert_eq!(ask(&format!("GET {key}")), *value));
        assert_eq!([ask("PEXPIRETIME 1"), ask("PEXPIRETIME 2")], ["4000000000000", "-1"]);
    };

    assert_has(
        site.ctl("import dump.rdb").unwrap_err(),
        "hashes: 3, lists: 3, sets: 3, sorted sets: 3, streams: 1, strings outside of database 0: 1",
    );
    let live = format!("import redis://{} --skip-unsupported", site.address(REDIS));
    assert_has(site.ctl(&live).unwrap_err(), "--source-password-file");
    site.write("password", "pw");
    let mut client = site.client();
    for line in
        ["import dump.rdb --skip-unsupported", &format!("{live} --source-password-file password")]
    {
        (0..values.len()).for_each(|key| drop(ask(&mut client, &format!("DEL {key}"))));
        assert_has(site.ctl(line).unwrap(), "imported 8 keys");
        check(&mut |line| ask(&mut client, line));
    }

    std::fs::remove_file(site.path("dump.rdb")).unwrap();
    site.ctl("export dump.rdb").unwrap();
    let mut back = redis(&mut site).unwrap();
    assert_eq!(say(&mut back, "DBSIZE"), "8");
    check(&mut |line| say(&mut back, line));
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
fn clients_of_redis_work_with_tls_and_users() {
    let mut site = Site::new(3);
    Authority::new(&site, "ca").issue(&site, "node", site.host);
    Authority::new(&site, "apps").issue(&site, "app", "app.test");
    if run(&mut site.command("redis-cli", "--version"))
        .and(run(site.command("python3", "-c").arg("import redis")))
        .is_err()
    {
        return skip("redis-cli or redis-py is not installed");
    }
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
