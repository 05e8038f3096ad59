//! Reads the fields of a certificate that rustls does not expose. See RFC 5280, section 4.1, for the
//! structure.

use der::asn1::AnyRef;
use der::{Decode as _, Reader as _, SliceReader, Tag, TagNumber, Tagged as _};

/// The encoded object identifiers 2.5.4.3 and 2.5.29.17.
const COMMON_NAME: &[u8] = &[0x55, 4, 3];
const ALTERNATIVE_NAMES: &[u8] = &[0x55, 29, 17];

const EXTENSIONS: Tag = Tag::ContextSpecific { constructed: true, number: TagNumber(3) };
const URI: Tag = Tag::ContextSpecific { constructed: false, number: TagNumber(6) };

/// Returns the first and the last time at which a certificate is valid.
pub(super) fn dates(certificate: &[u8]) -> Option<[AnyRef<'_>; 2]> {
    // The validity follows the signature algorithm and the issuer.
    children(signed_sequence(certificate, 2)?)?.try_into().ok()
}

/// Returns the common name of the subject, if it has one.
pub(super) fn common_name(certificate: &[u8]) -> Option<&[u8]> {
    // The subject follows the validity.
    for set in children(signed_sequence(certificate, 3)?)? {
        for attribute in children(set)? {
            if let [id, value] = children(attribute)?[..]
                && id.value() == COMMON_NAME
            {
                return Some(value.value());
            }
        }
    }
    None
}

/// Returns all URIs among the alternative names, or `None` if any name is malformed. webpki would
/// skip those that it cannot read.
pub(super) fn uris(certificate: &[u8]) -> Option<Vec<&[u8]>> {
    let mut uris = Vec::new();
    let Some(wrapper) = signed(certificate)?.into_iter().find(|field| field.tag() == EXTENSIONS)
    else {
        return Some(uris);
    };
    for extension in children(AnyRef::from_der(wrapper.value()).ok()?)? {
        let [id, .., value] = children(extension)?[..] else { return None };
        if id.value() == ALTERNATIVE_NAMES {
            let names = children(AnyRef::from_der(value.value()).ok()?)?;
            uris.extend(names.into_iter().filter(|name| name.tag() == URI).map(AnyRef::value));
        }
    }
    Some(uris)
}

/// Returns the fields that the signature covers.
fn signed(certificate: &[u8]) -> Option<Vec<AnyRef<'_>>> {
    children(*children(AnyRef::from_der(certificate).ok()?)?.first()?)
}

/// Returns the signed field that is the `nth` sequence, counted from 0.
fn signed_sequence(certificate: &[u8], nth: usize) -> Option<AnyRef<'_>> {
    signed(certificate)?.into_iter().filter(|field| field.tag() == Tag::Sequence).nth(nth)
}

fn children(parent: AnyRef<'_>) -> Option<Vec<AnyRef<'_>>> {
    let mut reader = SliceReader::new(parent.value()).ok()?;
    let mut children = Vec::new();
    while !reader.is_finished() {
        children.push(AnyRef::decode(&mut reader).ok()?);
    }
    Some(children)
}
