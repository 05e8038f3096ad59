//! Formats numbers and lists for operators.

/// Maximum number of shard ranges listed on one line; the rest are elided.
const NAMED_MAX: usize = 8;

/// Formats a count and a noun, pluralized unless the count is one.
#[must_use]
pub fn count_of(count: usize, noun: &str) -> String {
    format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
}

/// Formats a number with commas as thousands separators.
#[must_use]
pub fn thousands(number: u64) -> String {
    let digits = number.to_string();
    let groups = digits.as_bytes().rchunks(3).rev().map(String::from_utf8_lossy);
    groups.collect::<Vec<_>>().join(",")
}

/// Formats ascending shard ids in command-line syntax: `0-3,7`.
#[must_use]
pub fn ranges(shards: impl IntoIterator<Item = u32>) -> String {
    let mut ranges: Vec<(u32, u32)> = Vec::new();
    for shard in shards {
        match ranges.last_mut() {
            Some((_, last)) if last.checked_add(1) == Some(shard) => *last = shard,
            _ => ranges.push((shard, shard)),
        }
    }
    let text = |(first, last): &(u32, u32)| match first == last {
        true => first.to_string(),
        false => format!("{first}-{last}"),
    };
    let mut all: Vec<String> = ranges.iter().take(NAMED_MAX).map(text).collect();
    all.extend((ranges.len() > NAMED_MAX).then(|| "...".to_owned()));
    all.join(",")
}

/// Formats shard ids in any order: `shard 3` or `shards 0-3,7`.
#[must_use]
pub fn shards(mut shards: Vec<u32>) -> String {
    shards.sort_unstable();
    let (count, list) = (shards.len(), ranges(shards));
    match count {
        1 => format!("shard {list}"),
        _ if list.ends_with("...") => format!("{} shards ({list})", thousands(count as u64)),
        _ => format!("shards {list}"),
    }
}

/// Formats node ids: `node 1` or `nodes 1, 2 and 3`.
#[must_use]
pub fn nodes<'a>(nodes: impl IntoIterator<Item = &'a u64>) -> String {
    let ids: Vec<String> = nodes.into_iter().map(u64::to_string).collect();
    match ids.split_last() {
        None => "no node".to_owned(),
        Some((only, [])) => format!("node {only}"),
        Some((last, others)) => format!("nodes {} and {last}", others.join(", ")),
    }
}

/// Describes the nodes whose replicas differ from the majority, if there is one.
#[must_use]
pub fn odd(odd: &[u64]) -> String {
    match odd {
        [node] => format!("node {node} differs from the majority"),
        _ => format!("{} agree with no majority", nodes(odd)),
    }
}

/// Formats a duration in its largest whole unit.
#[must_use]
pub fn duration(seconds: u64) -> String {
    let units = [(86_400, "day"), (3600, "hour"), (60, "minute")];
    let (length, unit) = units.into_iter().find(|(it, _)| seconds >= *it).unwrap_or((1, "second"));
    count_of((seconds / length) as usize, unit)
}
