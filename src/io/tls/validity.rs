//! The period in which a certificate is valid. rustls checks it, but does not expose it.

use std::time::Duration;

use der::asn1::{AnyRef, GeneralizedTime, UtcTime};
use der::{DateTime, Decode as _, SliceReader, Tag, Tagged as _};
use rustls::pki_types::CertificateDer;

/// The first and last second of validity, in Unix time.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Validity {
    pub(super) from: u64,
    pub(super) until: u64,
}

impl Validity {
    /// Returns the period in which all of `chain` is valid. Unreadable dates do not restrict it.
    pub(super) fn of(chain: &[CertificateDer<'_>]) -> Self {
        let always = Self { from: 0, until: DateTime::INFINITY.unix_duration().as_secs() };
        chain.iter().filter_map(|certificate| Self::read(certificate)).fold(always, |all, one| {
            Self { from: all.from.max(one.from), until: all.until.min(one.until) }
        })
    }

    /// Reads the dates of a certificate. See RFC 5280, section 4.1, for the structure.
    fn read(certificate: &[u8]) -> Option<Self> {
        let signed = fields(AnyRef::from_der(certificate).ok()?).next()?;
        // The validity is the third sequence, after the signature algorithm and the issuer.
        let mut dates = fields(fields(signed).filter(|field| field.tag() == Tag::Sequence).nth(2)?);
        // The decoder rejects dates before 1970.
        Some(Self { from: seconds(dates.next()?).unwrap_or(0), until: seconds(dates.next()?)? })
    }

    pub(super) fn contains(self, now: u64) -> bool {
        (self.from..=self.until).contains(&now)
    }

    /// Says why a certificate is not valid at `now`, as the predicate of a sentence about it.
    pub(super) fn flaw(self, now: u64) -> Option<String> {
        if now > self.until {
            Some(format!("has expired (at {})", date(self.until)))
        } else {
            (now < self.from).then(|| format!("is not valid before {}", date(self.from)))
        }
    }
}

/// Formats a Unix time as in RFC 3339.
pub(super) fn date(unix_s: u64) -> DateTime {
    DateTime::from_unix_duration(Duration::from_secs(unix_s)).unwrap_or(DateTime::INFINITY)
}

fn fields(sequence: AnyRef<'_>) -> impl Iterator<Item = AnyRef<'_>> {
    let mut reader = SliceReader::new(sequence.value()).ok();
    std::iter::from_fn(move || AnyRef::decode(reader.as_mut()?).ok())
}

fn seconds(time: AnyRef<'_>) -> Option<u64> {
    let short = time.decode_as().map(|time: UtcTime| time.to_unix_duration());
    let any =
        short.or_else(|_| time.decode_as().map(|time: GeneralizedTime| time.to_unix_duration()));
    any.ok().map(|time| time.as_secs())
}
