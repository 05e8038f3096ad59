//! [`ConfigFile`], the parser of configuration files.

use std::collections::BTreeMap;
use std::fmt;
use std::fs::File;
use std::io::Read as _;
use std::path::{Path, PathBuf};

use coracle_engine::AdminError;
use coracle_engine::placement::Zone;
use serde::{Deserialize as _, Serialize, de};
use toml::de::{DeTable, DeValue, Deserializer};

use super::ConfigError;
use super::{Config, HIDDEN};
use crate::io::credentials::decode_text;
use crate::limits::CONFIG_FILE_BYTES_MAX;
use crate::node::memory::parse_size;

/// All settings of a configuration file. The default is that of an empty file.
///
/// Change the fields as needed, and start a node with [`ConfigFile::into_builder`]:
///
/// ```no_run
/// use coracle::{App, ConfigFile, Log, Node, NodeId};
///
/// let mut file = ConfigFile::read("node.toml")?;
/// file.config.id = NodeId(2);
/// let app = App::new().kind("topic", Log::new());
/// let node = file.into_builder(|config| Node::for_app(config, &app))?.start()?;
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct ConfigFile {
    /// The settings that have no field of their own below.
    pub config: Config,
    /// The [memory limit](crate::NodeBuilder::memory_limit) in bytes. 0 means no limit.
    pub maxmemory: Option<u64>,
    /// The node's [zone](crate::NodeBuilder::zone).
    pub zone: Option<Zone>,
    /// The [rate of the scrub](crate::NodeBuilder::scrub_mib_per_s). 0 turns it off.
    pub scrub_mib_per_s: Option<u64>,
    /// The filter for log messages, such as `info`. The library does not set up logging, so
    /// [take](Option::take) the value and apply it yourself.
    pub log: Option<String>,
    /// The format of log messages. Take it like [`log`](Self::log).
    pub log_format: Option<LogFormat>,
    path: Option<PathBuf>,
    /// The line of each top-level key.
    lines: BTreeMap<String, usize>,
    has_placeholder: bool,
}

/// The format of log messages.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
#[non_exhaustive]
pub enum LogFormat {
    /// Plain text.
    #[default]
    Text,
    /// One JSON object per line.
    Json,
}

impl ConfigError {
    fn of_file(reason: impl fmt::Display) -> Self {
        Self::File { path: None, line: None, reason: reason.to_string() }
    }

    fn of_toml(mut error: toml::de::Error, text: &str) -> Self {
        // The message would quote the line, which may contain a password, even under a misspelled
        // key.
        error.set_input(None);
        let line = error.span().map(|span| line_at(text, span.start));
        Self::File { path: None, line, reason: error.to_string().trim_end().replace('\n', " ") }
    }
}

/// Returns the message of [`ConfigError::File`].
pub(super) fn describe(path: &Option<PathBuf>, line: &Option<usize>, reason: &str) -> String {
    let path = path.as_ref().map(|path| format!("{}: ", path.display()));
    let line = line.map(|line| format!(" (line {line})"));
    format!("{}{reason}{}", path.unwrap_or_default(), line.unwrap_or_default())
}

impl Default for ConfigFile {
    fn default() -> Self {
        Self {
            config: Config::unset(),
            maxmemory: None,
            zone: None,
            scrub_mib_per_s: None,
            log: None,
            log_format: None,
            path: None,
            lines: BTreeMap::new(),
            has_placeholder: false,
        }
    }
}

impl ConfigFile {
    /// The keys for which [`Config`] has no field.
    const EXTRA_KEYS: [&str; 5] = ["log", "log_format", "maxmemory", "scrub_mib_per_s", "zone"];

    /// Reads a file of up to 1 MiB in UTF-8, or in UTF-16 with a byte-order mark. Blocking.
    ///
    /// # Errors
    /// Fails if the file cannot be read or [parsed](Self::parse).
    pub fn read(path: impl AsRef<Path>) -> Result<Self, ConfigError> {
        let mut bytes = Vec::new();
        let parsed = File::open(&path)
            .and_then(|file| file.take(CONFIG_FILE_BYTES_MAX + 1).read_to_end(&mut bytes))
            .map_err(ConfigError::of_file)
            .and_then(|_| Self::parse(&decode(&bytes).map_err(ConfigError::of_file)?));
        let path = Some(path.as_ref().to_owned());
        match parsed {
            Ok(file) => Ok(Self { path, ..file }),
            Err(ConfigError::File { line, reason, .. }) => {
                Err(ConfigError::File { path, line, reason })
            }
            Err(error) => Err(error),
        }
    }

    /// Parses a TOML document.
    ///
    /// # Errors
    /// Fails on invalid TOML, an unknown key or a malformed value. [`Config::validate`] checks
    /// ranges and consistency when the node starts.
    pub fn parse(text: &str) -> Result<Self, ConfigError> {
        // Some editors begin a file with a byte-order mark.
        let text = text.trim_start_matches('\u{feff}');
        let of_toml = |error| ConfigError::of_toml(error, text);
        let mut table = DeTable::parse(text).map_err(of_toml)?;
        let mut file = Self::default();
        for (key, value) in std::mem::take(table.get_mut()) {
            let name: &str = key.get_ref();
            file.lines.insert(name.to_owned(), line_at(text, key.span().start));
            if !file.consume(name, value.get_ref()).map_err(|why| file.error_at(name, why))? {
                table.get_mut().insert(key, value);
            }
        }
        file.config = Config::deserialize(Deserializer::from(table)).map_err(of_toml)?;
        if file.has_placeholder && file.config.requirepass_file.is_none() {
            // An empty password is invalid, so `config` alone cannot start an unprotected server.
            file.config.requirepass = Some(String::new().into());
        }
        Ok(file)
    }

    /// Stores a setting, or returns false if it is left to [`Config`].
    fn consume(&mut self, key: &str, value: &DeValue<'_>) -> Result<bool, String> {
        match key {
            "log" => self.log = Some(log_filter(value)?),
            "log_format" => self.log_format = Some(log_format(value)?),
            "maxmemory" => self.maxmemory = Some(size(value)?),
            "scrub_mib_per_s" => self.scrub_mib_per_s = Some(rate(value)?),
            "zone" => self.zone = Some(zone(value)?),
            "requirepass" if value.as_str() == Some(HIDDEN) => self.has_placeholder = true,
            _ if config_keys().contains(&key) => return Ok(false),
            _ => {
                let known = [config_keys(), &Self::EXTRA_KEYS].concat().join("`, `");
                return Err(format!("unknown field, expected one of `{known}`"));
            }
        }
        Ok(true)
    }

    /// Returns the text of a file with these settings, with a placeholder for the password. To start
    /// a node from that file, replace [`Config::requirepass`].
    ///
    /// # Errors
    /// Fails if a path is not UTF-8, which TOML cannot express.
    pub fn to_toml(&self) -> Result<String, ConfigError> {
        #[derive(Serialize)]
        struct Extra<'a> {
            maxmemory: Option<u64>,
            zone: Option<String>,
            scrub_mib_per_s: Option<u64>,
            log: Option<&'a str>,
            log_format: Option<LogFormat>,
        }
        let extra = Extra {
            maxmemory: self.maxmemory,
            zone: self.zone.as_ref().map(Zone::to_string),
            scrub_mib_per_s: self.scrub_mib_per_s,
            log: self.log.as_deref(),
            log_format: self.log_format,
        };
        let parts = [toml::to_string(&extra), toml::to_string(&self.config)];
        parts.into_iter().map(|part| part.map_err(ConfigError::of_file)).collect()
    }

    /// Returns an error that names the setting `key` with its file and line. Use it to refuse a
    /// setting that your program applies itself.
    #[must_use]
    pub fn error_at(&self, key: &str, reason: impl fmt::Display) -> ConfigError {
        let line = self.lines.get(key).copied();
        ConfigError::File { path: self.path.clone(), line, reason: format!("{key}: {reason}") }
    }

    pub(crate) fn has_key(&self, key: &str) -> bool {
        self.lines.contains_key(key)
    }

    /// Fails if the file has the placeholder for a password, and nothing has replaced it.
    pub(crate) fn check_password(&self) -> Result<(), ConfigError> {
        let Config { requirepass, requirepass_file, .. } = &self.config;
        let has_password = requirepass.as_ref().is_some_and(|it| !it.expose().is_empty());
        if !self.has_placeholder || has_password || requirepass_file.is_some() {
            return Ok(());
        }
        let reason = format!(
            "{HIDDEN} is a placeholder: replace it with the password, or run `coracle serve` with \
             CORACLE_REQUIREPASS or --requirepass-file"
        );
        Err(self.error_at("requirepass", reason))
    }
}

fn rate(value: &DeValue<'_>) -> Result<u64, String> {
    let number =
        value.as_integer().and_then(|it| u32::from_str_radix(it.as_str(), it.radix()).ok());
    number.map(u64::from).ok_or_else(|| "expected a whole number of MiB, or 0 for none".to_owned())
}

/// Returns the names of the fields of [`Config`], which serde reveals only to a deserializer.
fn config_keys() -> &'static [&'static str] {
    struct Fields(&'static [&'static str]);

    impl<'de> de::Deserializer<'de> for &mut Fields {
        type Error = de::value::Error;

        fn deserialize_any<V: de::Visitor<'de>>(self, _: V) -> Result<V::Value, Self::Error> {
            Err(de::Error::custom("no data"))
        }

        fn deserialize_struct<V: de::Visitor<'de>>(
            self,
            _: &'static str,
            fields: &'static [&'static str],
            visitor: V,
        ) -> Result<V::Value, Self::Error> {
            self.0 = fields;
            self.deserialize_any(visitor)
        }

        serde::forward_to_deserialize_any! {
            bool i8 i16 i32 i64 u8 u16 u32 u64 f32 f64 char str string bytes byte_buf option unit
            unit_struct newtype_struct seq tuple tuple_struct map enum identifier ignored_any
        }
    }

    let mut fields = Fields(&[]);
    let _ = Config::deserialize(&mut fields);
    fields.0
}

/// Checks the size of the file, and decodes it.
fn decode(bytes: &[u8]) -> Result<String, String> {
    if bytes.len() as u64 > CONFIG_FILE_BYTES_MAX {
        return Err(format!(
            "larger than {CONFIG_FILE_BYTES_MAX} bytes, so not a configuration file"
        ));
    }
    decode_text(bytes).map_err(|flaw| format!("{flaw}; save the file as UTF-8"))
}

/// Returns the number of the line that contains the byte at `offset`.
fn line_at(text: &str, offset: usize) -> usize {
    text.bytes().take(offset).filter(|byte| *byte == b'\n').count() + 1
}

fn size(value: &DeValue<'_>) -> Result<u64, String> {
    let text = match value {
        DeValue::String(size) => size,
        DeValue::Integer(number) if number.radix() == 10 => number.as_str(),
        _ => "",
    };
    parse_size(text).map_err(|error| error.to_string())
}

fn zone(value: &DeValue<'_>) -> Result<Zone, String> {
    let name = value.as_str().ok_or("expected a name in quotes")?;
    name.parse().map_err(|error: AdminError| error.to_string())
}

fn log_filter(value: &DeValue<'_>) -> Result<String, &'static str> {
    value.as_str().map(str::to_owned).ok_or("expected a filter in quotes, such as \"info\"")
}

fn log_format(value: &DeValue<'_>) -> Result<LogFormat, &'static str> {
    match value.as_str() {
        Some("text") => Ok(LogFormat::Text),
        Some("json") => Ok(LogFormat::Json),
        _ => Err("expected \"text\" or \"json\""),
    }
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
        let error = |text| ConfigFile::parse(text).unwrap_err().to_string();
        for bad in ["maxmemory = -1", "maxmemory = 'much'", "[maxmemory]", "maxmemory.a = 1"] {
            assert!(error(bad).starts_with("maxmemory: expected"), "{bad}");
        }
        assert!(error("maxmemory = 1\nshardz = 4").contains("line 2"));
        assert!(error("maxmemory = 1\nmaxmemory = 2").contains("duplicate"));
        for (bad, start) in [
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
    fn a_value_of_the_wrong_type_is_named_with_its_line() {
        let error = ConfigFile::parse("\u{feff}zone = 'a'\r\n[tls]\r\ncert = 1\r\n").unwrap_err();
        assert!(error.to_string().ends_with("in `tls.cert` (line 3)"), "{error}");
    }

    #[test]
    fn errors_never_show_the_password() {
        for text in [
            "\nrequirepass = 271828",
            "\nrequirepass = '271828",
            "\nrequirepas = '271828'",
            "requirepass = \"\"\"\n271828\\q\"\"\"",
            "requirepass = 'a'\nrequirepass = '271828'",
        ] {
            let error = ConfigFile::parse(text).unwrap_err();
            assert!(!format!("{error} {error:?}").contains("271828"), "{error}");
            assert!(matches!(error, ConfigError::File { line: Some(2), .. }), "{error}");
        }
    }

    #[test]
    fn a_printed_file_reads_back_without_the_password() {
        let text = "log = 'warn,a[{b=\"c\"}]=debug'\nlog_format = 'json'\nmaxmemory = '1kb'\n\
                    zone = 'eu-1a'\n\
                    requirepass = 's3cret'\nid = 18446744073709551615\n[tls]\ncert = 'a'";
        let file = ConfigFile::parse(text).unwrap();
        let printed = file.to_toml().unwrap();
        assert!(!printed.contains("s3cret"), "{printed}");
        let mut read = ConfigFile::parse(&printed).unwrap();
        assert!(read.check_password().is_err());
        assert!(!read.config.requirepass.as_ref().unwrap().is_valid());
        read.config.requirepass.clone_from(&file.config.requirepass);
        read.check_password().unwrap();
        assert_eq!((read.zone, read.maxmemory), ("eu-1a".parse().ok(), Some(1024)));
        assert_eq!((read.log, read.log_format), (file.log, Some(LogFormat::Json)));
        assert_eq!(format!("{:?}", read.config), format!("{:?}", file.config));
    }

    #[test]
    fn files_are_read_as_editors_save_them() {
        let text = "\u{feff}log = 'warn'\r\ndata_dir = 'é😀'\r\n";
        let utf16 = |unit: fn(u16) -> [u8; 2]| Vec::from_iter(text.encode_utf16().flat_map(unit));
        let little = utf16(u16::to_le_bytes);
        for bytes in [text.as_bytes(), &little, &utf16(u16::to_be_bytes)] {
            let file = ConfigFile::parse(&decode(bytes).unwrap()).unwrap();
            assert_eq!(file.log.unwrap(), "warn");
            assert_eq!(file.config.data_dir, Path::new("é😀"));
        }
        for (bytes, cause) in [
            (&b"id = 1\n# caf\xe9"[..], "line 2 is not UTF-8"),
            (&little[..5], "not valid UTF-16"),
            (&little[2..20], "zero bytes"),
            (&vec![b' '; CONFIG_FILE_BYTES_MAX as usize + 1], "larger than"),
        ] {
            assert!(decode(bytes).unwrap_err().contains(cause), "{cause}");
        }
    }
}
