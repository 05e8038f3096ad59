//! The period in which a certificate is valid. rustls checks it, but does not expose it.

use std::time::Duration;

use der::DateTime;
use der::asn1::{AnyRef, GeneralizedTime, UtcTime};
use rustls::pki_types::CertificateDer;

use super::fields;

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

    fn read(certificate: &[u8]) -> Option<Self> {
        let [from, until] = fields::dates(certificate)?;
        // The decoder rejects dates before 1970.
        Some(Self { from: seconds(from).unwrap_or(0), until: seconds(until)? })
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

fn seconds(time: AnyRef<'_>) -> Option<u64> {
    let short = time.decode_as().map(|time: UtcTime| time.to_unix_duration());
    let any =
        short.or_else(|_| time.decode_as().map(|time: GeneralizedTime| time.to_unix_duration()));
    any.ok().map(|time| time.as_secs())
}
