//! [`Rights`]: what an application's certificate permits.
//!
//! The certificate states them as URIs among its subject alternative names. They pass through the
//! engine as a byte of flags, followed by each prefix and a zero byte.

use bytes::Bytes;
use rustls::pki_types::CertificateDer;
use webpki::EndEntityCert;

const SCHEME: &str = "coracle:";

const READS_ONLY: u8 = 1;
const MANAGES_SHARDS: u8 = 2;
/// The certificate permits nothing. The flags are followed by the reason.
const INVALID: u8 = 4;

/// The encoded rights of a connection.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Rights<'a>(pub(crate) &'a [u8]);

impl<'a> Rights<'a> {
    /// Encodes the rights of a certificate.
    pub(super) fn of(certificate: &CertificateDer<'_>) -> Bytes {
        match EndEntityCert::try_from(certificate) {
            Ok(parsed) => Self::from_uris(parsed.valid_uri_names()),
            Err(_) => invalid("cannot be read"),
        }
    }

    /// Encodes the rights that `uris` state. A misspelt one must not leave more than was meant.
    pub(crate) fn from_uris<'b>(uris: impl Iterator<Item = &'b str>) -> Bytes {
        let mut rights = vec![0];
        for uri in uris {
            let Some((_, right)) =
                uri.split_at_checked(SCHEME.len()).filter(|it| it.0.eq_ignore_ascii_case(SCHEME))
            else {
                continue;
            };
            match (right, right.strip_prefix("prefix:").and_then(percent_decode)) {
                ("read-only", _) => rights[0] |= READS_ONLY,
                ("manage-shards", _) => rights[0] |= MANAGES_SHARDS,
                (_, Some(prefix)) => rights.extend(prefix.bytes().chain([0])),
                _ => return invalid(&format!("has the unknown right {uri:?}")),
            }
        }
        match rights[0] == READS_ONLY | MANAGES_SHARDS {
            true => invalid("has both coracle:read-only and coracle:manage-shards"),
            false => rights.into(),
        }
    }

    fn has(self, flag: u8) -> bool {
        self.0.first().is_some_and(|flags| flags & flag != 0)
    }

    fn text(self) -> &'a str {
        str::from_utf8(self.0.get(1..).unwrap_or_default()).unwrap_or("\u{1}")
    }

    /// Returns why the certificate permits nothing, as the predicate of a sentence about it.
    pub(crate) fn flaw(self) -> Option<&'a str> {
        self.has(INVALID).then(|| self.text())
    }

    pub(crate) fn may_write(self) -> bool {
        !self.has(READS_ONLY)
    }

    pub(crate) fn may_manage_shards(self) -> bool {
        self.has(MANAGES_SHARDS)
    }

    pub(crate) fn has_prefixes(self) -> bool {
        self.0.len() > 1
    }

    pub(crate) fn prefixes(self) -> impl Iterator<Item = &'a str> {
        self.text().split_terminator('\0')
    }

    pub(crate) fn covers(self, name: &str) -> bool {
        !self.has_prefixes() || self.prefixes().any(|prefix| name.starts_with(prefix))
    }
}

fn invalid(flaw: &str) -> Bytes {
    [&[INVALID], flaw.as_bytes()].concat().into()
}

/// Decodes the `%XX` sequences of a prefix. Returns `None` unless a name can start with the result.
fn percent_decode(text: &str) -> Option<String> {
    let mut parts = text.split('%');
    let mut bytes = Vec::from(parts.next()?);
    for part in parts {
        let (code, rest) = part.split_at_checked(2)?;
        bytes.push(u8::from_str_radix(code, 16).ok()?);
        bytes.extend(rest.bytes());
    }
    String::from_utf8(bytes).ok().filter(|it| !it.is_empty() && !it.contains(char::is_control))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_well_formed_rights_count() {
        let of = |uris: &[&str]| Rights::from_uris(uris.iter().copied());
        let two = of(&["spiffe://shop", "coracle:prefix:caf%C3%A9/", "CORACLE:prefix:b"]);
        let covered = ["café/1", "b", "café", "ab"].map(|name| Rights(&two).covers(name));
        assert_eq!(covered, [true, true, false, false]);
        for uris in [
            &["coracle:readonly"][..],
            &["coracle:prefix:"],
            &["coracle:prefix:100%"],
            &["coracle:prefix:a%00b"],
            &["coracle:read-only", "coracle:manage-shards"],
        ] {
            assert!(Rights(&of(uris)).flaw().is_some(), "{uris:?}");
        }
    }
}
