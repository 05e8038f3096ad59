//! A single user: parsing and formatting of its rules, and checks of logins and requests.

use std::fmt;

use subtle::ConstantTimeEq as _;

use super::rights::{Commands, Keys, Operation, is_word, needed};
use crate::commands::{self, AclError, Handler, Spec, quoted};
use crate::limits::USER_BYTES_MAX;
use crate::resp::{Args, Writer};

/// The user of a connection that has not logged in.
pub(crate) const DEFAULT: &str = "default";

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct User {
    pub(crate) name: String,
    /// Version of the stored user table that created the user, or 0 for a configured user.
    /// Distinguishes the user from a deleted one with the same name.
    pub(super) created: u64,
    pub(super) is_on: bool,
    pub(super) takes_any_password: bool,
    /// SHA-256, as in Redis.
    pub(super) password_hashes: Vec<String>,
    pub(super) keys: Keys,
    pub(super) commands: Commands,
}

impl User {
    /// Creates a disabled user without permissions.
    pub(super) fn new(name: &[u8], created: u64) -> Result<Self, AclError> {
        let name = str::from_utf8(name).ok().filter(|name| is_word(name)).ok_or(AclError::Name)?;
        Ok(Self { name: name.to_owned(), created, ..Self::default() })
    }

    pub(super) fn with(
        mut self,
        rules: impl IntoIterator<Item = impl AsRef<[u8]>>,
    ) -> Result<Self, AclError> {
        let mut bytes = 0;
        for (number, rule) in (1..).zip(rules) {
            bytes += rule.as_ref().len() + 1;
            if bytes > USER_BYTES_MAX {
                return Err(AclError::UserTooLarge);
            }
            self.apply(rule.as_ref()).map_err(|reason| AclError::Rule { number, reason })?;
        }
        if self.to_string().len() <= USER_BYTES_MAX {
            Ok(self)
        } else {
            Err(AclError::UserTooLarge)
        }
    }

    fn apply(&mut self, rule: &[u8]) -> Result<(), String> {
        let text = || str::from_utf8(rule).map_err(|_| "Syntax error: not UTF-8");
        match rule {
            [b'>', password @ ..] => self.add_password(sha256_hex(password)),
            [b'#', hash @ ..] => self.add_password(valid_hash(hash)?),
            [b'<', password @ ..] => self.remove_password(&sha256_hex(password))?,
            [b'!', hash @ ..] => self.remove_password(&valid_hash(hash)?)?,
            [b'~' | b'%', ..] => self.keys.apply(text()?)?,
            [b'+' | b'-', ..] => self.commands.apply(&text()?.to_ascii_lowercase())?,
            [b'(', ..] => return Err("selectors are not supported; make a second user".to_owned()),
            // Redis writes channel and payload rules into every line. They have no effect here.
            [b'&', ..] | [] => {}
            _ => match &*text()?.to_ascii_lowercase() {
                "allchannels" | "resetchannels" | "alldbs" | "clearselectors" | "sanitize-payload" | "skip-sanitize-payload" => {}
                // Valkey's database rules. Ignoring one that excludes database 0 would grant more.
                word if word == "resetdbs" || word.starts_with("db=") => check_databases(word)?,
                word @ ("on" | "off") => self.is_on = word == "on",
                word @ ("nopass" | "resetpass") => (self.takes_any_password, self.password_hashes) = (word == "nopass", Vec::new()),
                "allkeys" => self.keys.apply("~*")?,
                "resetkeys" => self.keys = Keys::default(),
                "allcommands" => self.commands.apply("+@all")?,
                "nocommands" => self.commands = Commands::default(),
                "reset" => *self = Self { name: self.name.clone(), created: self.created, ..Self::default() },
                _ => return Err("Syntax error: a password begins with >, a key pattern with ~, a command with + or -".to_owned()),
            },
        }
        Ok(())
    }

    fn add_password(&mut self, hash: String) {
        self.takes_any_password = false;
        if !self.password_hashes.contains(&hash) {
            self.password_hashes.push(hash);
        }
    }

    fn remove_password(&mut self, hash: &str) -> Result<(), &'static str> {
        let at = self.password_hashes.iter().position(|known| known == hash);
        self.password_hashes.remove(at.ok_or("the user does not have this password")?);
        Ok(())
    }

    pub(crate) fn accepts(&self, password: &[u8]) -> bool {
        let hash = sha256_hex(password);
        let matches = |known: &String| known.as_bytes().ct_eq(hash.as_bytes()).into();
        self.is_on && (self.takes_any_password || self.password_hashes.iter().any(matches))
    }

    pub(super) fn is_unrestricted(&self) -> bool {
        self.keys.is_all() && self.commands.rules == ["+@all"]
    }

    /// Checks the permissions for a request whose argument count is already validated.
    pub(crate) fn check(&self, spec: &'static Spec, args: Args<'_>) -> Result<(), AclError> {
        let operation = Operation::of(spec, args);
        if !self.commands.allows(operation) && spec.needs_login() {
            return Err(AclError::Command { user: self.name.clone(), command: operation.name() });
        }
        if let Handler::Once = spec.handler {
            // Only a wrapped write needs a permission check, because `ONCE` rejects other commands.
            let wrapped = args.from(4);
            let write = commands::find(&wrapped[0])
                .filter(|spec| matches!(spec.handler, Handler::Write(_)));
            return write.map_or(Ok(()), |spec| self.check(spec, wrapped));
        }
        match spec
            .keys_of(args)
            .enumerate()
            .find(|(nth, key)| !self.keys.allows(key, needed(spec, args, *nth)))
        {
            Some((_, key)) => Err(AclError::Key { user: self.name.clone(), key: quoted(key) }),
            None => Ok(()),
        }
    }

    pub(super) fn flags(&self) -> impl Iterator<Item = &'static str> {
        [if self.is_on { "on" } else { "off" }]
            .into_iter()
            .chain(self.takes_any_password.then_some("nopass"))
    }

    /// Writes the reply to `ACL GETUSER`.
    pub(crate) fn describe(&self, out: &mut Writer<'_>) {
        out.map(6);
        out.text("flags");
        out.set(self.flags().count());
        self.flags().for_each(|flag| out.text(flag));
        out.text("passwords");
        out.array(self.password_hashes.len());
        self.password_hashes.iter().for_each(|hash| out.text(hash));
        let (commands, keys) =
            (self.commands.rules.join(" "), Vec::from_iter(self.keys.rules()).join(" "));
        ["commands", &commands, "keys", &keys, "channels", "", "selectors"]
            .into_iter()
            .for_each(|text| out.text(text));
        out.array(0);
    }
}

/// Formats the user as an ACL file line.
impl fmt::Display for User {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "user {}", self.name)?;
        self.flags().try_for_each(|flag| write!(f, " {flag}"))?;
        self.password_hashes.iter().try_for_each(|hash| write!(f, " #{hash}"))?;
        self.keys
            .rules()
            .chain(self.commands.rules.clone())
            .try_for_each(|rule| write!(f, " {rule}"))
    }
}

fn check_databases(rule: &str) -> Result<(), &'static str> {
    let has_zero = rule.strip_prefix("db=").is_some_and(|list| list.split(',').any(|db| db == "0"));
    has_zero
        .then_some(())
        .ok_or("database 0 is the only one, so a rule cannot exclude it; use 'off'")
}

fn valid_hash(hash: &[u8]) -> Result<String, &'static str> {
    let is_valid = hash.len() == 64 && hash.iter().all(u8::is_ascii_hexdigit);
    is_valid
        .then(|| String::from_utf8_lossy(hash).to_ascii_lowercase())
        .ok_or("a password hash has 64 hexadecimal digits; a comment needs a line of its own")
}

/// Returns a password's hash as Redis shows it.
fn sha256_hex(password: &[u8]) -> String {
    let digest = aws_lc_rs::digest::digest(&aws_lc_rs::digest::SHA256, password);
    digest.as_ref().iter().map(|byte| format!("{byte:02x}")).collect()
}
