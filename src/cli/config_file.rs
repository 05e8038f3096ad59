//! The configuration file of `coracle serve`: the keys of [`Config`], and those of the command.

use std::fs::File;
use std::io::Read as _;
use std::path::Path;

use clap::ValueEnum as _;
use coracle::memory::{default_limit, parse_size};
use coracle::placement::{BalancerError, Zone};
use coracle::{Config, NodeId};
use toml::de::{DeTable, DeValue};

use super::log;

/// Maximum size of the file, far more than the longest list of members needs.
const BYTES_MAX: u64 = 1 << 20;

/// The text that [`Config`] serializes in place of the password.
const HIDDEN: &str = "<hidden>";

/// The contents of a configuration file. The default is that of an empty file.
#[derive(Debug)]
pub struct ConfigFile {
    pub config: Config,
    /// The memory limit in bytes.
    pub maxmemory: Option<u64>,
    pub zone: Option<Zone>,
    pub log: log::Options,
    /// Set if the file has the placeholder for a password: the error to report unless a flag or the
    /// environment supplies the password. The node must not start without one.
    pub missing_password: Option<String>,
}

impl Default for ConfigFile {
    fn default() -> Self {
        let config = Config::new(NodeId(0), "", Vec::new());
        Self {
            config,
            maxmemory: None,
            zone: None,
            log: log::Options::default(),
            missing_password: None,
        }
    }
}

impl ConfigFile {
    /// Reads and parses a file. It runs before the log is set up, so it must not log.
    pub fn read(path: &Path) -> Result<Self, String> {
        let mut bytes = Vec::new();
        let read =
            File::open(path).and_then(|file| file.take(BYTES_MAX + 1).read_to_end(&mut bytes));
        read.map_err(|error| error.to_string())
            .and_then(|_| Self::parse(&decode(&bytes)?))
            .map_err(|error| format!("{}: {error}", path.display()))
    }

    /// Takes the keys that [`Config`] has no fields for out of `text`, and leaves the rest to it.
    fn parse(text: &str) -> Result<Self, String> {
        let text = text.trim_start_matches('\u{feff}');
        let (mut file, mut rest) = (Self::default(), text.to_owned());
        // Syntax errors are left to `Config::from_toml`, which keeps passwords out of its messages.
        let table = DeTable::parse(text).map(toml::Spanned::into_inner).unwrap_or_default();
        for (key, value) in &table {
            let entry = key.span().start..value.span().end;
            let (key, value) = (key.get_ref(), value.get_ref());
            let line = || line_after(&text.as_bytes()[..entry.start]);
            let invalid = |reason: String| format!("{key}: {reason} (line {})", line());
            match key.as_ref() {
                "maxmemory" => file.maxmemory = Some(size(value).map_err(invalid)?),
                "zone" => file.zone = Some(zone(value).map_err(invalid)?),
                "log" => file.log.log = Some(log_filter(value).map_err(invalid)?),
                "log_format" => file.log.log_format = Some(log_format(value).map_err(invalid)?),
                "requirepass" if value.as_str() == Some(HIDDEN) => {
                    file.missing_password = Some(invalid(format!(
                        "{HIDDEN} is a placeholder: replace it with the password, or set \
                         CORACLE_REQUIREPASS or --requirepass-file"
                    )));
                }
                _ => continue,
            }
            // Blank the entry out, so that all others keep their offsets and line numbers.
            let blank = |byte| if byte == b'\n' { '\n' } else { ' ' };
            let blanks: String = text[entry.clone()].bytes().map(blank).collect();
            rest.replace_range(entry, &blanks);
        }
        // The error for an unknown key lists the known ones.
        let all_keys = "one of `log`, `log_format`, `maxmemory`, `zone`, `id`,";
        file.config = Config::from_toml(&rest)
            .map_err(|error| error.to_string().replace("one of `id`,", all_keys))?;
        Ok(file)
    }
}

/// Returns the text of a configuration file with these settings, with a placeholder for the
/// password.
pub fn format(
    config: &Config,
    maxmemory: Option<u64>,
    zone: Option<&Zone>,
    logging: &log::Settings,
) -> Result<String, toml::ser::Error> {
    let maxmemory = match maxmemory {
        Some(bytes) => format!("maxmemory = {bytes}\n"),
        None => format!("# maxmemory = {} (the default on this machine)\n", default_limit(config)),
    };
    // The name of a zone has no characters that need escaping.
    let zone = zone.map_or_else(String::new, |zone| format!("zone = \"{zone}\"\n"));
    Ok([maxmemory, zone, toml::to_string(logging)?, toml::to_string(config)?].concat())
}

/// Checks the size of the file, and decodes it.
fn decode(bytes: &[u8]) -> Result<String, String> {
    if bytes.len() as u64 > BYTES_MAX {
        return Err(format!("larger than {BYTES_MAX} bytes, so not a configuration file"));
    }
    coracle::decode_text(bytes).map_err(|flaw| format!("{flaw}; save the file as UTF-8"))
}

/// Returns the number of the line in which the text after `before` starts.
fn line_after(before: &[u8]) -> usize {
    before.split(|byte| *byte == b'\n').count()
}

fn size(value: &DeValue<'_>) -> Result<u64, String> {
    let text = match value {
        DeValue::String(size) => size,
        DeValue::Integer(number) if number.radix() == 10 => number.as_str(),
        _ => "",
    };
    parse_size(text).map_err(|error| error.to_string())
}

fn log_filter(value: &DeValue<'_>) -> Result<String, String> {
    let filter = value.as_str().ok_or("expected a filter in quotes, such as \"info\"")?;
    // Any other word would be taken for the name of a module, and would silence the log.
    let is_level = |word: &str| word.parse::<tracing::level_filters::LevelFilter>().is_ok();
    let is_word = filter.bytes().all(|byte| byte.is_ascii_alphabetic());
    if is_word && !is_level(filter) && filter != "coracle" {
        return Err(format!("'{filter}' is not a level; use error, warn, info, debug or trace"));
    }
    log::parse_filter(filter).map(|_| filter.to_owned())
}

fn zone(value: &DeValue<'_>) -> Result<Zone, String> {
    let name = value.as_str().ok_or("expected a name in quotes")?;
    name.parse().map_err(|error: BalancerError| error.to_string())
}

fn log_format(value: &DeValue<'_>) -> Result<log::Format, String> {
    let format = value.as_str().and_then(|name| log::Format::from_str(name, false).ok());
    format.ok_or_else(|| "expected \"text\" or \"json\"".to_owned())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    #[test]
    fn maxmemory_is_a_number_or_a_size_with_a_unit() {
        for (line, bytes) in [
            ("", None),
            ("maxmemory = 1_000 # bytes", Some(1000)),
            ("'maxmemory' = \"2mb\"", Some(2 << 20)),
        ] {
            let file = ConfigFile::parse(&format!("cores = 2\n{line}\nshards = 3")).unwrap();
            assert_eq!((file.config.cores, file.config.shards, file.maxmemory), (2, 3, bytes));
        }
    }

    #[test]
    fn errors_name_the_key_or_the_line() {
        let error = |text| ConfigFile::parse(text).unwrap_err();
        for bad in ["maxmemory = -1", "maxmemory = 'much'", "[maxmemory]", "maxmemory.a = 1"] {
            assert!(error(bad).starts_with("maxmemory: expected"), "{bad}");
        }
        assert!(error("maxmemory = 1\nshardz = 4").contains("line 2"));
        assert!(error("maxmemory = 1\nmaxmemory = 2").contains("duplicate"));
        for (bad, start) in [
            ("\nlog = 'a=loud'", "log: 'a=loud': "),
            ("\nlog = 'warning'", "log: 'warning' is not a level"),
            ("\nlog = 3", "log: expected a filter"),
            ("\n[log]\nlevel = 'info'", "log: expected a filter"),
            ("log = 'info'\nlog_format = 'xml'", "log_format: expected \"text\" or \"json\""),
            ("\r\nmaxmemory = true", "maxmemory: expected"),
        ] {
            let error = error(bad);
            assert!(error.starts_with(start) && error.ends_with("(line 2)"), "{error}");
        }
        let unknown =
            error("log = \"\"\"\r\ninfo\"\"\" # é\r\nlog_format = 'json'\r\nlog_level = 1");
        assert!(unknown.contains("line 4") && unknown.contains("`log_format`"), "{unknown}");
    }

    #[test]
    fn a_printed_file_reads_back_without_the_password() {
        let text = "log = 'warn,a[{b=\"c\"}]=debug'\nlog_format = 'json'\nmaxmemory = '1kb'\n\
                    zone = 'eu-1a'\n\
                    requirepass = 's3cret'\nid = 18446744073709551615\n[tls]\ncert = 'a'";
        let mut file = ConfigFile::parse(text).unwrap();
        let logging = log::Options::default().or(&file.log);
        let printed = format(&file.config, file.maxmemory, file.zone.as_ref(), &logging).unwrap();
        assert!(!printed.contains("s3cret"), "{printed}");
        let read = ConfigFile::parse(&printed).unwrap();
        assert!(file.missing_password.is_none() && read.missing_password.is_some());
        assert_eq!(read.zone, "eu-1a".parse().ok());
        assert_eq!((read.log, read.maxmemory), (file.log, Some(1024)));
        file.config.requirepass = None;
        assert_eq!(format!("{:?}", read.config), format!("{:?}", file.config));
    }

    #[test]
    fn files_are_read_as_editors_save_them() {
        let text = "\u{feff}log = 'warn'\r\ndata_dir = 'é😀'\r\n";
        let utf16 = |unit: fn(u16) -> [u8; 2]| Vec::from_iter(text.encode_utf16().flat_map(unit));
        let little = utf16(u16::to_le_bytes);
        for bytes in [text.as_bytes(), &little, &utf16(u16::to_be_bytes)] {
            let file = ConfigFile::parse(&decode(bytes).unwrap()).unwrap();
            assert_eq!(file.log.log.unwrap(), "warn");
            assert_eq!(file.config.data_dir, Path::new("é😀"));
        }
        for (bytes, cause) in [
            (&b"id = 1\n# caf\xe9"[..], "line 2 is not UTF-8"),
            (&little[..5], "not valid UTF-16"),
            (&little[2..20], "zero bytes"),
            (&vec![b' '; BYTES_MAX as usize + 1], "larger than"),
        ] {
            assert!(decode(bytes).unwrap_err().contains(cause), "{cause}");
        }
    }
}
