//! Reads a workload file. Its keys are the workload flags, and the flags' parsers check its values.

use std::collections::{BTreeMap, BTreeSet};
use std::error::Error as _;
use std::fs::File;
use std::io::Read as _;
use std::path::{Path, PathBuf};

use clap::{Args as _, Command, FromArgMatches as _};
use thiserror::Error;
use toml::{Spanned, Value};

use super::spec::SpecArgs;

/// Maximum size of a workload file.
const FILE_BYTES_MAX: u64 = 64 << 10;

/// A workload file cannot be read or is invalid.
#[derive(Debug, Error)]
#[error("workload file {}: {reason}", path.display())]
pub struct SpecFileError {
    path: PathBuf,
    reason: String,
}

/// Reads the workload file at `path`.
pub fn read(path: &Path) -> Result<SpecArgs, SpecFileError> {
    let mut bytes = Vec::new();
    let read =
        File::open(path).and_then(|file| file.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes));
    let parsed = read.map_err(|error| error.to_string()).and_then(|_| parse(&bytes));
    parsed.map_err(|reason| SpecFileError { path: path.to_owned(), reason })
}

fn parse(bytes: &[u8]) -> Result<SpecArgs, String> {
    if bytes.len() as u64 > FILE_BYTES_MAX {
        return Err(format!("the file is larger than {} KiB", FILE_BYTES_MAX >> 10));
    }
    let text = str::from_utf8(bytes).map_err(|_| "the file is not UTF-8; save it as UTF-8")?;
    let text = text.trim_start_matches('\u{feff}');
    let table: BTreeMap<Spanned<String>, Value> =
        toml::from_str(text).map_err(|error| error.to_string().trim_end().to_owned())?;
    let (mut settings, mut seen) = (SpecArgs::default(), BTreeSet::new());
    for (key, value) in &table {
        let line = 1 + text.bytes().take(key.span().start).filter(|&byte| byte == b'\n').count();
        let flag = key.get_ref().replace('_', "-");
        let result = match seen.insert(flag.clone()) {
            true => set(&mut settings, &flag, value),
            false => Err("the key is given twice".to_owned()),
        };
        result.map_err(|reason| format!("line {line}: `{}`: {reason}", key.get_ref()))?;
    }
    Ok(settings)
}

/// Passes `value` to the parser of `flag`, and stores the result in `settings`.
fn set(settings: &mut SpecArgs, flag: &str, value: &Value) -> Result<(), String> {
    let command = SpecArgs::augment_args(Command::new("workload"));
    let Some(argument) = command.get_arguments().find(|known| known.get_long() == Some(flag))
    else {
        let keys = Vec::from_iter(command.get_arguments().map(|known| known.get_id().as_str()));
        let hint = if value.is_table() { "; the file has no sections" } else { "" };
        return Err(format!("unknown key{hint}; the keys are {}", keys.join(", ")));
    };
    let choices = argument.get_possible_values();
    let choices = Vec::from_iter(choices.iter().map(|choice| choice.get_name())).join(", ");
    let text = match value {
        Value::Array(items) => items.iter().map(scalar).collect::<Result<Vec<_>, _>>()?.join(","),
        other => scalar(other)?,
    };
    let matches = command.try_get_matches_from(["workload".to_owned(), format!("--{flag}={text}")]);
    matches.and_then(|matches| settings.update_from_arg_matches(&matches)).map_err(|error| {
        let reason = match error.source() {
            Some(source) if source.is::<std::num::ParseIntError>() => {
                "expected a whole number that is not negative".to_owned()
            }
            Some(source) => source.to_string(),
            None => format!("expected one of {choices}"),
        };
        format!("invalid value {text:?}: {reason}")
    })
}

fn scalar(value: &Value) -> Result<String, String> {
    match value {
        Value::String(text) => Ok(text.clone()),
        Value::Integer(number) => Ok(number.to_string()),
        Value::Float(number) => Ok(number.to_string()),
        Value::Boolean(flag) => Ok(flag.to_string()),
        other => Err(format!("expected a number, string or boolean, found {}", other.type_str())),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::load::spec::Spec;

    #[test]
    fn a_file_from_windows_means_the_same_as_the_flags() {
        let file = "\u{feff}# sessions\r\nycsb = \"A\"\r\nkeys = 1_000\r\nread-percent = 70\r\n\
                    value_bytes = [\"100:9\", 4096]\r\npreload = false\r\nrate = 1e3\r\n\
                    seconds = 2";
        let flags = "load --ycsb a --keys 1000 --read-percent 70 --value-bytes 100:9,4096 \
                     --preload=false --rate 1000 --seconds 2";
        assert_eq!(
            Spec::new(SpecArgs::default(), parse(file.as_bytes()).unwrap()),
            Spec::new(coracle_bench::testing::parse(flags.split(' ')), SpecArgs::default()),
        );
    }

    #[test]
    fn errors_name_the_line_and_the_remedy() {
        for (file, expected) in [
            (
                &b"keys = 1\r\nclinets = 2"[..],
                "line 2: `clinets`: unknown key; the keys are ycsb, ",
            ),
            (b"[workload]\nkeys = 1", "line 1: `workload`: unknown key; the file has no sections"),
            (
                b"\n\nread_percent = 101",
                "line 3: `read_percent`: invalid value \"101\": 101 is not",
            ),
            (b"read_percent = 0.5", "expected a whole number"),
            (b"ycsb = 'e'", "expected one of a, b, c, d, f"),
            (b"preload = 'yes'", "expected one of true, false"),
            (b"rate = nan", "expected requests per second"),
            (b"keys = { a = 1 }", "found table"),
            (b"read_percent = 1\nread-percent = 2", "given twice"),
            (b"keys = 1\ndistribution = zipfian", "line 2"),
            (b"\xff\xfek\0", "save it as UTF-8"),
            (&[b'#'; 70_000], "larger than 64 KiB"),
        ] {
            let error = parse(file).unwrap_err();
            assert!(error.contains(expected), "{error}");
        }
        let error = read(Path::new("no/such.toml")).unwrap_err().to_string();
        assert!(error.starts_with("workload file no/such.toml: "), "{error}");
    }
}
