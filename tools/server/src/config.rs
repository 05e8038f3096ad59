//! [`ServerConfig`], the settings that the server has in addition to those of its node.

use std::path::PathBuf;

use coracle::config::Secret;
use coracle::error::ConfigError;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use super::limits::{CLIENTS_PER_CORE_MAX, KEEP_ALIVE};

/// Placeholder for the password in a serialized configuration.
const HIDDEN: &str = "<hidden>";

/// The settings of the key-value server, for [`builder_with`](super::builder_with).
///
/// Start from the default and change the fields that you need. Each field has the name and the
/// default of its key in the configuration file, which
/// [`ConfigFile::read_with`](coracle::ConfigFile::read_with) reads.
#[derive(Clone, Debug, Deserialize, Serialize)]
#[serde(default, deny_unknown_fields)]
#[non_exhaustive]
pub struct ServerConfig {
    /// Maximum number of concurrent client connections per core.
    pub clients_max: usize,
    /// Idle time in seconds before TCP keepalive probes a client. 0 disables keepalive.
    pub tcp_keepalive_s: u64,
    /// Time in seconds after which an idle client is disconnected. 0 disables the timeout.
    pub client_timeout_s: u64,
    /// Maximum size of a stored value in MiB, from 1 to 16. Use the same value on all nodes.
    pub value_mib: u64,
    /// The password of the default user. It is serialized as a placeholder.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[serde(serialize_with = "placeholder", deserialize_with = "password")]
    pub requirepass: Option<Secret>,
    /// A file that contains the password, as an alternative to `requirepass`.
    pub requirepass_file: Option<PathBuf>,
    /// A file that defines the users, in the ACL syntax of Redis.
    pub acl_file: Option<PathBuf>,
}

impl Default for ServerConfig {
    fn default() -> Self {
        Self {
            clients_max: CLIENTS_PER_CORE_MAX,
            tcp_keepalive_s: KEEP_ALIVE.as_secs(),
            client_timeout_s: 0,
            value_mib: 1,
            requirepass: None,
            requirepass_file: None,
            acl_file: None,
        }
    }
}

impl ServerConfig {
    /// Checks that the values are valid and consistent.
    ///
    /// # Errors
    /// Returns the first problem found. Its message says what to change.
    pub fn validate(&self) -> Result<(), ConfigError> {
        for (what, value, min, max) in [
            ("clients_max", self.clients_max as u64, 1, 1_000_000),
            // 32,767 seconds is the longest keepalive idle time that Linux accepts.
            ("tcp_keepalive_s", self.tcp_keepalive_s, 0, 32_767),
            ("client_timeout_s", self.client_timeout_s, 0, i32::MAX as u64),
            ("value_mib", self.value_mib, 1, 16),
        ] {
            if !(min..=max).contains(&value) {
                return Err(ConfigError::Range { what, value, min, max });
            }
        }
        self.check_password().map_err(ConfigError::Security)
    }

    fn check_password(&self) -> Result<(), &'static str> {
        let Some(password) = &self.requirepass else { return Ok(()) };
        let is_placeholder = password.expose() == HIDDEN;
        match (&self.requirepass_file, is_placeholder) {
            // The password in the file takes the place of the placeholder.
            (Some(_), true) => Ok(()),
            (Some(_), false) => Err("set requirepass or requirepass_file, not both"),
            (None, true) => {
                Err("requirepass: <hidden> is a placeholder: replace it with the password, or run \
                 `coracle serve` with CORACLE_REQUIREPASS or --requirepass-file")
            }
            (None, false) if password.is_valid() => Ok(()),
            (None, false) => Err("requirepass must be one line of 1 to 1024 bytes of UTF-8"),
        }
    }

    /// Returns true if a password or an ACL file is set.
    pub(super) fn has_users(&self) -> bool {
        self.requirepass.is_some() || self.requirepass_file.is_some() || self.acl_file.is_some()
    }
}

fn placeholder<S: Serializer>(_: &Option<Secret>, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_str(HIDDEN)
}

fn password<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<Secret>, D::Error> {
    // Replace serde's error, which would quote the value.
    Secret::deserialize(deserializer)
        .map(Some)
        .map_err(|_| serde::de::Error::custom("requirepass: expected the password, in quotes"))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use coracle::ConfigFile;

    use super::*;

    fn parse(text: &str) -> ServerConfig {
        ConfigFile::parse_with(text).unwrap().1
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
            let error = ConfigFile::parse_with::<ServerConfig>(text).unwrap_err();
            assert!(!format!("{error} {error:?}").contains("271828"), "{error}");
            assert!(matches!(error, ConfigError::File { line: Some(2), .. }), "{error}");
        }
    }

    #[test]
    fn printed_settings_read_back_without_the_password() {
        let server = parse("requirepass = 's3cret'\nvalue_mib = 2");
        let printed = toml::to_string(&server).unwrap();
        assert!(!format!("{printed} {server:?}").contains("s3cret"), "{printed}");
        let mut read = parse(&printed);
        assert!(read.validate().unwrap_err().to_string().contains("is a placeholder"));
        read.requirepass = server.requirepass;
        read.validate().unwrap();
        assert_eq!(read.value_mib, 2);
    }

    #[test]
    fn a_password_file_replaces_the_placeholder_but_not_a_password() {
        parse("requirepass = '<hidden>'\nrequirepass_file = 'p'").validate().unwrap();
        parse("requirepass = 's3cret'\nrequirepass_file = 'p'").validate().unwrap_err();
    }
}
