//! Tests with real clients (redis-py, Django, ioredis) and a differential test against a Redis on
//! loopback.
//!
//! `CORACLE_DIFFERENTIAL_COMMANDS` (default 1,500) sets the number of commands to compare, and
//! `CORACLE_DIFFERENTIAL_SEED` sets the seed.

use std::net::{Ipv4Addr, SocketAddr};
use std::process::Command;

use crate::support::cluster::Dev;
use crate::support::process::Process;
use crate::support::random::Random;
use crate::support::single::Single;
use crate::support::wait::{self, SOON};
use crate::support::{Connection, Reply};

/// Starts one node with one shard, so that a client without cluster mode can reach all keys.
fn one_node() -> Dev {
    Dev::start(&["--nodes", "1", "--shards", "1"])
}

/// Runs a script with a node's port as its argument.
#[track_caller]
fn script((program, flag): (&str, &str), text: &str) {
    let dev = one_node();
    let output =
        Command::new(program).args([flag, text, &dev.port().to_string()]).output().unwrap();
    let shown = [&output.stdout[..], &output.stderr[..]].concat();
    let shown = String::from_utf8_lossy(&shown);
    assert!(output.status.success() && shown.contains("all right"), "{shown}");
}

const REDIS_PY: &str = r"
import sys, threading, redis
port = int(sys.argv[1])
r = redis.Redis(port=port, decode_responses=True)
with r.pipeline() as p:  # transaction=True is the default
    assert p.set('{t}a', 1).incr('{t}a').get('{t}a').get('{t}none').execute() == [True, 2, '2', None]
try:
    r.pipeline().set('{t}a', 5).incr('{t}a', 'x').execute()
    assert False
except redis.ResponseError as error:
    assert 'not an integer' in str(error), error
assert r.get('{t}a') == '5', 'errors do not undo what others did, as in Redis'
def adds():
    own = redis.Redis(port=port)
    for _ in range(25):
        def one(p):
            value = int(p.get('{t}sum') or 0)
            p.multi()
            p.set('{t}sum', value + 1)
        own.transaction(one, '{t}sum')
threads = [threading.Thread(target=adds) for _ in range(4)]
[t.start() for t in threads]; [t.join() for t in threads]
assert r.get('{t}sum') == '100', r.get('{t}sum')
with r.pipeline(transaction=False) as p:
    for n in range(10_000):
        p.get('{t}a')
    assert p.execute() == ['5'] * 10_000
print('all right')
";

#[test]
#[ignore = "needs redis-py"]
fn pipelines_and_transactions_of_redis_py_work() {
    script(("python3", "-c"), REDIS_PY);
}

const DJANGO: &str = r"
import sys, django
from django.conf import settings
settings.configure(CACHES={'default': {
    'BACKEND': 'django.core.cache.backends.redis.RedisCache',
    'LOCATION': 'redis://127.0.0.1:' + sys.argv[1],
}})
django.setup()
from django.core.cache import cache
cache.set('a', {'x': [1, 2]}, 60)
assert cache.get('a') == {'x': [1, 2]}
assert cache.add('a', 1) is False and cache.add('b', 1) is True
assert cache.incr('b') == 2 and cache.decr('b') == 1
cache.set_many({'c': 3, 'd': 4}, 60)
assert cache.get_many(['b', 'c', 'd', 'e']) == {'b': 1, 'c': 3, 'd': 4}
assert cache.touch('c', 120) is True and cache.touch('e') is False
assert cache.get_or_set('e', lambda: 7) == 7
cache.delete_many(['c', 'd'])
assert cache.get('c') is None and cache.has_key('e')
cache.clear()
assert cache.get('a') is None
print('all right')
";

#[test]
#[ignore = "needs redis-py and Django"]
fn the_cache_of_django_works() {
    script(("python3", "-c"), DJANGO);
}

const FLASK: &str = r"
import sys, flask, flask_caching
cache = flask_caching.Cache(flask.Flask('site'), config={
    'CACHE_TYPE': 'RedisCache',
    'CACHE_REDIS_URL': 'redis://127.0.0.1:' + sys.argv[1],
})
cache.set_many({'a': 1, 'b': [2], 'c': 3})
assert cache.get_many('a', 'b', 'x') == [1, [2], None]
assert not cache.add('a', 5) and cache.add('d', 5)
cache.delete_many('a', 'b')
assert not cache.has('a') and cache.has('c')
cache.clear()
assert cache.get_many('c', 'd') == [None, None]
print('all right')
";

#[test]
#[ignore = "needs redis-py and Flask-Caching"]
fn the_cache_of_flask_works() {
    script(("python3", "-c"), FLASK);
}

const IOREDIS: &str = r"
const Redis = require('ioredis');
const port = Number(process.argv[1]);
const assert = require('assert');
(async () => {
  const one = new Redis(port);
  const all = new Redis.Cluster([{ host: '127.0.0.1', port }]);
  for (const client of [one, all]) {
    const done = await client.multi().set('{t}a', 'x').get('{t}a').del('{t}a').exec();
    assert.deepStrictEqual(done, [[null, 'OK'], [null, 'x'], [null, 1]]);
    client.disconnect();
  }
  console.log('all right');
})().catch((error) => { console.error(error); process.exit(1); });
";

#[test]
#[ignore = "needs Node.js and ioredis"]
fn transactions_of_ioredis_work() {
    script(("node", "-e"), IOREDIS);
}

/// Generates a random command on a few keys of one slot, with valid or nearly valid arguments.
/// Excludes commands whose reply depends on elapsed time or key order, and the differences listed
/// in `docs/commands.md`.
fn any_command(random: &mut Random) -> String {
    const COMMANDS: &[&str] = &[
        "GET k",
        "SET k v",
        "SET k v NX",
        "SET k v XX",
        "SET k v GET",
        "SET k v KEEPTTL",
        "SET k v EX 1000",
        "SET k v PX t",
        "SET k v EXAT t",
        "SET k v NX XX",
        "SETNX k v",
        "SETEX k 1000 v",
        "PSETEX k t v",
        "GETSET k v",
        "GETDEL k",
        "GETEX k",
        "GETEX k PERSIST",
        "GETEX k EX t",
        "GETEX k v t",
        "MGET k k k",
        "MSET k v k v",
        "MSET k v k",
        "MSETNX k v k v",
        "APPEND k v",
        "STRLEN k",
        "GETRANGE k n n",
        "SUBSTR k n n",
        "SETRANGE k n v",
        "INCR k",
        "DECR k",
        "INCRBY k n",
        "DECRBY k n",
        "INCRBYFLOAT k n",
        "INCRBYFLOAT k v",
        "INCRBYFLOAT k 0x1f",
        "DEL k k",
        "UNLINK k",
        "EXISTS k k k",
        "TOUCH k",
        "EXPIRE k 1000",
        "EXPIRE k t",
        "EXPIRE k 1000 NX",
        "EXPIREAT k 4000000000 GT",
        "EXPIRE k 1000 LT",
        "EXPIREAT k 4000000001 XX GT",
        "EXPIREAT k t",
        "PERSIST k",
        "TYPE k",
        "RENAME k k",
        "RENAMENX k k",
        "COPY k k",
        "COPY k k REPLACE",
        "MULTI",
        "EXEC",
        "DISCARD",
        "UNWATCH",
        "PING",
        "PING v",
        "ECHO v",
        "SELECT 0",
        "NOSUCH k",
        "GET",
        "CLIENT REPLY ON",
        "ASKING",
        "SLOWLOG GET -3",
        "LATENCY LATEST",
    ];
    const VALUES: &[&str] = &[
        "v",
        "1",
        "-1",
        "10",
        "007",
        "1.5",
        "-2.25",
        "3e2",
        "nan",
        "9223372036854775807",
        "abc",
        "1e400",
        "0.1",
        "12345678901234567890",
        "+5",
        "1_000",
    ];
    const NUMBERS: &[&str] = &[
        "0",
        "1",
        "-1",
        "3",
        "-3",
        "100",
        "x",
        "9223372036854775807",
        "-9223372036854775808",
        "1.5",
        "",
    ];
    /// Times that are far in the future, in the past, or invalid.
    const TIMES: &[&str] =
        &["0", "-1", "1000000", "x", "9223372036854775807", "-9223372036854775808", "1.5", ""];
    let pick =
        |random: &mut Random, from: &[&'static str]| from[random.below(from.len() as u64) as usize];
    let words = pick(random, COMMANDS).split(' ').map(|word| match word {
        "k" => format!("{{t}}{}", random.below(4)),
        "v" => pick(random, VALUES).to_owned(),
        "n" => pick(random, NUMBERS).to_owned(),
        "t" => pick(random, TIMES).to_owned(),
        other => other.to_owned(),
    });
    words.collect::<Vec<_>>().join("\u{1}")
}

/// Reduces an error reply to its code if Coracle's message intentionally differs from that of
/// Redis.
fn comparable(reply: Reply) -> Reply {
    match reply {
        Reply::Error(text) if text.starts_with("ERR Protocol") || text.contains("SELECT") => {
            Reply::Error("ERR".into())
        }
        Reply::Array(replies) => Reply::Array(replies.into_iter().map(comparable).collect()),
        other => other,
    }
}

#[test]
#[ignore = "needs redis-server"]
fn the_same_commands_get_the_same_replies_as_from_redis() {
    let dev = one_node();
    let (port, bus) = (dev.address(4).port(), dev.peer_address(4).port());
    let directory = tempfile::tempdir().unwrap();
    let mut command = Command::new("redis-server");
    command
        .args([
            "--port",
            &port.to_string(),
            "--cluster-port",
            &bus.to_string(),
            "--save",
            "",
            "--bind",
            "127.0.0.1",
        ])
        .args(["--cluster-enabled", "yes", "--proto-max-bulk-len", "1048576"])
        .current_dir(directory.path());
    let _redis = Process::start_command("redis-server", command, &dev.path("redis.log"));
    let address: SocketAddr = (Ipv4Addr::LOCALHOST, port).into();
    let mut redis = wait::until("Redis serves all slots", SOON, || {
        let mut redis = Connection::open(address, SOON).map_err(|error| error.to_string())?;
        redis.command("CLUSTER ADDSLOTSRANGE 0 16383").map_err(|error| error.to_string())?;
        match redis.command("DEL k").map_err(|error| error.to_string())? {
            Reply::Integer(_) => Ok(redis),
            other => Err(format!("{other:?}")),
        }
    });
    let mut coracle = Connection::open(dev.address(1), SOON).unwrap();
    coracle.command("FLUSHALL").unwrap();
    let seed = wait::from_env("CORACLE_DIFFERENTIAL_SEED", 1);
    let mut random = Random::new(seed);
    let mut before = Vec::new();
    for number in 0..wait::from_env("CORACLE_DIFFERENTIAL_COMMANDS", 1_500) {
        let line = any_command(&mut random);
        let words: Vec<&[u8]> = line.split('\u{1}').map(str::as_bytes).collect();
        let shown = line.replace('\u{1}', " ");
        let (expected, got) = (redis.call(&words).unwrap(), coracle.call(&words).unwrap());
        before.push(shown.clone());
        let start = before.len().saturating_sub(12);
        assert_eq!(
            comparable(got),
            comparable(expected),
            "command {number} of seed {seed}, {shown}: got and expected differ, after {:#?}",
            &before[start..],
        );
    }
}

#[test]
fn flags_set_what_config_get_shows() {
    let data = tempfile::tempdir().unwrap();
    let mut node =
        Single::new(data.path(), " --tcp-keepalive-s 77 --client-timeout-s 888 --value-mib 2");
    let mut client = node.start(0);
    for (name, value) in
        [("tcp-keepalive", "77"), ("timeout", "888"), ("proto-max-bulk-len", "2097152")]
    {
        let wanted =
            Reply::Array([name, value].map(|text| Reply::Bulk(text.as_bytes().into())).into());
        assert_eq!(client.command(&format!("CONFIG GET {name}")).unwrap(), wanted);
    }
}
