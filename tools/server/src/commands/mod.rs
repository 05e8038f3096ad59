//! The command table, and the parsers that turn a command's arguments into a query or a proposal.
//!
//! All checks that depend only on the arguments (arity, options, numbers, slots) happen here,
//! before anything enters a log. The state machine only receives well-formed commands.

mod acl_error;
mod error;
mod keys;
mod spec;
mod strings;
mod table;
mod tips;

pub(super) mod config;
pub mod info;
pub mod introspect;

#[cfg(test)]
mod tests;

pub(super) use acl_error::AclError;
pub use error::CommandError;
pub use keys::{ScanRequest, scan};
pub use spec::{Fan, Handler, Local, ParseFn, Spec, Sub, Subcommand};
pub use table::{all, find, place_of};

use super::kv::longest_value;
use super::kv::op::{Encoder, Expiry};
use super::limits::{BULK_BYTES_MAX, REPLY_BYTES_MAX, REPLY_SHORT_BYTES_MAX};
use super::resp::{Args, parse_i64};

/// Context for parsing a command.
#[derive(Debug)]
pub struct Parse<'a> {
    /// Encoder for the payload.
    pub encoder: &'a mut Encoder,
    /// Current time in milliseconds since 1970. Only used to check that deadlines are
    /// representable.
    pub now_ms: u64,
    /// Set when the payload may give a key a new deadline.
    pub sets_expiry: bool,
    /// Maximum number of values in the reply.
    pub values: usize,
    /// This node's wall clock. `now_ms` is later if the timestamps in the shard's log are ahead of
    /// this clock.
    pub unix_ms: u64,
    /// Set when a write cannot change anything: it fails with this error if its key exists, and
    /// does nothing otherwise. The payload is then a query and must not be appended to a log.
    pub refusal: Option<CommandError>,
    /// Maximum size in bytes to which a value may grow.
    pub value_bytes_max: usize,
}

impl<'a> Parse<'a> {
    /// Creates a context from an encoder whose header is set and the time in milliseconds
    /// since 1970.
    #[must_use]
    pub fn new(encoder: &'a mut Encoder, now_ms: u64) -> Self {
        Self {
            encoder,
            now_ms,
            sets_expiry: false,
            values: 0,
            unix_ms: now_ms,
            refusal: None,
            value_bytes_max: BULK_BYTES_MAX,
        }
    }

    /// Converts an absolute wall-clock time to an expiry in log time.
    pub(super) fn expiry_at(&self, ms: i64) -> Expiry {
        match self.now_ms == self.unix_ms {
            true => Expiry::At(ms),
            // Log time is ahead of the wall clock, so use a relative expiry.
            false => Expiry::After(ms.saturating_sub_unsigned(self.unix_ms)),
        }
    }

    /// Returns an upper bound on the reply size, assuming that each value is as long as the longest
    /// on this core.
    #[must_use]
    pub fn reply_bytes_max(&self) -> usize {
        let values = self.values.saturating_mul(longest_value());
        values.saturating_add(REPLY_SHORT_BYTES_MAX).min(REPLY_BYTES_MAX)
    }
}

/// Maximum number of bytes of a name or argument that are quoted in an error.
const QUOTED_BYTES_MAX: usize = 128;

/// Converts bytes to printable text of limited length for an error reply.
#[must_use]
pub fn quoted(bytes: &[u8]) -> String {
    String::from_utf8_lossy(&bytes[..bytes.len().min(QUOTED_BYTES_MAX)])
        .replace(|c: char| c.is_control(), " ")
}

/// Returns the error for an unknown command.
#[must_use]
pub fn unknown(args: Args<'_>) -> CommandError {
    let mut beginning = String::new();
    for arg in args.from(1).iter() {
        if beginning.len() >= QUOTED_BYTES_MAX {
            break;
        }
        beginning.push_str(&format!("'{}' ", quoted(arg)));
    }
    CommandError::Unknown { name: quoted(&args[0]), args: beginning }
}

/// Returns the subcommand named in `args`.
///
/// # Errors
/// Returns an error if the subcommand is unknown or has the wrong number of arguments.
pub fn find_sub(
    spec: &Spec,
    subcommands: &[Subcommand],
    args: Args<'_>,
) -> Result<Sub, CommandError> {
    let Some(name) = args.get(1) else {
        // `COMMAND` is the only command whose subcommand is optional.
        return Ok(Sub::CommandInfo);
    };
    let found = subcommands
        .iter()
        .find(|subcommand| subcommand.name.as_bytes().eq_ignore_ascii_case(name))
        .ok_or_else(|| CommandError::UnknownSubcommand {
            name: quoted(name),
            container: spec.name.to_ascii_uppercase(),
        })?;
    if !found.takes(args.len()) {
        return Err(CommandError::WrongArity(format!("{}|{}", spec.name, found.name)));
    }
    Ok(found.sub)
}

/// Parses an integer argument.
pub(super) fn integer(text: &[u8]) -> Result<i64, CommandError> {
    parse_i64(text).ok_or(CommandError::NotAnInteger)
}

/// Returns whether `option` equals `name`, ignoring case.
pub(super) fn is(option: &[u8], name: &str) -> bool {
    option.eq_ignore_ascii_case(name.as_bytes())
}
