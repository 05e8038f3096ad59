//! The command table: arity, flags, key positions and handler of each command, and lookup by name.

use std::sync::LazyLock;

use super::spec::Handler::{Container, Once, Read, Write};
use super::spec::{Class, Handler, Spec, Sub, Subcommand, spec, sub};
use super::{Fan, Local, keys, strings};

const ACL: &[Subcommand] = &[
    sub("whoami", 2, Sub::AclWhoami),
    sub("cat", -2, Sub::AclCat),
    sub("users", 2, Sub::AclUsers),
    sub("list", 2, Sub::AclList),
    sub("getuser", 3, Sub::AclGetuser),
    sub("dryrun", -4, Sub::AclDryrun),
    sub("setuser", -3, Sub::AclSetuser),
    sub("deluser", -3, Sub::AclDeluser),
    // `Sub` cannot grow, because programs may match on it exhaustively. The name tells `LOG` from
    // `CAT`.
    sub("log", -2, Sub::AclCat),
    sub("help", 2, Sub::AclHelp),
];

const CLIENT: &[Subcommand] = &[
    sub("id", 2, Sub::ClientId),
    sub("info", 2, Sub::ClientInfo),
    sub("list", -2, Sub::ClientList),
    sub("getname", 2, Sub::ClientGetname),
    sub("setname", 3, Sub::ClientSetname),
    sub("setinfo", 4, Sub::ClientSetinfo),
    sub("no-evict", 3, Sub::ClientNoEvict),
    sub("no-touch", 3, Sub::ClientNoTouch),
    sub("kill", -3, Sub::ClientKill),
    sub("reply", 3, Sub::ClientReply),
    sub("help", 2, Sub::ClientHelp),
];

const CLUSTER: &[Subcommand] = &[
    sub("slots", 2, Sub::ClusterSlots),
    sub("shards", 2, Sub::ClusterShards),
    sub("nodes", 2, Sub::ClusterNodes),
    sub("info", 2, Sub::ClusterInfo),
    sub("myid", 2, Sub::ClusterMyid),
    sub("links", 2, Sub::ClusterLinks),
    sub("keyslot", 3, Sub::ClusterKeyslot),
    sub("countkeysinslot", 3, Sub::ClusterCountkeysinslot),
    sub("getkeysinslot", 4, Sub::ClusterGetkeysinslot),
    sub("count-failure-reports", 3, Sub::ClusterCountFailureReports),
    sub("replicas", 3, Sub::ClusterReplicas),
    sub("slaves", 3, Sub::ClusterSlaves),
    sub("help", 2, Sub::ClusterHelp),
];

const COMMAND: &[Subcommand] = &[
    sub("count", 2, Sub::CommandCount),
    sub("docs", -2, Sub::CommandDocs),
    sub("info", -2, Sub::CommandInfo),
    sub("list", -2, Sub::CommandList),
    sub("getkeys", -3, Sub::CommandGetkeys),
    sub("help", 2, Sub::CommandHelp),
];

const CONFIG: &[Subcommand] = &[
    sub("get", -3, Sub::ConfigGet),
    sub("set", -4, Sub::ConfigSet),
    sub("resetstat", 2, Sub::ConfigResetstat),
    sub("rewrite", 2, Sub::ConfigRewrite),
    sub("help", 2, Sub::ConfigHelp),
];

const SESSION: &[Subcommand] = &[
    sub("open", 3, Sub::SessionOpen),
    sub("keepalive", -4, Sub::SessionKeepalive),
    sub("close", 4, Sub::SessionClose),
    sub("help", 2, Sub::SessionHelp),
];

const OBJECT: &[Subcommand] = &[
    sub("encoding", 3, Sub::ObjectEncoding),
    sub("freq", 3, Sub::ObjectFreq),
    sub("idletime", 3, Sub::ObjectIdletime),
    sub("refcount", 3, Sub::ObjectRefcount),
    sub("help", 2, Sub::ObjectHelp),
];

const MEMORY: &[Subcommand] =
    &[sub("usage", -3, Sub::MemoryUsage), sub("help", 2, Sub::MemoryHelp)];

const SLOWLOG: &[Subcommand] = &[
    sub("get", -2, Sub::SlowlogGet),
    sub("len", 2, Sub::SlowlogLen),
    sub("reset", 2, Sub::SlowlogReset),
    sub("help", 2, Sub::SlowlogHelp),
];

const LATENCY: &[Subcommand] = &[
    sub("latest", 2, Sub::LatencyLatest),
    sub("history", 3, Sub::LatencyHistory),
    sub("reset", -2, Sub::LatencyReset),
    sub("help", 2, Sub::LatencyHelp),
];

// Groups, flags and ACL categories that several commands share. `GROW` marks writes that may
// allocate memory.
const CONNECTION: Class = ("connection", "loading stale fast", "@fast @connection");
const CONNECTION_NO_AUTH: Class =
    ("connection", "noscript loading stale fast no_auth allow_busy", "@fast @connection");
const READ_MODE: Class = ("cluster", "loading stale fast", "@fast @connection");
const TRANSACTION: Class =
    ("transactions", "noscript loading stale fast allow_busy", "@fast @transaction");
const FLUSH: Class = ("server", "write", "@keyspace @write @slow @dangerous");
const STRING_READ_FAST: Class = ("string", "readonly fast", "@read @string @fast");
const STRING_READ_SLOW: Class = ("string", "readonly", "@read @string @slow");
const STRING_WRITE_FAST: Class = ("string", "write fast", "@write @string @fast");
const STRING_GROW_FAST: Class = ("string", "write denyoom fast", "@write @string @fast");
const STRING_GROW_SLOW: Class = ("string", "write denyoom", "@write @string @slow");
const KEY_READ_FAST: Class = ("generic", "readonly fast", "@keyspace @read @fast");
const KEY_READ_SLOW: Class = ("generic", "readonly", "@keyspace @read @slow");
const KEY_WRITE_FAST: Class = ("generic", "write fast", "@keyspace @write @fast");
const KEY_WRITE_SLOW: Class = ("generic", "write", "@keyspace @write @slow");

/// The version of Coracle.
const OWN: &str = env!("CARGO_PKG_VERSION");

/// All commands, by group. Arity, key positions, flags and categories match Redis 7.0. `session`
/// and `once` are specific to Coracle.
static COMMANDS: &[Spec] = &[
    spec("ping", -1, ("connection", "fast", "@fast @connection"), Handler::Local(Local::Ping))
        .docs("1.0.0", "Answers PONG, or the given text"),
    spec("echo", 2, CONNECTION, Handler::Local(Local::Echo))
        .docs("1.0.0", "Answers the given text"),
    spec("hello", -1, CONNECTION_NO_AUTH, Handler::Local(Local::Hello))
        .docs("6.0.0", "Chooses the protocol and describes the server"),
    spec("select", 2, CONNECTION, Handler::Local(Local::Select))
        .docs("1.0.0", "Chooses the database; there is only 0"),
    spec("auth", -2, CONNECTION_NO_AUTH, Handler::Local(Local::Auth))
        .complexity("O(N)")
        .docs("1.0.0", "Logs in"),
    spec("client", -2, ("connection", "", "@slow"), Container(CLIENT))
        .docs("2.4.0", "About client connections"),
    spec("quit", -1, CONNECTION_NO_AUTH, Handler::Local(Local::Quit))
        .docs("1.0.0", "Closes the connection"),
    spec("reset", 1, CONNECTION_NO_AUTH, Handler::Local(Local::Reset))
        .docs("6.2.0", "Makes the connection like a new one"),
    spec("command", -1, ("server", "loading stale", "@slow @connection"), Container(COMMAND))
        .complexity("O(N)")
        .docs("2.8.13", "About commands"),
    spec("acl", -2, ("server", "", "@slow"), Container(ACL))
        .complexity("O(N)")
        .docs("6.0.0", "About users and their rights"),
    spec("config", -2, ("server", "", "@slow"), Container(CONFIG)).docs("2.0.0", "About settings"),
    spec("info", -1, ("server", "loading stale", "@slow @dangerous"), Handler::Fan(Fan::Info))
        .docs("1.0.0", "Describes the server in numbers"),
    spec(
        "dbsize",
        1,
        ("server", "readonly fast", "@keyspace @read @fast"),
        Handler::Fan(Fan::DbSize),
    )
    .docs("1.0.0", "Counts the keys that this core leads"),
    spec("time", 1, ("server", "loading stale fast", "@fast"), Handler::Local(Local::Time))
        .docs("2.6.0", "The server's wall clock"),
    spec(
        "bgsave",
        -1,
        ("server", "admin noscript no_async_loading", "@admin @slow @dangerous"),
        Handler::Local(Local::BgSave),
    )
    .docs("1.0.0", "Begins snapshots of all shards of this core"),
    spec(
        "lastsave",
        1,
        ("server", "loading stale fast", "@admin @fast @dangerous"),
        Handler::Local(Local::LastSave),
    )
    .docs("1.0.0", "When the oldest of the newest snapshots of this core's shards was taken"),
    spec("flushall", -1, FLUSH, Handler::Fan(Fan::Flush))
        .complexity("O(N)")
        .docs("1.0.0", "Deletes all keys that this core leads"),
    spec("flushdb", -1, FLUSH, Handler::Fan(Fan::Flush))
        .complexity("O(N)")
        .docs("1.0.0", "Deletes all keys that this core leads"),
    spec("multi", 1, TRANSACTION, Handler::Local(Local::Multi))
        .docs("1.2.0", "Begins a transaction: commands are queued until EXEC"),
    spec(
        "exec",
        1,
        ("transactions", "noscript loading stale skip_slowlog", "@slow @transaction"),
        Handler::Local(Local::Exec),
    )
    .complexity("That of the commands")
    .docs("1.2.0", "Does all queued commands at once, or none of them"),
    spec("discard", 1, TRANSACTION, Handler::Local(Local::Discard))
        .complexity("O(N)")
        .docs("2.0.0", "Forgets the queued commands"),
    spec("watch", -2, TRANSACTION, Handler::Fan(Fan::Watch))
        .keys(1, -1, 1)
        .complexity("O(N)")
        .docs(
            "2.2.0",
            "Has the next transaction do nothing if one of the keys is written to before it",
        ),
    spec("unwatch", 1, TRANSACTION, Handler::Local(Local::Unwatch))
        .complexity("O(N)")
        .docs("2.2.0", "Forgets the watched keys"),
    spec("asking", 1, ("cluster", "fast", "@fast @connection"), Handler::Local(Local::Asking))
        .docs("3.0.0", "Accepted for clients that follow an ASK redirection; there is none here"),
    spec(
        "role",
        1,
        ("server", "noscript loading stale fast", "@admin @fast @dangerous"),
        Handler::Local(Local::Role),
    )
    .docs("2.8.12", "Whether this core leads shards, and who has copies"),
    spec("wait", 3, ("generic", "noscript", "@slow @connection"), Handler::Fan(Fan::Wait)).docs(
        "3.0.0",
        "How many other nodes have the connection's writes for sure: a majority has all that \
             were answered",
    ),
    spec("object", -2, ("generic", "", "@slow"), Container(OBJECT))
        .keys(2, 2, 1)
        .docs("2.2.3", "How a value is kept"),
    spec("memory", -2, ("server", "", "@slow"), Container(MEMORY))
        .keys(2, 2, 1)
        .docs("4.0.0", "Returns the memory usage of a key"),
    spec("slowlog", -2, ("server", "", "@slow"), Container(SLOWLOG))
        .docs("2.2.12", "Commands that took long, the time until they were durable included"),
    spec("latency", -2, ("server", "", "@slow"), Container(LATENCY)).docs(
        "2.8.13",
        "Events that held up the server; none are recorded, see SLOWLOG and INFO commandstats",
    ),
    spec("readonly", 1, READ_MODE, Handler::Local(Local::ReadOnly))
        .docs("3.0.0", "Allows stale reads from replicas on this connection"),
    spec("readwrite", 1, READ_MODE, Handler::Local(Local::ReadWrite))
        .docs("3.0.0", "Takes READONLY back"),
    spec("cluster", -2, ("cluster", "", "@slow"), Container(CLUSTER))
        .docs("3.0.0", "About the cluster"),
    spec("get", 2, STRING_READ_FAST, Read(strings::get)).docs("1.0.0", "The value of a key"),
    spec("set", -3, STRING_GROW_SLOW, Write(strings::set))
        .docs("1.0.0", "Sets a key, with conditions and expiry"),
    spec("setnx", 3, STRING_GROW_FAST, Write(strings::setnx))
        .docs("1.0.0", "Sets a key that is absent"),
    spec("setex", 4, STRING_GROW_SLOW, Write(strings::setex))
        .docs("2.0.0", "Sets a key that expires in seconds"),
    spec("psetex", 4, STRING_GROW_SLOW, Write(strings::psetex))
        .docs("2.6.0", "Sets a key that expires in milliseconds"),
    spec("getset", 3, STRING_GROW_FAST, Write(strings::getset))
        .docs("1.0.0", "Sets a key and gives the old value"),
    spec("getdel", 2, STRING_WRITE_FAST, Write(strings::getdel))
        .docs("6.2.0", "Gives a value and deletes the key"),
    spec("getex", -2, STRING_WRITE_FAST, Write(strings::getex))
        .docs("6.2.0", "Gives a value and changes the expiry"),
    spec("mget", -2, STRING_READ_FAST, Read(strings::mget))
        .keys(1, -1, 1)
        .complexity("O(N)")
        .docs("1.0.0", "The values of several keys"),
    spec("mset", -3, STRING_GROW_SLOW, Write(strings::mset))
        .keys(1, -1, 2)
        .complexity("O(N)")
        .docs("1.0.1", "Sets several keys"),
    spec("msetnx", -3, STRING_GROW_SLOW, Write(strings::msetnx))
        .keys(1, -1, 2)
        .complexity("O(N)")
        .docs("1.0.1", "Sets several keys if all are absent"),
    spec("append", 3, STRING_GROW_FAST, Write(strings::append)).docs("2.0.0", "Appends to a value"),
    spec("strlen", 2, STRING_READ_FAST, Read(strings::strlen))
        .docs("2.2.0", "The length of a value"),
    spec("getrange", 4, STRING_READ_SLOW, Read(strings::getrange))
        .complexity("O(N)")
        .docs("2.4.0", "A part of a value"),
    spec("substr", 4, STRING_READ_SLOW, Read(strings::substr))
        .complexity("O(N)")
        .docs("1.0.0", "A part of a value; use GETRANGE"),
    spec("setrange", 4, STRING_GROW_SLOW, Write(strings::setrange))
        .docs("2.2.0", "Overwrites a part of a value"),
    spec("incr", 2, STRING_GROW_FAST, Write(strings::incr)).docs("1.0.0", "Adds one"),
    spec("decr", 2, STRING_GROW_FAST, Write(strings::decr)).docs("1.0.0", "Subtracts one"),
    spec("incrby", 3, STRING_GROW_FAST, Write(strings::incrby)).docs("1.0.0", "Adds an integer"),
    spec("decrby", 3, STRING_GROW_FAST, Write(strings::decrby))
        .docs("1.0.0", "Subtracts an integer"),
    spec("incrbyfloat", 3, STRING_GROW_FAST, Write(strings::incrbyfloat))
        .docs("2.6.0", "Adds a floating-point number"),
    spec("del", -2, KEY_WRITE_SLOW, Write(keys::del))
        .keys(1, -1, 1)
        .complexity("O(N)")
        .docs("1.0.0", "Deletes keys"),
    spec("unlink", -2, KEY_WRITE_FAST, Write(keys::unlink))
        .keys(1, -1, 1)
        .docs("4.0.0", "Deletes keys"),
    spec("exists", -2, KEY_READ_FAST, Read(keys::exists))
        .keys(1, -1, 1)
        .complexity("O(N)")
        .docs("1.0.0", "Counts which of the keys are there"),
    spec("touch", -2, KEY_READ_FAST, Read(keys::touch))
        .keys(1, -1, 1)
        .complexity("O(N)")
        .docs("3.2.1", "Counts which of the keys are there"),
    spec("expire", -3, KEY_WRITE_FAST, Write(keys::expire))
        .docs("1.0.0", "Lets a key expire in seconds"),
    spec("pexpire", -3, KEY_WRITE_FAST, Write(keys::pexpire))
        .docs("2.6.0", "Lets a key expire in milliseconds"),
    spec("expireat", -3, KEY_WRITE_FAST, Write(keys::expireat))
        .docs("1.2.0", "Lets a key expire at a time in seconds"),
    spec("pexpireat", -3, KEY_WRITE_FAST, Write(keys::pexpireat))
        .docs("2.6.0", "Lets a key expire at a time in milliseconds"),
    spec("ttl", 2, KEY_READ_FAST, Read(keys::ttl)).docs("1.0.0", "Seconds until a key expires"),
    spec("pttl", 2, KEY_READ_FAST, Read(keys::pttl))
        .docs("2.6.0", "Milliseconds until a key expires"),
    spec("expiretime", 2, KEY_READ_FAST, Read(keys::expiretime))
        .docs("7.0.0", "When a key expires, in seconds"),
    spec("pexpiretime", 2, KEY_READ_FAST, Read(keys::pexpiretime))
        .docs("7.0.0", "When a key expires, in milliseconds"),
    spec("persist", 2, KEY_WRITE_FAST, Write(keys::persist))
        .docs("2.2.0", "Takes the expiry of a key away"),
    spec("type", 2, KEY_READ_FAST, Read(keys::kind)).docs("1.0.0", "The type of a key"),
    spec(
        "keys",
        2,
        ("generic", "readonly", "@keyspace @read @slow @dangerous"),
        Handler::Fan(Fan::Keys),
    )
    .complexity("O(N)")
    .docs("1.0.0", "All keys that match a pattern and that this core leads"),
    spec("scan", -2, KEY_READ_SLOW, Handler::Fan(Fan::Scan))
        .docs("2.8.0", "Some of the keys that this core leads, step by step"),
    spec("randomkey", 1, KEY_READ_SLOW, Handler::Fan(Fan::RandomKey))
        .docs("1.0.0", "Some key that this core leads"),
    spec("rename", 3, KEY_WRITE_SLOW, Write(keys::rename))
        .keys(1, 2, 1)
        .docs("1.0.0", "Renames a key"),
    spec("renamenx", 3, KEY_WRITE_FAST, Write(keys::renamenx))
        .keys(1, 2, 1)
        .docs("1.0.0", "Renames a key to an absent name"),
    spec("copy", -3, ("generic", "write denyoom", "@keyspace @write @slow"), Write(keys::copy))
        .keys(1, 2, 1)
        .complexity("O(N)")
        .docs("6.2.0", "Copies a key"),
    spec("session", -2, ("generic", "write", "@write @slow"), Container(SESSION))
        .keys(2, 2, 1)
        .docs(OWN, "Opens, keeps and closes client sessions in the shard of a key, for ONCE"),
    spec("once", -6, ("generic", "write denyoom movablekeys", "@write @slow"), Once)
        .keys(5, 5, 1)
        .complexity("That of the command")
        .docs(OWN, "Does a write of a session once, however often it is sent"),
];

/// Maximum length of a command name.
const NAME_BYTES_MAX: usize = 16;
/// Size of the hash index. It is more than three times the number of commands, so most lookups need
/// one probe.
const INDEX_SIZE: usize = 256;

static INDEX: LazyLock<[u8; INDEX_SIZE]> = LazyLock::new(|| {
    let mut index = [0; INDEX_SIZE];
    for (place, spec) in COMMANDS.iter().enumerate() {
        let mut at = hash(spec.name.as_bytes());
        while index[at] != 0 {
            at = (at + 1) % INDEX_SIZE;
        }
        index[at] = u8::try_from(place + 1).expect("there are fewer than 255 commands");
    }
    index
});

fn hash(name: &[u8]) -> usize {
    let hash = name
        .iter()
        .fold(0x811c_9dc5_u32, |hash, byte| (hash ^ u32::from(*byte)).wrapping_mul(0x0100_0193));
    (hash >> 8) as usize % INDEX_SIZE
}

/// Looks up a command by name, ignoring case.
#[must_use]
pub fn find(name: &[u8]) -> Option<&'static Spec> {
    let mut lower = [0; NAME_BYTES_MAX];
    let lower = lower.get_mut(..name.len())?;
    lower.copy_from_slice(name);
    lower.make_ascii_lowercase();
    let index = &*INDEX;
    let mut at = hash(lower);
    while index[at] != 0 {
        let spec = &COMMANDS[usize::from(index[at]) - 1];
        if spec.name.as_bytes() == lower {
            return Some(spec);
        }
        at = (at + 1) % INDEX_SIZE;
    }
    None
}

/// Returns the index of a command in [`all`].
#[must_use]
pub fn place_of(spec: &'static Spec) -> Option<u8> {
    let offset = std::ptr::from_ref(spec).addr().checked_sub(COMMANDS.as_ptr().addr())?;
    u8::try_from(offset / size_of::<Spec>()).ok()
}

/// Returns all commands.
#[must_use]
pub fn all() -> &'static [Spec] {
    COMMANDS
}
