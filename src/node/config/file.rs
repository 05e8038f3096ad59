//! [`ConfigFile`], the parser of configuration files.

use std::collections::BTreeMap;
use std::fmt;
use std::fs::File;
use std::io::Read as _;
use std::path::{Path, PathBuf};

use coracle_io::credentials::decode_text;
use serde::de::{self, DeserializeOwned};
use serde::{Deserialize, Serialize};
use toml::de::{DeTable, DeValue, Deserializer};

use super::{Config, ConfigError};
use crate::limits::CONFIG_FILE_BYTES_MAX;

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
    /// The settings of the node.
    pub config: Config,
    /// The filter for log messages, such as `info`. The library does not set up logging, so
    /// [take](Option::take) the value and apply it yourself.
    pub log: Option<String>,
    /// The format of log messages. Take it like [`log`](Self::log).
    pub log_format: Option<LogFormat>,
    path: Option<PathBuf>,
    /// The line of each top-level key.
    lines: BTreeMap<String, usize>,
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
            log: None,
            log_format: None,
            path: None,
            lines: BTreeMap::new(),
        }
    }
}

/// The settings of a program that has none of its own.
#[derive(Deserialize)]
struct NoSettings {}

impl ConfigFile {
    /// The keys for which [`Config`] has no field.
    const LOG_KEYS: [&str; 2] = ["log", "log_format"];

    /// Reads a file of up to 1 MiB in UTF-8, or in UTF-16 with a byte-order mark. Blocking.
    ///
    /// # Errors
    /// Fails if the file cannot be read or [parsed](Self::parse).
    pub fn read(path: impl AsRef<Path>) -> Result<Self, ConfigError> {
        let (file, NoSettings {}) = Self::read_with(path)?;
        Ok(file)
    }

    /// Like [`read`](Self::read), for a file that also has settings of your program; see
    /// [`parse_with`](Self::parse_with).
    ///
    /// # Errors
    /// Fails if the file cannot be read or parsed.
    pub fn read_with<T: DeserializeOwned>(
        path: impl AsRef<Path>,
    ) -> Result<(Self, T), ConfigError> {
        let mut bytes = Vec::new();
        let parsed = File::open(&path)
            .and_then(|file| file.take(CONFIG_FILE_BYTES_MAX + 1).read_to_end(&mut bytes))
            .map_err(ConfigError::of_file)
            .and_then(|_| Self::parse_with(&decode(&bytes).map_err(ConfigError::of_file)?));
        let path = Some(path.as_ref().to_owned());
        match parsed {
            Ok((file, own)) => Ok((Self { path, ..file }, own)),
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
        let (file, NoSettings {}) = Self::parse_with(text)?;
        Ok(file)
    }

    /// Like [`parse`](Self::parse), for a document that also has settings of your program. `T` is
    /// a struct without flattened fields, and gets the keys that are named after its fields. The
    /// node still gets those that are also its settings.
    ///
    /// ```
    /// #[derive(serde::Deserialize)]
    /// struct Shop {
    ///     currency: String,
    /// }
    ///
    /// let (file, shop) = coracle::ConfigFile::parse_with::<Shop>("cores = 2\ncurrency = 'EUR'")?;
    /// assert_eq!((file.config.cores, shop.currency.as_str()), (2, "EUR"));
    /// # Ok::<(), coracle::config::ConfigError>(())
    /// ```
    ///
    /// # Errors
    /// As [`parse`](Self::parse).
    pub fn parse_with<T: DeserializeOwned>(text: &str) -> Result<(Self, T), ConfigError> {
        // Some editors begin a file with a byte-order mark.
        let text = text.trim_start_matches('\u{feff}');
        let of_toml = |error| ConfigError::of_toml(error, text);
        let mut node_table = DeTable::parse(text).map_err(of_toml)?;
        let entries = std::mem::take(node_table.get_mut());
        let mut own_table = node_table.clone();
        let (node_keys, own_keys) = (keys_of::<Config>(), keys_of::<T>());

        let mut file = Self::default();
        for (key, value) in entries {
            let name: &str = key.get_ref();
            file.lines.insert(name.to_owned(), line_at(text, key.span().start));
            let is_own = own_keys.contains(&name);
            if is_own {
                own_table.get_mut().insert(key.clone(), value.clone());
            }
            // The node gets a key that both have, or it could start without its `tls`.
            if node_keys.contains(&name) {
                node_table.get_mut().insert(key, value);
            } else if is_own {
                continue;
            } else if name == "log" {
                let filter = log_filter(value.get_ref()).map_err(|why| file.error_at(name, why))?;
                file.log = Some(filter);
            } else if name == "log_format" {
                let format = log_format(value.get_ref()).map_err(|why| file.error_at(name, why))?;
                file.log_format = Some(format);
            } else {
                let known = [node_keys, own_keys, &Self::LOG_KEYS].concat().join("`, `");
                return Err(
                    file.error_at(name, format!("unknown field, expected one of `{known}`"))
                );
            }
        }
        file.config = Config::deserialize(Deserializer::from(node_table)).map_err(of_toml)?;
        let own = T::deserialize(Deserializer::from(own_table)).map_err(of_toml)?;
        Ok((file, own))
    }

    /// Returns the text of a file with these settings. Further top-level keys can go before it.
    ///
    /// # Errors
    /// Fails if a path is not UTF-8, which TOML cannot express.
    pub fn to_toml(&self) -> Result<String, ConfigError> {
        #[derive(Serialize)]
        struct Log<'a> {
            log: Option<&'a str>,
            log_format: Option<LogFormat>,
        }
        let log = Log { log: self.log.as_deref(), log_format: self.log_format };
        let parts = [toml::to_string(&log), toml::to_string(&self.config)];
        parts.into_iter().map(|part| part.map_err(ConfigError::of_file)).collect()
    }

    /// Returns the settings of the node. Unlike with [`into_builder`](Self::into_builder), a setting
    /// that the node has no use for only causes a warning at the start.
    ///
    /// # Errors
    /// Fails if you have not taken [`log`](Self::log) or [`log_format`](Self::log_format).
    pub fn to_config(&self) -> Result<Config, ConfigError> {
        let reason = "the program sets up its own logging; remove it";
        if self.log.is_some() {
            return Err(self.no_effect("log", reason));
        }
        if self.log_format.is_some() {
            return Err(self.no_effect("log_format", reason));
        }
        Ok(self.config.clone())
    }

    /// Returns an error that names the setting `key` with its file and line. Use it to refuse a
    /// setting that your program applies itself.
    #[must_use]
    pub fn error_at(&self, key: &str, reason: impl fmt::Display) -> ConfigError {
        let line = self.lines.get(key).copied();
        ConfigError::File { path: self.path.clone(), line, reason: format!("{key}: {reason}") }
    }

    pub(crate) fn no_effect(&self, key: &str, reason: &str) -> ConfigError {
        self.error_at(key, format_args!("has no effect on this node: {reason}"))
    }

    pub(crate) fn has_key(&self, key: &str) -> bool {
        self.lines.contains_key(key)
    }
}

/// Returns the names of the fields of `T`, which serde reveals only to a deserializer.
fn keys_of<T: DeserializeOwned>() -> &'static [&'static str] {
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
    let _ = T::deserialize(&mut fields);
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
            let config =
                ConfigFile::parse(&format!("cores = 2\n{line}\nshards = 3")).unwrap().config;
            assert_eq!((config.cores, config.shards, config.maxmemory), (2, 3, bytes));
        }
    }

    #[test]
    fn the_node_keeps_a_setting_that_the_program_also_reads() {
        #[derive(serde::Deserialize)]
        struct Own {
            cores: u16,
        }
        let (file, own) = ConfigFile::parse_with::<Own>("cores = 3").unwrap();
        assert_eq!((file.config.cores, own.cores), (3, 3));
    }

    #[test]
    fn errors_name_the_key_or_the_line() {
        let error = |text| ConfigFile::parse(text).unwrap_err().to_string();
        for bad in ["maxmemory = -1", "maxmemory = 'much'", "[maxmemory]", "maxmemory.a = 1"] {
            let error = error(bad);
            assert!(error.starts_with("expected"), "{error}");
            assert!(error.ends_with("in `maxmemory` (line 1)"), "{error}");
        }
        assert!(error("maxmemory = 1\nshardz = 4").contains("line 2"));
        assert!(error("maxmemory = 1\nmaxmemory = 2").contains("duplicate"));
        for (bad, start) in [
            ("\nlog = 3", "log: expected a filter"),
            ("\n[log]\nlevel = 'info'", "log: expected a filter"),
            ("log = 'info'\nlog_format = 'xml'", "log_format: expected \"text\" or \"json\""),
            ("\r\nmaxmemory = true", "expected"),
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
    fn a_program_gets_its_own_keys() {
        #[derive(Debug, Deserialize)]
        struct Own {
            port: u16,
        }
        let (file, own) = ConfigFile::parse_with::<Own>("cores = 2\nport = 80").unwrap();
        assert_eq!((file.config.cores, own.port), (2, 80));
        let error = |text| ConfigFile::parse_with::<Own>(text).unwrap_err().to_string();
        assert!(error("\nport = 'a'").ends_with("in `port` (line 2)"));
        assert!(error("prot = 80").contains("`port`"));
        assert!(ConfigFile::parse("port = 80").is_err());
    }

    #[test]
    fn a_printed_file_reads_back() {
        let text = "log = 'warn,a[{b=\"c\"}]=debug'\nlog_format = 'json'\nmaxmemory = '1kb'\n\
                    zone = 'eu-1a'\nid = 18446744073709551615\n[tls]\ncert = 'a'";
        let file = ConfigFile::parse(text).unwrap();
        let read = ConfigFile::parse(&file.to_toml().unwrap()).unwrap();
        assert_eq!(format!("{:?}", read.config), format!("{:?}", file.config));
        assert_eq!((read.config.zone, read.config.maxmemory), ("eu-1a".parse().ok(), Some(1024)));
        assert_eq!((read.log, read.log_format), (file.log, Some(LogFormat::Json)));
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
