//! Passwords and tokens.

use std::path::Path;

use aws_lc_rs::digest::{SHA256, digest};
use serde::{Deserialize, Serialize};
use subtle::ConstantTimeEq as _;

use super::{CredentialsError, read_text};
use crate::limits::SECRET_BYTES_MAX;

/// A password or token. `Debug` hides it, and comparisons are not vulnerable to timing attacks.
#[derive(Clone, Eq, Deserialize, Serialize)]
#[serde(transparent)]
pub struct Secret(String);

impl Secret {
    /// Reads a secret from a file with one line of text, in UTF-8 or UTF-16. Blank lines are
    /// ignored. Spaces and quotes around the text are part of the secret, and cause a warning.
    ///
    /// # Errors
    /// Fails if the file is unreadable, is empty, or contains anything other than one valid secret.
    pub fn read(path: &Path) -> Result<Self, CredentialsError> {
        let secret =
            Self::parse(&read_text(path)?).map_err(|reason| CredentialsError::new(path, reason))?;
        if let Some(oddity) = secret.oddity() {
            coracle_wal::log_warn!(
                "{}: the secret includes {oddity}; edit the file if that is not intended",
                path.display()
            );
        }
        Ok(secret)
    }

    fn parse(text: &str) -> Result<Self, String> {
        let mut lines: Vec<_> = text.split('\n').map(|line| line.trim_matches('\r')).collect();
        lines.retain(|line| !line.is_empty());
        // A single line is the secret even if it consists of spaces.
        if lines.len() > 1 {
            lines.retain(|line| !line.trim().is_empty());
        }
        let found = match lines[..] {
            [line] if line.len() <= SECRET_BYTES_MAX => return Ok(Self(line.to_owned())),
            [line] => format!("the line has {} bytes", line.len()),
            [] => "the file is empty".to_owned(),
            _ => format!("the file has {} lines", lines.len()),
        };
        Err(format!(
            "expected one line of 1 to {SECRET_BYTES_MAX} bytes with the secret, but {found}"
        ))
    }

    /// Describes a part of the secret that an editor or a shell probably added.
    fn oddity(&self) -> Option<&'static str> {
        let is_quoted =
            |quote| self.0.strip_prefix(quote).is_some_and(|rest| rest.ends_with(quote));
        let is_invisible =
            |c: char| c.is_control() || matches!(c, '\u{200b}'..='\u{200f}' | '\u{feff}');
        if self.0.trim() != self.0 {
            Some("white space at its start or end")
        } else if is_quoted('"') || is_quoted('\'') {
            Some("the quotes around it")
        } else if self.0.contains(is_invisible) {
            Some("an invisible character")
        } else {
            None
        }
    }

    /// Returns the secret text.
    #[must_use]
    pub fn expose(&self) -> &str {
        &self.0
    }

    /// Returns true if the secret is one line of 1 to 1024 bytes.
    #[must_use]
    pub fn is_valid(&self) -> bool {
        (1..=SECRET_BYTES_MAX).contains(&self.0.len()) && !self.0.contains('\n')
    }
}

/// Returns the secret without the white space at its start and end.
pub fn trimmed(secret: &Secret) -> Secret {
    Secret(secret.0.trim().to_owned())
}

impl From<String> for Secret {
    fn from(text: String) -> Self {
        Self(text)
    }
}

impl PartialEq for Secret {
    fn eq(&self, other: &Self) -> bool {
        let hash = |secret: &Self| digest(&SHA256, secret.0.as_bytes());
        hash(self).as_ref().ct_eq(hash(other).as_ref()).into()
    }
}

coracle_base::opaque_debug!("Secret(..)" for Secret);

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::limits::CREDENTIALS_FILE_BYTES_MAX;

    fn read(bytes: &[u8]) -> Result<Secret, CredentialsError> {
        let file = tempfile::NamedTempFile::new().unwrap();
        std::fs::write(&file, bytes).unwrap();
        Secret::read(file.path())
    }

    #[test]
    fn a_secret_is_read_as_editors_save_it() {
        for saved in
            ["pass wörd", "pass wörd\n", "\u{feff}pass wörd\r\n\r\n", " \npass wörd\r\n\t\r\n "]
        {
            let secret = read(saved.as_bytes()).unwrap();
            assert_eq!((secret.expose(), secret.oddity()), ("pass wörd", None));
        }
        for order in [u16::to_le_bytes, u16::to_be_bytes] {
            let saved = Vec::from_iter("\u{feff}wörd 🔑\r\n".encode_utf16().flat_map(order));
            assert_eq!(read(&saved).unwrap().expose(), "wörd 🔑");
        }
        assert_eq!(format!("{:?}", read(b"hidden").unwrap()), "Secret(..)");
    }

    #[test]
    fn odd_characters_are_kept_and_named() {
        for (line, oddity) in [
            ("word ", "white space"),
            ("\tword", "white space"),
            ("word\u{a0}", "white space"),
            ("  ", "white space"),
            ("\"word\"", "quotes"),
            ("wo\rrd", "invisible"),
            ("word\u{200b}", "invisible"),
        ] {
            let secret = read(format!("{line}\r\n").as_bytes()).unwrap();
            assert_eq!(secret.expose(), line);
            assert!(secret.oddity().unwrap().contains(oddity), "{line:?}");
        }
    }

    #[test]
    fn other_files_are_refused_with_the_cause() {
        let huge = vec![b'x'; CREDENTIALS_FILE_BYTES_MAX as usize + 1];
        for (saved, cause) in [
            (&b"\n"[..], "one line of 1 to 1024 bytes with the secret, but the file is empty"),
            (b"a\nb", "one line of 1 to 1024 bytes with the secret, but the file has 2 lines"),
            (&huge[..1025], "the line has 1025 bytes"),
            (b"a\0b\0", "UTF-16 without a byte-order mark"),
            (b"\xff\xfea\0\n", "not valid UTF-16"),
            (b"\xff\xfe\0\0a\0\0\0", "UTF-8"),
            (b"\nw\xf6rd", "line 2 is not UTF-8"),
            (&huge, "larger"),
        ] {
            assert!(read(saved).unwrap_err().reason.contains(cause), "{cause}");
        }
    }
}
