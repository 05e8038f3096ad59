//! Superseded names, and conversions for released types that cannot grow.
//!
//! Other modules name this one only to re-export an item at its released path.

#![allow(clippy::disallowed_methods, clippy::disallowed_types, reason = "they are defined here")]

pub(crate) mod app;
mod client;
mod layers;
pub(crate) mod log_client;
pub(crate) mod root;
pub(crate) mod session_client;
pub(crate) mod typed;

use coracle_engine::transport::members::MemberTable;
use coracle_engine::versions::Refusal;

pub use crate::app::Kind;
use crate::client::ClientError;
// A type alias would not allow importing the variants.
pub use crate::node::config::DetectorKind as FailureDetector;
use crate::node::config::{Config, ConfigError, ConfigFile};
use crate::node::stored_node::StoredNode;

impl Config {
    /// Parses a TOML document that sets only fields of `Config`. Prefer [`ConfigFile`], which
    /// accepts every setting.
    ///
    /// # Errors
    /// [`ConfigError::Toml`] with the line and the reason, also for a setting such as `zone` that
    /// `Config` cannot hold. The values are checked separately by [`Config::validate`].
    pub fn from_toml(text: &str) -> Result<Self, ConfigError> {
        const NO_FIELD: &str =
            "`Config` cannot hold this setting; read the file with `coracle::ConfigFile`";
        ConfigFile::parse(text)
            .and_then(|file| match file.extra_key() {
                Some(key) => Err(file.error_at(key, NO_FIELD)),
                None => file.check_password().map(|()| file.config),
            })
            .map_err(|error| ConfigError::Toml(error.to_string()))
    }
}

impl ClientError {
    /// Returns the reason if the leader's [check](crate::versions::Schema::check) kept the command
    /// out of the log.
    #[must_use]
    pub fn refusal(&self) -> Option<Refusal> {
        let Self::Rejected(reason) = self else { return None };
        Refusal::parse(reason)
    }
}

impl StoredNode {
    /// Former name of [`Self::member_table`].
    #[deprecated = "renamed to member_table"]
    #[doc(hidden)]
    #[must_use]
    pub fn book(&self) -> &MemberTable {
        self.member_table()
    }
}
