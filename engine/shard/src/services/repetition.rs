//! Decides whether a command repeats the one that has used its request id.
//!
//! A caller sends a fingerprint of its command, which covers the names and defaults of its own types. Another
//! release may therefore send another one for the same command. So a typed machine keeps the first command
//! with the id, and compares both as its own types read them.
//!
//! The verdict changes only the reply, so replicas with different programs need not agree on it.

use crate::limits::ID_COMMAND_BYTES_MAX;
use crate::machine::identified::Identified;
use crate::machine::versions::{Rules, Schema, schema, scope};
use crate::machine::wire::{Wire, put_slice, take_slice};

/// The first bytes of the two forms of an [`Original`]. No kept reply starts with them.
const COMMAND: u8 = 5;
const FINGERPRINT: u8 = 6;

/// The first command with an id.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Original<'a> {
    Command(&'a [u8]),
    /// The command was too long to keep. The program with this machine `version` has hashed it.
    Fingerprint {
        version: u64,
        hash: u64,
    },
}

impl<'a> Original<'a> {
    /// Leaves `row` unchanged unless it starts with an original.
    fn take(row: &mut &'a [u8]) -> Option<Self> {
        let whole: &'a [u8] = row;
        let (&tag, mut rest) = whole.split_first()?;
        let original = match tag {
            COMMAND => Self::Command(take_slice(&mut rest)?),
            FINGERPRINT => {
                let (version, hash) = (u64::take(&mut rest)?, u64::take(&mut rest)?);
                Self::Fingerprint { version, hash }
            }
            _ => return None,
        };
        *row = rest;
        Some(original)
    }
}

/// Appends the part of an id's row that [`is_repetition`] needs in addition to the caller's fingerprint.
pub(crate) fn put_original(schema: &Schema, command: &[u8], row: &mut Vec<u8>) {
    if !schema::is_typed(schema) || scope::rules() < Rules::V05 {
        return;
    }
    if command.len() <= ID_COMMAND_BYTES_MAX {
        row.push(COMMAND);
        put_slice(command, row);
    } else if let Some(hash) = schema.fingerprint_of(command) {
        row.push(FINGERPRINT);
        u64::from(schema.version()).put(row);
        hash.put(row);
    }
}

/// Returns true unless `request` is known to differ from the command whose caller has sent `fingerprint`.
/// Takes the part of `row` that [`put_original`] has written.
pub(crate) fn is_repetition(
    schema: &Schema,
    request: Identified<'_>,
    fingerprint: u64,
    row: &mut &[u8],
) -> bool {
    let original = Original::take(row);
    if request.fingerprint == fingerprint {
        return true;
    }
    if scope::rules() < Rules::V05 {
        return false;
    }
    let Some(own) = schema.fingerprint_of(request.command) else { return false };
    // Coracle 0.4 has kept only the caller's fingerprint, and refused any other command.
    let Some(original) = original else { return own == fingerprint };
    match original {
        Original::Command(first) => schema.fingerprint_of(first) == Some(own),
        Original::Fingerprint { version, hash } if version == u64::from(schema.version()) => {
            hash == own
        }
        // The hashes of two versions cannot be compared, so the id alone decides.
        Original::Fingerprint { .. } => true,
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::machine::digests::Digest;
    use crate::machine::versions::TypedSchema;
    use crate::machine::versions::schema::typed;

    /// A program that ignores the case of a command, and whose hashes depend on its version.
    struct Program(u32);

    impl TypedSchema for Program {
        fn digest(&self, command: &[u8]) -> Digest {
            Digest::from(u64::from(self.0)).and(command.to_ascii_lowercase())
        }

        fn fingerprint_of(&self, command: &[u8]) -> Option<u64> {
            Some(self.digest(command).0)
        }
    }

    /// Stores `first` with the first version under `rules`, and sends `second` with `version`.
    fn repeats(rules: Rules, first: &str, version: u32, second: &str) -> bool {
        let schema = |version| typed(Schema::new(version), Arc::new(Program(version)));
        let mut row = Vec::new();
        scope::with_rules(rules, || put_original(&schema(1), first.as_bytes(), &mut row));
        row.extend_from_slice(b"\0reply");
        let (kept, mut rest) = (Program(1).digest(first.as_bytes()).0, &row[..]);
        let request = Identified::new(b"id", 0, 1, second.as_bytes());
        let decide = || is_repetition(&schema(version), request, kept, &mut rest);
        let verdict = scope::with_rules(Rules::V05, decide);
        assert_eq!(rest, b"\0reply");
        verdict
    }

    #[test]
    fn a_kept_command_is_compared_in_every_release() {
        for version in [1, 2] {
            assert!(repeats(Rules::V05, "pay 5", version, "PAY 5"));
            assert!(!repeats(Rules::V05, "pay 5", version, "pay 6"));
        }
    }

    #[test]
    fn a_fingerprint_is_compared_only_within_its_release() {
        let long = "x".repeat(ID_COMMAND_BYTES_MAX + 1);
        for (rules, first) in [(Rules::V04, "pay 5"), (Rules::V05, &long[..])] {
            assert!(repeats(rules, first, 1, &first.to_uppercase()));
            assert!(!repeats(rules, first, 1, "pay 6"));
        }
        assert!(repeats(Rules::V05, &long, 2, &long));
        assert!(!repeats(Rules::V04, "pay 5", 2, "pay 6"));
    }

    #[test]
    fn the_format_is_stable() {
        assert_eq!(Original::take(&mut &b"\x05\x02ab"[..]), Some(Original::Command(b"ab")));
        let hashed = Original::Fingerprint { version: 2, hash: 7 };
        assert_eq!(Original::take(&mut &b"\x06\x02\x07"[..]), Some(hashed));
    }
}
