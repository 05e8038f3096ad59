//! A set of users and its two text formats: the ACL file and the value stored in shard 0.

use std::collections::BTreeMap;
use std::sync::Arc;

use coracle::config::Secret;

use super::file;
use super::user::{DEFAULT, User};
use crate::commands::AclError;
use crate::limits::USERS_BYTES_MAX;

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Table(BTreeMap<String, Arc<User>>);

impl Table {
    /// Builds the users from a node's configuration. With an ACL file, `default` is disabled unless
    /// the file or the password enables it.
    pub(crate) fn configured(
        text: Option<&str>,
        password: Option<&Secret>,
    ) -> Result<Self, String> {
        let mut table = Self::default();
        for (number, line) in file::lines(text.unwrap_or_default()) {
            let at_line = |reason: &str| format!("line {number}: {reason}");
            let words = file::words(line).map_err(at_line)?;
            match (
                table.add_line(words.iter().map(String::as_str), 0),
                file::advice_on_quotes(&words),
            ) {
                (Ok(()), None) => {}
                (Ok(()), Some(advice)) => {
                    coracle::service::log_warn!("ACL file, {}", at_line(advice))
                }
                (Err(reason), None) => return Err(at_line(&reason)),
                (Err(reason), Some(advice)) => {
                    return Err(at_line(&format!("{reason} ({advice})")));
                }
            }
            if password.is_some() && table.0.contains_key(DEFAULT) {
                return Err(at_line(
                    "it defines the default user, but requirepass is also set; keep one",
                ));
            }
        }
        let rule = password.map(|password| format!(">{}", password.expose()));
        let rules: &[&str] = match &rule {
            Some(rule) => &["on", rule, "~*", "+@all"],
            // No rules: `default` stays as the file defines it, or is created disabled.
            None if text.is_some() => &[],
            None => &["on", "nopass", "~*", "+@all"],
        };
        table.set(DEFAULT.as_bytes(), rules, 0).map_err(|error| error.to_string())?;
        Ok(table)
    }

    /// Parses the users stored in shard 0. Each line holds the version of the stored value that
    /// created a user, a space, and the user's ACL file line.
    pub(crate) fn decode(value: &[u8]) -> Result<Self, String> {
        let mut table = Self::default();
        for line in String::from_utf8_lossy(value).lines() {
            let (created, line) = line.split_once(' ').unwrap_or_default();
            let created = created.parse().map_err(|_| "a stored user has no version")?;
            table.add_line(line.split_whitespace(), created)?;
        }
        Ok(table)
    }

    pub(crate) fn encode(&self) -> Result<String, AclError> {
        let text: String = self.iter().map(|user| format!("{} {user}\n", user.created)).collect();
        if text.len() <= USERS_BYTES_MAX { Ok(text) } else { Err(AclError::TooManyUsers) }
    }

    /// Returns the users as ACL file lines.
    pub(crate) fn lines(&self) -> Vec<String> {
        self.iter().map(ToString::to_string).collect()
    }

    fn add_line<'a>(
        &mut self,
        mut words: impl Iterator<Item = &'a str>,
        created: u64,
    ) -> Result<(), String> {
        let is_user = words.next().is_some_and(|word| word.eq_ignore_ascii_case("user"));
        let Some(name) = words.next().filter(|_| is_user) else {
            return Err("expected `user NAME RULE...`".to_owned());
        };
        if self.0.contains_key(name) {
            return Err("this user has a line already".to_owned());
        }
        self.set(name.as_bytes(), words, created)
            .map_err(|error| error.to_string().trim_start_matches("ERR ").to_owned())
    }

    /// Applies `rules` to a user atomically. A new user gets `version` as its creation version.
    pub(super) fn set(
        &mut self,
        name: &[u8],
        rules: impl IntoIterator<Item = impl AsRef<[u8]>>,
        version: u64,
    ) -> Result<(), AclError> {
        let user = self
            .get(name)
            .map_or_else(|| User::new(name, version), |user| Ok(User::clone(user)))?
            .with(rules)?;
        self.0.insert(user.name.clone(), Arc::new(user));
        Ok(())
    }

    pub(super) fn remove(&mut self, name: &[u8]) -> bool {
        str::from_utf8(name).is_ok_and(|name| self.0.remove(name).is_some())
    }

    pub(crate) fn get(&self, name: &[u8]) -> Option<&Arc<User>> {
        self.0.get(str::from_utf8(name).ok()?)
    }

    /// Returns the user `default`, if a new connection acts as that user without a login.
    pub(super) fn anonymous(&self) -> Option<&Arc<User>> {
        self.get(DEFAULT.as_bytes()).filter(|user| user.is_on && user.takes_any_password)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &Arc<User>> {
        self.0.values()
    }
}
