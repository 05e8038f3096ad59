//! The names of Redis and Valkey commands and categories that ACL rules may mention although the
//! release `cb73e9d` does not have them.
//!
//! Rules are checked against a list, because a misspelt denial would otherwise leave a command
//! allowed.

/// Commands and subcommands of Redis 7.0 to 8.8 and Valkey 9.1.
const COMMANDS: &str = "\
    acl|genpass acl|load acl|log acl|save arcount ardel ardelrange arget argetrange argrep arinfo \
    arinsert arlastitems arlen armget armset arnext arop arring arscan arseek arset bgrewriteaof \
    bitcount bitfield bitfield_ro bitop bitpos blmove blmpop blpop brpop brpoplpush bzmpop \
    bzpopmax bzpopmin client|caching client|capa client|getredir client|import-source \
    client|pause client|tracking client|trackinginfo client|unblock client|unpause clusterscan \
    cluster|addslots cluster|addslotsrange cluster|bumpepoch cluster|cancelslotmigrations \
    cluster|delslots cluster|delslotsrange cluster|failover cluster|flushslot cluster|flushslots \
    cluster|forget cluster|getslotmigrations cluster|meet cluster|migrateslots cluster|migration \
    cluster|myshardid cluster|replicate cluster|reset cluster|saveconfig cluster|set-config-epoch \
    cluster|setslot cluster|slot-stats cluster|syncslots commandlog commandlog|get \
    commandlog|help commandlog|len commandlog|reset command|getkeysandflags debug delex delifeq \
    digest dump eval eval_ro evalsha evalsha_ro failover fcall fcall_ro function function|delete \
    function|dump function|flush function|help function|kill function|list function|load \
    function|restore function|stats geoadd geodist geohash geopos georadius georadius_ro \
    georadiusbymember georadiusbymember_ro geosearch geosearchstore getbit hdel hexists hexpire \
    hexpireat hexpiretime hget hgetall hgetdel hgetex hincrby hincrbyfloat hkeys hlen hmget hmset \
    hotkeys hotkeys|get hotkeys|help hotkeys|reset hotkeys|start hotkeys|stop hpersist hpexpire \
    hpexpireat hpexpiretime hpttl hrandfield hscan hset hsetex hsetnx hstrlen httl hvals increx \
    latency|doctor latency|graph latency|histogram lcs lindex linsert llen lmove lmpop lolwut \
    lpop lpos lpush lpushx lrange lrem lset ltrim memory|doctor memory|malloc-stats memory|purge \
    memory|stats migrate module module|help module|list module|load module|loadex module|unload \
    monitor move msetex pfadd pfcount pfdebug pfmerge pfselftest psubscribe psync publish pubsub \
    pubsub|channels pubsub|help pubsub|numpat pubsub|numsub pubsub|shardchannels \
    pubsub|shardnumsub punsubscribe replconf replicaof restore restore-asking rpop rpoplpush \
    rpush rpushx sadd save scard script script|debug script|exists script|flush script|help \
    script|kill script|load script|show sdiff sdiffstore setbit shutdown sinter sintercard \
    sinterstore sismember slaveof smembers smismember smove sort sort_ro spop spublish \
    srandmember srem sscan ssubscribe subscribe sunion sunionstore sunsubscribe swapdb sync \
    trimslots unsubscribe vadd vcard vdim vemb vgetattr vinfo vismember vlinks vrandmember vrange \
    vrem vsetattr vsim waitaof xack xackdel xadd xautoclaim xcfgset xclaim xdel xdelex xgroup \
    xgroup|create xgroup|createconsumer xgroup|delconsumer xgroup|destroy xgroup|help \
    xgroup|setid xidmprecord xinfo xinfo|consumers xinfo|groups xinfo|help xinfo|stream xlen \
    xnack xpending xrange xread xreadgroup xrevrange xsetid xtrim zadd zcard zcount zdiff \
    zdiffstore zincrby zinter zintercard zinterstore zlexcount zmpop zmscore zpopmax zpopmin \
    zrandmember zrange zrangebylex zrangebyscore zrangestore zrank zrem zremrangebylex \
    zremrangebyrank zremrangebyscore zrevrange zrevrangebylex zrevrangebyscore zrevrank zscan \
    zscore zunion zunionstore";

/// Categories of Redis 8 and of the modules that come with Redis and Valkey.
const CATEGORIES: &str = "@array @bloom @cms @cuckoo @json @search @tdigest @timeseries @topk";

/// Prefixes of the commands of those modules, and of rules that name a command's first argument.
const PREFIXES: &str =
    "bf. cf. cms. ft. _ft. json. search. tdigest. timeseries. topk. ts. debug| select|";

/// Returns the names of the commands, subcommands and categories.
pub(super) fn names() -> impl Iterator<Item = &'static str> {
    COMMANDS.split(' ').chain(CATEGORIES.split(' '))
}

/// Returns whether `target`, a lowercase rule without its sign, is such a name.
pub(super) fn contains(target: &str) -> bool {
    // A name with a space would split into two rules when the user is stored.
    let is_plain = |rest: &str| {
        !rest.is_empty()
            && rest.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_".contains(&byte))
    };
    PREFIXES.split(' ').any(|prefix| target.strip_prefix(prefix).is_some_and(is_plain))
        || names().any(|name| name == target)
}
