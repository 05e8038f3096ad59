//! The prefix of the proposals and queries that are for the engine, and not for a shard's machine.

pub(crate) const PREFIX: &[u8] = b"\xffCLG1\x9d\x3e\x71\xc4\x08\xb2\x5a";

/// Returns the prefix, followed by `kind`.
pub(crate) const fn reserved(kind: u8) -> [u8; 13] {
    let mut bytes = [kind; 13];
    bytes.split_at_mut(PREFIX.len()).0.copy_from_slice(PREFIX);
    bytes
}

/// Returns true if a proposal or a query has the prefix.
#[inline]
pub fn is_reserved(payload: &[u8]) -> bool {
    payload.starts_with(PREFIX)
}
