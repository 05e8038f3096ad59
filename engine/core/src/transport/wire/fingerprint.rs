//! [`Fingerprint`]: the part of a greeting with which two nodes compare their kinds of shards.

use bytes::{BufMut, Bytes, BytesMut};

use crate::limits::FINGERPRINT_PROPERTIES_MAX;
use crate::transport::wire::body::{Problem, get_u32};

/// The name of the property that lists the fixed shards whose clients could set timers.
pub(crate) const CLIENT_TIMERS_PROPERTY: &str = "the timers of clients in";

/// The first protocol version whose greetings have [`CLIENT_TIMERS_PROPERTY`].
pub(crate) const CLIENT_TIMERS_SINCE: u8 = 10;

/// Maximum size of an encoded fingerprint.
pub(super) const FINGERPRINT_BYTES_MAX: usize = 8 * FINGERPRINT_PROPERTIES_MAX;

/// Checksums of the names and values of the properties that all programs of a cluster must agree on.
/// A property that only one of two programs has is no conflict, so a release can add some.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Fingerprint(Vec<(u32, u32)>);

/// A name and a value, as they appear in messages.
pub(crate) type Property = (String, String);

impl Fingerprint {
    /// Returns the fingerprint of as many of the first `properties` as fit.
    pub(crate) fn of(properties: &[Property]) -> Self {
        Self(properties.iter().take(FINGERPRINT_PROPERTIES_MAX).map(checksums).collect())
    }

    /// Like [`Self::of`], with only the properties that a greeting of this protocol `version` has.
    pub(crate) fn in_version(properties: &[Property], version: u8) -> Self {
        let mut properties = properties.to_vec();
        if version < CLIENT_TIMERS_SINCE {
            properties.retain(|(name, _)| name != CLIENT_TIMERS_PROPERTY);
        }
        Self::of(&properties)
    }

    /// Returns the first of the `own` properties that has another value in this fingerprint.
    pub(crate) fn conflict<'a>(&self, own: &'a [Property]) -> Option<&'a Property> {
        own.iter().take(FINGERPRINT_PROPERTIES_MAX).find(|property| {
            let own = checksums(property);
            self.0.iter().any(|theirs| theirs.0 == own.0) && !self.0.contains(&own)
        })
    }

    pub(super) fn encode(&self, out: &mut BytesMut) {
        for (name, value) in &self.0 {
            out.put_u32_le(*name);
            out.put_u32_le(*value);
        }
    }

    /// Consumes the fingerprint at the end of a greeting.
    pub(super) fn decode(rest: &mut Bytes) -> Result<Self, Problem> {
        let mut all = Vec::new();
        while !rest.is_empty() {
            all.push((get_u32(rest)?, get_u32(rest)?));
        }
        Ok(Self(all))
    }
}

fn checksums((name, value): &Property) -> (u32, u32) {
    (crc32fast::hash(name.as_bytes()), crc32fast::hash(value.as_bytes()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn protocol_9_has_no_property_for_timers() {
        let all = [property(CLIENT_TIMERS_PROPERTY, "no shard"), property("a", "1")];
        assert_eq!(Fingerprint::in_version(&all, 9), Fingerprint::of(&all[1..]));
        assert_eq!(Fingerprint::in_version(&all, 10), Fingerprint::of(&all));
    }

    fn property(name: &str, value: &str) -> Property {
        (name.to_owned(), value.to_owned())
    }

    #[test]
    fn only_another_value_is_a_conflict() {
        let theirs = Fingerprint::of(&[property("a", "1"), property("b", "2")]);
        let own = [property("a", "1"), property("c", "3"), property("b", "1")];
        assert_eq!(theirs.conflict(&own[..2]), None);
        assert_eq!(theirs.conflict(&own), Some(&own[2]));
    }

    #[test]
    fn the_format_is_stable() {
        let (fingerprint, mut out) = (Fingerprint::of(&[property("a", "b")]), BytesMut::new());
        fingerprint.encode(&mut out);
        assert_eq!(format!("{out:x}"), "43beb7e8f9efbe71");
        assert_eq!(Fingerprint::decode(&mut out.freeze()).ok(), Some(fingerprint));
    }
}
