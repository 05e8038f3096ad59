//! Settings that can be changed at run time. They have the same names as in the configuration file.

use std::collections::BTreeMap;
use std::time::Duration;

use coracle_engine::core::{Setting, Settings};

use crate::node::config::{MIB_MAX, SECONDS_MAX, STALENESS_MS_MAX};

/// Name of the log filter setting, which applies to the whole process.
pub const LOG: &str = "log";

/// The name of each setting and a description of its values.
pub const SETTINGS: &[(&str, &str)] = &[
    (LOG, "log filter, such as info or coracle_engine=debug"),
    ("priority", "leader priority, -8 to 8"),
    ("spread_leaders", "on or off: balance the number of leaders per node"),
    ("snapshot_interval_s", "seconds between snapshots of a changed shard; 0: only by size"),
    ("keep_log_s", "seconds to keep log for a follower that is down"),
    ("transfer_mib_per_s", "limit for sending snapshots, in MiB per core and second; 0: none"),
    ("replica_read_staleness_ms", "maximum staleness of reads after READONLY, in ms; 0: no limit"),
];

/// Returns the current values by name, excluding the log filter.
pub fn by_name(settings: &Settings) -> BTreeMap<String, String> {
    let interval_s = settings.snapshot_interval.map_or(0, |interval| interval.as_secs());
    let staleness_ms = settings.replica_read_staleness.map_or(0, |bound| bound.as_millis());
    let values = [
        ("priority", settings.priority.to_string()),
        ("spread_leaders", if settings.spread_leaders { "on" } else { "off" }.to_owned()),
        ("snapshot_interval_s", interval_s.to_string()),
        ("keep_log_s", settings.keep_log_time.as_secs().to_string()),
        ("transfer_mib_per_s", (settings.transfer_bytes_per_s >> 20).to_string()),
        ("replica_read_staleness_ms", staleness_ms.to_string()),
    ];
    values.map(|(name, value)| (name.to_owned(), value)).into()
}

/// Parses any setting other than the log filter.
///
/// # Errors
/// Returns a message that describes the problem and the allowed values.
pub fn parse(name: &str, value: &str) -> Result<Setting, String> {
    let number = |max: u64| match value.parse::<u64>() {
        Ok(number) if number <= max => Ok(number),
        _ => Err(format!("{name} must be a number from 0 to {max}, not '{value}'")),
    };
    match name {
        "priority" => match value.parse::<i8>() {
            Ok(priority) => Ok(Setting::Priority(priority)), // the core checks the range
            Err(_) => Err(format!("priority must be a number from -8 to 8, not '{value}'")),
        },
        "spread_leaders" => match value {
            "on" => Ok(Setting::SpreadLeaders(true)),
            "off" => Ok(Setting::SpreadLeaders(false)),
            _ => Err(format!("spread_leaders must be on or off, not '{value}'")),
        },
        "snapshot_interval_s" => {
            let seconds = number(SECONDS_MAX)?;
            Ok(Setting::SnapshotInterval((seconds != 0).then(|| Duration::from_secs(seconds))))
        }
        "keep_log_s" => Ok(Setting::KeepLogTime(Duration::from_secs(number(SECONDS_MAX)?))),
        "transfer_mib_per_s" => Ok(Setting::TransferBytesPerS(number(MIB_MAX)? << 20)),
        "replica_read_staleness_ms" => {
            let ms = number(STALENESS_MS_MAX)?;
            Ok(Setting::ReplicaReadStaleness((ms != 0).then(|| Duration::from_millis(ms))))
        }
        _ => Err(unknown(name)),
    }
}

fn unknown(name: &str) -> String {
    if name == "maxmemory" {
        return "change 'maxmemory' with CONFIG SET on the client port of each node".to_owned();
    }
    let names: Vec<&str> = SETTINGS.iter().map(|(name, _)| *name).collect();
    format!(
        "'{name}' cannot be changed while the node runs; these can: {}. For other settings, edit \
         the configuration and restart the node",
        names.join(", ")
    )
}
