//! [`Rights`]: what an application's certificate permits.
//!
//! The certificate states them as URIs among its subject alternative names. They pass through the
//! engine as a byte of flags, the length and the text of the certificate's name, and then each prefix
//! with a zero byte. They never leave the node.

use bytes::Bytes;
use rustls::pki_types::CertificateDer;

use super::fields;

const SCHEME: &str = "coracle:";
/// This right is outside the scheme, so that one certificate serves throughout an upgrade: release 0.4
/// refuses unknown rights within the scheme. If it is misspelt, the certificate only permits less.
const SEND_ANYWHERE: &str = "urn:coracle:send-anywhere";

const READS_ONLY: u8 = 1;
const MANAGES_SHARDS: u8 = 2;
/// The certificate permits nothing. The reason takes the place of the prefixes.
const INVALID: u8 = 4;
const SENDS_ANYWHERE: u8 = 8;

/// The encoded rights of a connection.
#[derive(Clone, Copy, Debug)]
pub struct Rights<'a>(pub &'a [u8]);

impl<'a> Rights<'a> {
    /// Encodes the rights of a certificate.
    pub(super) fn of(certificate: &CertificateDer<'_>) -> Bytes {
        let name = String::from_utf8_lossy(fields::common_name(certificate).unwrap_or_default());
        let name = &name[..name.floor_char_boundary(u8::MAX.into())];
        let uris = fields::uris(certificate).ok_or_else(|| "cannot be read".to_owned());
        let (flags, text) =
            uris.and_then(|uris| parse(&uris)).unwrap_or_else(|flaw| (INVALID, flaw));
        [&[flags, name.len() as u8], name.as_bytes(), text.as_bytes()].concat().into()
    }

    fn has(self, flag: u8) -> bool {
        self.0.first().is_some_and(|flags| flags & flag != 0)
    }

    /// Returns the name, and the prefixes or the flaw.
    fn parts(self) -> (&'a [u8], &'a [u8]) {
        let [_, length, rest @ ..] = self.0 else { return (&[], &[]) };
        rest.split_at_checked((*length).into()).unwrap_or((&[], rest))
    }

    fn text(self) -> &'a str {
        str::from_utf8(self.parts().1).unwrap_or("\u{1}")
    }

    /// Returns the common name of the certificate, for the log.
    pub fn name(self) -> &'a str {
        str::from_utf8(self.parts().0).unwrap_or_default()
    }

    /// Returns why the certificate permits nothing, as the predicate of a sentence about it.
    pub fn flaw(self) -> Option<&'a str> {
        self.has(INVALID).then(|| self.text())
    }

    /// Returns true unless the holder may only read.
    pub fn may_write(self) -> bool {
        !self.has(READS_ONLY)
    }

    /// Returns true if the holder may create and delete shards.
    pub fn may_manage_shards(self) -> bool {
        self.has(MANAGES_SHARDS)
    }

    /// Returns true if the certificate may make a shard send messages, whatever their targets.
    pub fn may_send_anywhere(self) -> bool {
        self.has(SENDS_ANYWHERE) || !self.has_prefixes()
    }

    /// Returns true if the rights are limited to shards whose names have certain prefixes.
    pub fn has_prefixes(self) -> bool {
        !self.parts().1.is_empty()
    }

    /// Iterates over the prefixes to which the rights are limited.
    pub fn prefixes(self) -> impl Iterator<Item = &'a str> {
        self.text().split_terminator('\0')
    }

    /// Returns true if the rights apply to the shard called `name`.
    pub fn covers(self, name: &str) -> bool {
        !self.has_prefixes() || self.prefixes().any(|prefix| name.starts_with(prefix))
    }
}

/// Returns the flags and the prefixes that `uris` state, or else the flaw. A misspelt URI must not
/// leave more rights than were meant.
fn parse(uris: &[&[u8]]) -> Result<(u8, String), String> {
    let (mut flags, mut prefixes) = (0, String::new());
    for uri in uris {
        // In another encoding, not even the scheme is certain.
        let Ok(uri) = str::from_utf8(uri) else {
            return Err(format!("has the URI \"{}\", which is not UTF-8", uri.escape_ascii()));
        };
        if uri == SEND_ANYWHERE {
            flags |= SENDS_ANYWHERE;
        }
        let Some((scheme, right)) = uri.split_at_checked(SCHEME.len()) else { continue };
        if !scheme.eq_ignore_ascii_case(SCHEME) {
            continue;
        }
        match (right, right.strip_prefix("prefix:").and_then(percent_decode)) {
            ("read-only", _) => flags |= READS_ONLY,
            ("manage-shards", _) => flags |= MANAGES_SHARDS,
            (_, Some(prefix)) => prefixes.extend([&prefix, "\0"]),
            _ => return Err(format!("has the unknown right {uri:?}")),
        }
    }
    if flags & READS_ONLY != 0 && flags & MANAGES_SHARDS != 0 {
        return Err("has both coracle:read-only and coracle:manage-shards".to_owned());
    }
    Ok((flags, prefixes))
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
    #![allow(clippy::unwrap_used)]

    use rcgen::{CertificateParams, CustomExtension, DnType, KeyPair};

    use super::*;

    /// Returns the rights of a certificate with these encoded alternative names.
    fn of_names(names: &[u8]) -> Bytes {
        let mut params = CertificateParams::default();
        params.distinguished_name.push(DnType::CommonName, "web");
        let sequence = [&[0x30, names.len() as u8], names].concat();
        params.custom_extensions.push(CustomExtension::from_oid_content(&[2, 5, 29, 17], sequence));
        Rights::of(params.self_signed(&KeyPair::generate().unwrap()).unwrap().der())
    }

    fn of(uris: &[&[u8]]) -> Bytes {
        let encode = |uri: &&[u8]| [&[0x86, uri.len() as u8], *uri].concat();
        of_names(&Vec::from_iter(uris.iter().flat_map(encode)))
    }

    #[test]
    fn only_well_formed_rights_count() {
        let two = of(&[b"spiffe://shop", b"coracle:prefix:caf%C3%A9/", b"CORACLE:prefix:b"]);
        let covered = ["café/1", "b", "café", "ab"].map(|name| Rights(&two).covers(name));
        assert_eq!(covered, [true, true, false, false]);
        assert_eq!(Rights(&two).name(), "web");
        for uris in [
            &[&b"coracle:readonly"[..]][..],
            &[b"coracle:prefix:"],
            &[b"coracle:prefix:100%"],
            &[b"coracle:prefix:a%00b"],
            &[b"coracle:prefix:caf\xe9/"],
            &[b"\xa0coracle:read-only"],
            &[b"coracle:read-only", b"coracle:manage-shards"],
        ] {
            assert!(Rights(&of(uris)).flaw().is_some(), "{uris:?}");
        }
    }

    #[test]
    fn a_malformed_name_does_not_hide_the_rights_after_it() {
        let rights = of_names(b"\x82\x7fa\x86\x11coracle:read-only");
        assert_eq!(Rights(&rights).flaw(), Some("cannot be read"));
    }
}
