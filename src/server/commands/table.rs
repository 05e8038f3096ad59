//! The command table: arity, flags, key positions and handler of each command, and lookup by name.

use std::sync::LazyLock;

use super::spec::{Handler, Spec, Sub, Subcommand, spec, sub};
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

/// The version of Coracle.
const OWN: &str = env!("CARGO_PKG_VERSION");

/// All commands, by group. Arity, key positions, flags and categories match Redis 7.0. `session`
/// and `once` are specific to Coracle.
static COMMANDS: &[Spec] = &[
    spec("ping", -1, (0, 0, 0), "fast", "@fast @connection").docs(
        "connection",
        "1.0.0",
        "O(1)",
        "Answers PONG, or the given text",
        Handler::Local(Local::Ping),
    ),
    spec("echo", 2, (0, 0, 0), "loading stale fast", "@fast @connection").docs(
        "connection",
        "1.0.0",
        "O(1)",
        "Answers the given text",
        Handler::Local(Local::Echo),
    ),
    spec(
        "hello",
        -1,
        (0, 0, 0),
        "noscript loading stale fast no_auth allow_busy",
        "@fast @connection",
    )
    .docs(
        "connection",
        "6.0.0",
        "O(1)",
        "Chooses the protocol and describes the server",
        Handler::Local(Local::Hello),
    ),
    spec("select", 2, (0, 0, 0), "loading stale fast", "@fast @connection").docs(
        "connection",
        "1.0.0",
        "O(1)",
        "Chooses the database; there is only 0",
        Handler::Local(Local::Select),
    ),
    spec(
        "auth",
        -2,
        (0, 0, 0),
        "noscript loading stale fast no_auth allow_busy",
        "@fast @connection",
    )
    .docs(
        "connection",
        "1.0.0",
        "O(N)",
        "Logs in",
        Handler::Local(Local::Auth),
    ),
    spec("client", -2, (0, 0, 0), "", "@slow").docs(
        "connection",
        "2.4.0",
        "O(1)",
        "About client connections",
        Handler::Container(CLIENT),
    ),
    spec(
        "quit",
        -1,
        (0, 0, 0),
        "noscript loading stale fast no_auth allow_busy",
        "@fast @connection",
    )
    .docs("connection", "1.0.0", "O(1)", "Closes the connection", Handler::Local(Local::Quit)),
    spec(
        "reset",
        1,
        (0, 0, 0),
        "noscript loading stale fast no_auth allow_busy",
        "@fast @connection",
    )
    .docs(
        "connection",
        "6.2.0",
        "O(1)",
        "Makes the connection like a new one",
        Handler::Local(Local::Reset),
    ),
    spec("command", -1, (0, 0, 0), "loading stale", "@slow @connection").docs(
        "server",
        "2.8.13",
        "O(N)",
        "About commands",
        Handler::Container(COMMAND),
    ),
    spec("acl", -2, (0, 0, 0), "", "@slow").docs("server", "6.0.0", "O(N)", "About users and their rights", Handler::Container(ACL)),
    spec("config", -2, (0, 0, 0), "", "@slow").docs(
        "server",
        "2.0.0",
        "O(1)",
        "About settings",
        Handler::Container(CONFIG),
    ),
    spec("info", -1, (0, 0, 0), "loading stale", "@slow @dangerous").docs(
        "server",
        "1.0.0",
        "O(1)",
        "Describes the server in numbers",
        Handler::Fan(Fan::Info),
    ),
    spec("dbsize", 1, (0, 0, 0), "readonly fast", "@keyspace @read @fast").docs(
        "server",
        "1.0.0",
        "O(1)",
        "Counts the keys that this core leads",
        Handler::Fan(Fan::DbSize),
    ),
    spec("time", 1, (0, 0, 0), "loading stale fast", "@fast").docs(
        "server",
        "2.6.0",
        "O(1)",
        "The server's wall clock",
        Handler::Local(Local::Time),
    ),
    spec("bgsave", -1, (0, 0, 0), "admin noscript no_async_loading", "@admin @slow @dangerous")
        .docs(
            "server",
            "1.0.0",
            "O(1)",
            "Begins snapshots of all shards of this core",
            Handler::Local(Local::BgSave),
        ),
    spec("lastsave", 1, (0, 0, 0), "loading stale fast", "@admin @fast @dangerous").docs(
        "server",
        "1.0.0",
        "O(1)",
        "When the oldest of the newest snapshots of this core's shards was taken",
        Handler::Local(Local::LastSave),
    ),
    spec("flushall", -1, (0, 0, 0), "write", "@keyspace @write @slow @dangerous").docs(
        "server",
        "1.0.0",
        "O(N)",
        "Deletes all keys that this core leads",
        Handler::Fan(Fan::Flush),
    ),
    spec("flushdb", -1, (0, 0, 0), "write", "@keyspace @write @slow @dangerous").docs(
        "server",
        "1.0.0",
        "O(N)",
        "Deletes all keys that this core leads",
        Handler::Fan(Fan::Flush),
    ),
    spec("multi", 1, (0, 0, 0), "noscript loading stale fast allow_busy", "@fast @transaction")
        .docs(
            "transactions",
            "1.2.0",
            "O(1)",
            "Begins a transaction: commands are queued until EXEC",
            Handler::Local(Local::Multi),
        ),
    spec("exec", 1, (0, 0, 0), "noscript loading stale skip_slowlog", "@slow @transaction").docs(
        "transactions",
        "1.2.0",
        "That of the commands",
        "Does all queued commands at once, or none of them",
        Handler::Local(Local::Exec),
    ),
    spec("discard", 1, (0, 0, 0), "noscript loading stale fast allow_busy", "@fast @transaction")
        .docs(
            "transactions",
            "2.0.0",
            "O(N)",
            "Forgets the queued commands",
            Handler::Local(Local::Discard),
        ),
    spec("watch", -2, (1, -1, 1), "noscript loading stale fast allow_busy", "@fast @transaction")
        .docs(
            "transactions",
            "2.2.0",
            "O(N)",
            "Has the next transaction do nothing if one of the keys is written to before it",
            Handler::Fan(Fan::Watch),
        ),
    spec("unwatch", 1, (0, 0, 0), "noscript loading stale fast allow_busy", "@fast @transaction")
        .docs(
            "transactions",
            "2.2.0",
            "O(N)",
            "Forgets the watched keys",
            Handler::Local(Local::Unwatch),
        ),
    spec("asking", 1, (0, 0, 0), "fast", "@fast @connection").docs(
        "cluster",
        "3.0.0",
        "O(1)",
        "Accepted for clients that follow an ASK redirection; there is none here",
        Handler::Local(Local::Asking),
    ),
    spec("role", 1, (0, 0, 0), "noscript loading stale fast", "@admin @fast @dangerous").docs(
        "server",
        "2.8.12",
        "O(1)",
        "Whether this core leads shards, and who has copies",
        Handler::Local(Local::Role),
    ),
    spec("wait", 3, (0, 0, 0), "noscript", "@slow @connection").docs(
        "generic",
        "3.0.0",
        "O(1)",
        "How many other nodes have the connection's writes for sure: a majority has all that were answered",
        Handler::Fan(Fan::Wait),
    ),
    spec("object", -2, (2, 2, 1), "", "@slow").docs(
        "generic",
        "2.2.3",
        "O(1)",
        "How a value is kept",
        Handler::Container(OBJECT),
    ),
    spec("memory", -2, (2, 2, 1), "", "@slow").docs(
        "server",
        "4.0.0",
        "O(1)",
        "Returns the memory usage of a key",
        Handler::Container(MEMORY),
    ),
    spec("slowlog", -2, (0, 0, 0), "", "@slow").docs(
        "server",
        "2.2.12",
        "O(1)",
        "Commands that took long, the time until they were durable included",
        Handler::Container(SLOWLOG),
    ),
    spec("latency", -2, (0, 0, 0), "", "@slow").docs(
        "server",
        "2.8.13",
        "O(1)",
        "Events that held up the server; none are recorded, see SLOWLOG and INFO commandstats",
        Handler::Container(LATENCY),
    ),
    spec("readonly", 1, (0, 0, 0), "loading stale fast", "@fast @connection").docs(
        "cluster",
        "3.0.0",
        "O(1)",
        "Allows stale reads from replicas on this connection",
        Handler::Local(Local::ReadOnly),
    ),
    spec("readwrite", 1, (0, 0, 0), "loading stale fast", "@fast @connection").docs(
        "cluster",
        "3.0.0",
        "O(1)",
        "Takes READONLY back",
        Handler::Local(Local::ReadWrite),
    ),
    spec("cluster", -2, (0, 0, 0), "", "@slow").docs(
        "cluster",
        "3.0.0",
        "O(1)",
        "About the cluster",
        Handler::Container(CLUSTER),
    ),
    spec("get", 2, (1, 1, 1), "readonly fast", "@read @string @fast").docs(
        "string",
        "1.0.0",
        "O(1)",
        "The value of a key",
        Handler::Read(strings::get),
    ),
    spec("set", -3, (1, 1, 1), "write denyoom", "@write @string @slow").docs(
        "string",
        "1.0.0",
        "O(1)",
        "Sets a key, with conditions and expiry",
        Handler::Write(strings::set),
    ),
    spec("setnx", 3, (1, 1, 1), "write denyoom fast", "@write @string @fast").docs(
        "string",
        "1.0.0",
        "O(1)",
        "Sets a key that is absent",
        Handler::Write(strings::setnx),
    ),
    spec("setex", 4, (1, 1, 1), "write denyoom", "@write @string @slow").docs(
        "string",
        "2.0.0",
        "O(1)",
        "Sets a key that expires in seconds",
        Handler::Write(strings::setex),
    ),
    spec("psetex", 4, (1, 1, 1), "write denyoom", "@write @string @slow").docs(
        "string",
        "2.6.0",
        "O(1)",
        "Sets a key that expires in milliseconds",
        Handler::Write(strings::psetex),
    ),
    spec("getset", 3, (1, 1, 1), "write denyoom fast", "@write @string @fast").docs(
        "string",
        "1.0.0",
        "O(1)",
        "Sets a key and gives the old value",
        Handler::Write(strings::getset),
    ),
    spec("getdel", 2, (1, 1, 1), "write fast", "@write @string @fast").docs(
        "string",
        "6.2.0",
        "O(1)",
        "Gives a value and deletes the key",
        Handler::Write(strings::getdel),
    ),
    spec("getex", -2, (1, 1, 1), "write fast", "@write @string @fast").docs(
        "string",
        "6.2.0",
        "O(1)",
        "Gives a value and changes the expiry",
        Handler::Write(strings::getex),
    ),
    spec("mget", -2, (1, -1, 1), "readonly fast", "@read @string @fast").docs(
        "string",
        "1.0.0",
        "O(N)",
        "The values of several keys",
        Handler::Read(strings::mget),
    ),
    spec("mset", -3, (1, -1, 2), "write denyoom", "@write @string @slow").docs(
        "string",
        "1.0.1",
        "O(N)",
        "Sets several keys",
        Handler::Write(strings::mset),
    ),
    spec("msetnx", -3, (1, -1, 2), "write denyoom", "@write @string @slow").docs(
        "string",
        "1.0.1",
        "O(N)",
        "Sets several keys if all are absent",
        Handler::Write(strings::msetnx),
    ),
    spec("append", 3, (1, 1, 1), "write denyoom fast", "@write @string @fast").docs(
        "string",
        "2.0.0",
        "O(1)",
        "Appends to a value",
        Handler::Write(strings::append),
    ),
    spec("strlen", 2, (1, 1, 1), "readonly fast", "@read @string @fast").docs(
        "string",
        "2.2.0",
        "O(1)",
        "The length of a value",
        Handler::Read(strings::strlen),
    ),
    spec("getrange", 4, (1, 1, 1), "readonly", "@read @string @slow").docs(
        "string",
        "2.4.0",
        "O(N)",
        "A part of a value",
        Handler::Read(strings::getrange),
    ),
    spec("substr", 4, (1, 1, 1), "readonly", "@read @string @slow").docs(
        "string",
        "1.0.0",
        "O(N)",
        "A part of a value; use GETRANGE",
        Handler::Read(strings::substr),
    ),
    spec("setrange", 4, (1, 1, 1), "write denyoom", "@write @string @slow").docs(
        "string",
        "2.2.0",
        "O(1)",
        "Overwrites a part of a value",
        Handler::Write(strings::setrange),
    ),
    spec("incr", 2, (1, 1, 1), "write denyoom fast", "@write @string @fast").docs(
        "string",
        "1.0.0",
        "O(1)",
        "Adds one",
        Handler::Write(strings::incr),
    ),
    spec("decr", 2, (1, 1, 1), "write denyoom fast", "@write @string @fast").docs(
        "string",
        "1.0.0",
        "O(1)",
        "Subtracts one",
        Handler::Write(strings::decr),
    ),
    spec("incrby", 3, (1, 1, 1), "write denyoom fast", "@write @string @fast").docs(
        "string",
        "1.0.0",
        "O(1)",
        "Adds an integer",
        Handler::Write(strings::incrby),
    ),
    spec("decrby", 3, (1, 1, 1), "write denyoom fast", "@write @string @fast").docs(
        "string",
        "1.0.0",
        "O(1)",
        "Subtracts an integer",
        Handler::Write(strings::decrby),
    ),
    spec("incrbyfloat", 3, (1, 1, 1), "write denyoom fast", "@write @string @fast").docs(
        "string",
        "2.6.0",
        "O(1)",
        "Adds a floating-point number",
        Handler::Write(strings::incrbyfloat),
    ),
    spec("del", -2, (1, -1, 1), "write", "@keyspace @write @slow").docs(
        "generic",
        "1.0.0",
        "O(N)",
        "Deletes keys",
        Handler::Write(keys::del),
    ),
    spec("unlink", -2, (1, -1, 1), "write fast", "@keyspace @write @fast").docs(
        "generic",
        "4.0.0",
        "O(1)",
        "Deletes keys",
        Handler::Write(keys::unlink),
    ),
    spec("exists", -2, (1, -1, 1), "readonly fast", "@keyspace @read @fast").docs(
        "generic",
        "1.0.0",
        "O(N)",
        "Counts which of the keys are there",
        Handler::Read(keys::exists),
    ),
    spec("touch", -2, (1, -1, 1), "readonly fast", "@keyspace @read @fast").docs(
        "generic",
        "3.2.1",
        "O(N)",
        "Counts which of the keys are there",
        Handler::Read(keys::touch),
    ),
    spec("expire", -3, (1, 1, 1), "write fast", "@keyspace @write @fast").docs(
        "generic",
        "1.0.0",
        "O(1)",
        "Lets a key expire in seconds",
        Handler::Write(keys::expire),
    ),
    spec("pexpire", -3, (1, 1, 1), "write fast", "@keyspace @write @fast").docs(
        "generic",
        "2.6.0",
        "O(1)",
        "Lets a key expire in milliseconds",
        Handler::Write(keys::pexpire),
    ),
    spec("expireat", -3, (1, 1, 1), "write fast", "@keyspace @write @fast").docs(
        "generic",
        "1.2.0",
        "O(1)",
        "Lets a key expire at a time in seconds",
        Handler::Write(keys::expireat),
    ),
    spec("pexpireat", -3, (1, 1, 1), "write fast", "@keyspace @write @fast").docs(
        "generic",
        "2.6.0",
        "O(1)",
        "Lets a key expire at a time in milliseconds",
        Handler::Write(keys::pexpireat),
    ),
    spec("ttl", 2, (1, 1, 1), "readonly fast", "@keyspace @read @fast").docs(
        "generic",
        "1.0.0",
        "O(1)",
        "Seconds until a key expires",
        Handler::Read(keys::ttl),
    ),
    spec("pttl", 2, (1, 1, 1), "readonly fast", "@keyspace @read @fast").docs(
        "generic",
        "2.6.0",
        "O(1)",
        "Milliseconds until a key expires",
        Handler::Read(keys::pttl),
    ),
    spec("expiretime", 2, (1, 1, 1), "readonly fast", "@keyspace @read @fast").docs(
        "generic",
        "7.0.0",
        "O(1)",
        "When a key expires, in seconds",
        Handler::Read(keys::expiretime),
    ),
    spec("pexpiretime", 2, (1, 1, 1), "readonly fast", "@keyspace @read @fast").docs(
        "generic",
        "7.0.0",
        "O(1)",
        "When a key expires, in milliseconds",
        Handler::Read(keys::pexpiretime),
    ),
    spec("persist", 2, (1, 1, 1), "write fast", "@keyspace @write @fast").docs(
        "generic",
        "2.2.0",
        "O(1)",
        "Takes the expiry of a key away",
        Handler::Write(keys::persist),
    ),
    spec("type", 2, (1, 1, 1), "readonly fast", "@keyspace @read @fast").docs(
        "generic",
        "1.0.0",
        "O(1)",
        "The type of a key",
        Handler::Read(keys::kind),
    ),
    spec("keys", 2, (0, 0, 0), "readonly", "@keyspace @read @slow @dangerous").docs(
        "generic",
        "1.0.0",
        "O(N)",
        "All keys that match a pattern and that this core leads",
        Handler::Fan(Fan::Keys),
    ),
    spec("scan", -2, (0, 0, 0), "readonly", "@keyspace @read @slow").docs(
        "generic",
        "2.8.0",
        "O(1)",
        "Some of the keys that this core leads, step by step",
        Handler::Fan(Fan::Scan),
    ),
    spec("randomkey", 1, (0, 0, 0), "readonly", "@keyspace @read @slow").docs(
        "generic",
        "1.0.0",
        "O(1)",
        "Some key that this core leads",
        Handler::Fan(Fan::RandomKey),
    ),
    spec("rename", 3, (1, 2, 1), "write", "@keyspace @write @slow").docs(
        "generic",
        "1.0.0",
        "O(1)",
        "Renames a key",
        Handler::Write(keys::rename),
    ),
    spec("renamenx", 3, (1, 2, 1), "write fast", "@keyspace @write @fast").docs(
        "generic",
        "1.0.0",
        "O(1)",
        "Renames a key to an absent name",
        Handler::Write(keys::renamenx),
    ),
    spec("copy", -3, (1, 2, 1), "write denyoom", "@keyspace @write @slow").docs(
        "generic",
        "6.2.0",
        "O(N)",
        "Copies a key",
        Handler::Write(keys::copy),
    ),
    spec("session", -2, (2, 2, 1), "write", "@write @slow").docs(
        "generic",
        OWN,
        "O(1)",
        "Opens, keeps and closes client sessions in the shard of a key, for ONCE",
        Handler::Container(SESSION),
    ),
    spec("once", -6, (5, 5, 1), "write denyoom movablekeys", "@write @slow").docs(
        "generic",
        OWN,
        "That of the command",
        "Does a write of a session once, however often it is sent",
        Handler::Once,
    ),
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
