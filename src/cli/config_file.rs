//! The configuration file of `coracle serve`: the keys of [`Config`], and `maxmemory`.

use coracle::Config;
use coracle::error::ConfigError;
use coracle::memory::{ParseSizeError, parse_size};
use toml::de::{DeTable, DeValue};

/// Parses a configuration file. Returns `maxmemory` separately, in bytes, because [`Config`] has no
/// field for it.
pub fn parse(text: &str) -> Result<(Config, Option<u64>), ConfigError> {
    let text = text.trim_start_matches('\u{feff}');
    // Syntax errors are left to `Config::from_toml`, which keeps passwords out of its messages.
    let table = DeTable::parse(text).ok();
    let entry = table.as_ref().and_then(|table| table.get_ref().get_key_value("maxmemory"));
    let Some((key, value)) = entry else { return Ok((Config::from_toml(text)?, None)) };
    let bytes = match value.get_ref() {
        DeValue::String(size) => parse_size(size),
        DeValue::Integer(number) if number.radix() == 10 => parse_size(number.as_str()),
        _ => parse_size(""),
    };
    let invalid = |error: ParseSizeError| ConfigError::Toml(format!("maxmemory: {error}"));
    let bytes = bytes.map_err(invalid)?;
    // Remove the `maxmemory` entry but keep its newline, so that later errors report the right line
    // numbers.
    let rest = [&text[..key.span().start], &text[value.span().end..]].concat();
    Ok((Config::from_toml(&rest)?, Some(bytes)))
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
            let (config, found) = parse(&format!("cores = 2\n{line}\nshards = 3")).unwrap();
            assert_eq!((config.cores, config.shards, found), (2, 3, bytes));
        }
    }

    #[test]
    fn errors_name_the_key_or_the_line() {
        let error = |text| parse(text).unwrap_err().to_string();
        for bad in ["maxmemory = -1", "maxmemory = 'much'", "[maxmemory]", "maxmemory.a = 1"] {
            assert!(error(bad).starts_with("maxmemory: expected"), "{bad}");
        }
        assert!(error("maxmemory = 1\nshardz = 4").contains("line 2"));
        assert!(error("maxmemory = 1\nmaxmemory = 2").contains("duplicate"));
    }
}
