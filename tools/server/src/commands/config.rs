//! The `CONFIG` command: the commonly requested Redis settings that are meaningful for this server.

use coracle::memory::parse_size;

use super::{CommandError, quoted};
use crate::kv::glob_matches;
use crate::limits::{
    BULK_BYTES_MAX, CLIENTS_PER_CORE_LIMIT, LONG_VALUE_BYTES_MAX, SLOW_ENTRIES_MAX,
};
use crate::resp::{Args, Writer, parse_i64};
use crate::settings::Settings;

/// How `CONFIG SET` handles a setting.
#[derive(Clone, Copy)]
enum Change {
    /// Read-only: any value other than the current one is rejected.
    No,
    /// A number within these bounds.
    Number { min: i64, max: i64, set: fn(&Settings, i64) },
    /// A number of bytes, with an optional unit.
    Size(fn(&Settings, i64)),
}

/// Returns each setting's name, value and change rule, sorted by name.
fn table(settings: &Settings) -> Vec<(&'static str, String, Change)> {
    let fixed = |name, value: &str| (name, value.to_owned(), Change::No);
    let seconds = |set| Change::Number { min: 0, max: i32::MAX.into(), set };
    vec![
        fixed("appendfsync", "always"),
        fixed("appendonly", "yes"),
        fixed("cluster-enabled", "yes"),
        fixed("cluster-require-full-coverage", "no"),
        fixed("databases", "1"),
        fixed("hz", "10"),
        (
            "maxclients",
            settings.clients_max.get().to_string(),
            Change::Number {
                min: 1,
                max: CLIENTS_PER_CORE_LIMIT,
                set: |settings, clients| settings.clients_max.set(clients.unsigned_abs()),
            },
        ),
        match &settings.memory {
            None => fixed("maxmemory", "0"),
            Some(limit) => (
                "maxmemory",
                limit.bytes().to_string(),
                Change::Size(|settings, bytes| {
                    settings.memory.iter().for_each(|limit| limit.set_bytes(bytes.unsigned_abs()));
                }),
            ),
        },
        fixed("maxmemory-policy", "noeviction"),
        (
            "proto-max-bulk-len",
            settings.value_bytes_max.get().to_string(),
            Change::Number {
                min: BULK_BYTES_MAX as i64,
                max: LONG_VALUE_BYTES_MAX as i64,
                // The cast is lossless because the bounds above are checked first.
                set: |settings, bytes| settings.value_bytes_max.set(bytes as usize),
            },
        ),
        fixed("save", ""),
        (
            "slowlog-log-slower-than",
            settings.slow_min_us.get().to_string(),
            Change::Number {
                min: -1,
                max: i64::MAX,
                set: |settings, us| settings.slow_min_us.set(us),
            },
        ),
        (
            "slowlog-max-len",
            settings.slow_entries_max.get().to_string(),
            Change::Number {
                min: 0,
                max: SLOW_ENTRIES_MAX,
                set: |settings, entries| settings.slow_entries_max.set(entries.unsigned_abs()),
            },
        ),
        (
            "tcp-keepalive",
            settings.keep_alive_s.get().to_string(),
            seconds(|settings, seconds| settings.keep_alive_s.set(seconds.unsigned_abs())),
        ),
        (
            "timeout",
            settings.idle_max_s.get().to_string(),
            seconds(|settings, seconds| settings.idle_max_s.set(seconds.unsigned_abs())),
        ),
    ]
}

/// Handles `CONFIG GET` for the given patterns.
pub(crate) fn get(patterns: Args<'_>, settings: &Settings, out: &mut Writer<'_>) {
    if let Err(refusal) = super::introspect::check_names(patterns) {
        return out.error(refusal);
    }
    let matches = |name: &str| {
        patterns.iter().any(|pattern| glob_matches(&pattern.to_ascii_lowercase(), name.as_bytes()))
    };
    let table = table(settings);
    let found: Vec<_> = table.iter().filter(|(name, ..)| matches(name)).collect();
    out.map(found.len());
    for (name, value, _) in found {
        out.text(name);
        out.text(value);
    }
}

/// Handles `CONFIG SET`, applying either all name-value pairs or none.
///
/// # Errors
/// Returns an error for the first name or value that cannot be set.
pub(crate) fn set(pairs: Args<'_>, settings: &Settings) -> Result<(), CommandError> {
    if !pairs.len().is_multiple_of(2) {
        return Err(CommandError::WrongArity("config|set".to_owned()));
    }
    let (table, mut changes) = (table(settings), Vec::<(&str, fn(&Settings, i64), i64)>::new());
    for at in (0..pairs.len()).step_by(2) {
        let (name, value) = (&pairs[at], &pairs[at + 1]);
        let known = table.iter().find(|(known, ..)| name.eq_ignore_ascii_case(known.as_bytes()));
        let Some((name, now, change)) = known else {
            return Err(CommandError::ConfigUnknown(quoted(name)));
        };
        let failed = |why: String| CommandError::ConfigSet { name, why };
        if changes.iter().any(|(other, ..)| other == name) {
            return Err(failed("duplicate parameter".to_owned()));
        }
        match change {
            Change::No if value.eq_ignore_ascii_case(now.as_bytes()) => {}
            Change::No => {
                let why = "it can't be changed here, see the options of `coracle serve`";
                return Err(failed(why.to_owned()));
            }
            Change::Size(set) => {
                let size = str::from_utf8(value).ok().and_then(|text| parse_size(text).ok());
                let bytes = size.and_then(|bytes| i64::try_from(bytes).ok());
                let invalid = || failed("argument must be a memory value".to_owned());
                changes.push((*name, *set, bytes.ok_or_else(invalid)?));
            }
            Change::Number { min, max, set } => {
                let number = parse_i64(value).ok_or_else(|| {
                    failed("argument couldn't be parsed into an integer".to_owned())
                })?;
                if !(*min..=*max).contains(&number) {
                    let why = format!("argument must be between {min} and {max} inclusive");
                    return Err(failed(why));
                }
                changes.push((*name, *set, number));
            }
        }
    }
    changes.into_iter().for_each(|(_, set, number)| set(settings, number));
    Ok(())
}
