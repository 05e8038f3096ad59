//! Command tips for cluster clients: which nodes should receive a command that has no single slot,
//! and how to combine the replies. Clients such as redis-py rely on them.

const ALL_SHARDS: &str = "request_policy:all_shards";
const MULTI_SHARD: &str = "request_policy:multi_shard";
const ALL_SUCCEEDED: &str = "response_policy:all_succeeded";
const SUM: &str = "response_policy:agg_sum";
const VARIES: &str = "nondeterministic_output";
const ORDER_VARIES: &str = "nondeterministic_output_order";

/// Returns a command's tips, as in Redis 7.0.
pub(super) fn tips(name: &str) -> &'static [&'static str] {
    match name {
        "ping" | "flushall" | "flushdb" => &[ALL_SHARDS, ALL_SUCCEEDED],
        "info" => &[VARIES, ALL_SHARDS, "response_policy:special"],
        "dbsize" => &[ALL_SHARDS, SUM],
        "mget" => &[MULTI_SHARD],
        "mset" => &[MULTI_SHARD, ALL_SUCCEEDED],
        "msetnx" => &[MULTI_SHARD, "response_policy:agg_min"],
        "del" | "unlink" | "exists" | "touch" => &[MULTI_SHARD, SUM],
        "keys" => &[ALL_SHARDS, ORDER_VARIES],
        "scan" => &[VARIES, "request_policy:special"],
        "randomkey" => &[ALL_SHARDS, VARIES],
        "ttl" | "pttl" | "time" | "lastsave" => &[VARIES],
        "command" => &[ORDER_VARIES],
        _ => &[],
    }
}
