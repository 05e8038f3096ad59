//! Commands on values.

use bytes::Bytes;

use super::{CommandError, Parse, integer, is};
use crate::kv::op::{Expiry, Read, SetIf, SetReply, Write};
use crate::kv::{Summand, note_growth, note_value};
use crate::limits::BULK_BYTES_MAX;
use crate::resp::Args;

type Parsed = Result<Bytes, CommandError>;

/// Unit of a time argument: its length in milliseconds, and whether the time is absolute or
/// relative.
#[derive(Clone, Copy)]
struct TimeUnit {
    ms: i64,
    absolute: bool,
}

fn time_unit(option: &[u8]) -> Option<TimeUnit> {
    let (ms, absolute) = match option {
        o if is(o, "ex") => (1000, false),
        o if is(o, "px") => (1, false),
        o if is(o, "exat") => (1000, true),
        o if is(o, "pxat") => (1, true),
        _ => return None,
    };
    Some(TimeUnit { ms, absolute })
}

/// Parses an expiry that must be positive and fit in 63 bits.
fn positive_expiry(
    text: &[u8],
    unit: TimeUnit,
    command: &'static str,
    parse: &mut Parse<'_>,
) -> Result<Expiry, CommandError> {
    parse.sets_expiry = true;
    let number = integer(text)?;
    let invalid = CommandError::InvalidExpire(command);
    let ms = number.checked_mul(unit.ms).filter(|ms| *ms > 0).ok_or(invalid.clone())?;
    if unit.absolute {
        return Ok(parse.expiry_at(ms));
    }
    match ms.checked_add_unsigned(parse.now_ms) {
        Some(_) => Ok(Expiry::After(ms)),
        None => Err(invalid),
    }
}

pub(super) fn get(args: Args<'_>, parse: &mut Parse<'_>) -> Parsed {
    parse.values = 1;
    Ok(parse.encoder.read(&Read::Get { key: &args[1] }))
}

pub(super) fn mget(args: Args<'_>, parse: &mut Parse<'_>) -> Parsed {
    parse.values = args.len() - 1;
    Ok(parse.encoder.mget(args.from(1).iter()))
}

pub(super) fn strlen(args: Args<'_>, parse: &mut Parse<'_>) -> Parsed {
    Ok(parse.encoder.read(&Read::StrLen { key: &args[1] }))
}

pub(super) fn getrange(args: Args<'_>, parse: &mut Parse<'_>) -> Parsed {
    let (start, end) = (integer(&args[2])?, integer(&args[3])?);
    parse.values = 1;
    Ok(parse.encoder.read(&Read::GetRange { key: &args[1], start, end }))
}

pub(super) fn substr(args: Args<'_>, parse: &mut Parse<'_>) -> Parsed {
    getrange(args, parse)
}

pub(super) fn set(args: Args<'_>, parse: &mut Parse<'_>) -> Parsed {
    let (mut when, mut reply, mut expiry) = (SetIf::Always, SetReply::Status, Expiry::Never);
    let mut pending = None;
    let mut options = args.from(3).iter();
    while let Some(option) = options.next() {
        let fresh_expiry = expiry == Expiry::Never && pending.is_none();
        match option {
            o if is(o, "nx") && when != SetIf::Present => when = SetIf::Absent,
            o if is(o, "xx") && when != SetIf::Absent => when = SetIf::Present,
            o if is(o, "get") => reply = SetReply::Old,
            o if is(o, "keepttl") && pending.is_none() => expiry = Expiry::Keep,
            o => {
                let unit = time_unit(o).filter(|_| fresh_expiry).ok_or(CommandError::Syntax)?;
                pending = Some((unit, options.next().ok_or(CommandError::Syntax)?));
            }
        }
    }
    // Like Redis, parse the number only after all options have been validated.
    if let Some((unit, text)) = pending {
        expiry = positive_expiry(text, unit, "set", parse)?;
    }
    parse.values = usize::from(reply == SetReply::Old);
    Ok(parse.encoder.write(&Write::Set { key: &args[1], value: &args[2], expiry, when, reply }))
}

fn plain_set(
    key: &[u8],
    value: &[u8],
    (when, reply, expiry): (SetIf, SetReply, Expiry),
    parse: &mut Parse<'_>,
) -> Parsed {
    Ok(parse.encoder.write(&Write::Set { key, value, expiry, when, reply }))
}

pub(super) fn setnx(args: Args<'_>, parse: &mut Parse<'_>) -> Parsed {
    plain_set(&args[1], &args[2], (SetIf::Absent, SetReply::Flag, Expiry::Never), parse)
}

pub(super) fn getset(args: Args<'_>, parse: &mut Parse<'_>) -> Parsed {
    parse.values = 1;
    plain_set(&args[1], &args[2], (SetIf::Always, SetReply::Old, Expiry::Never), parse)
}

pub(super) fn setex(args: Args<'_>, parse: &mut Parse<'_>) -> Parsed {
    let unit = TimeUnit { ms: 1000, absolute: false };
    let expiry = positive_expiry(&args[2], unit, "setex", parse)?;
    plain_set(&args[1], &args[3], (SetIf::Always, SetReply::Status, expiry), parse)
}

pub(super) fn psetex(args: Args<'_>, parse: &mut Parse<'_>) -> Parsed {
    let unit = TimeUnit { ms: 1, absolute: false };
    let expiry = positive_expiry(&args[2], unit, "psetex", parse)?;
    plain_set(&args[1], &args[3], (SetIf::Always, SetReply::Status, expiry), parse)
}

pub(super) fn getdel(args: Args<'_>, parse: &mut Parse<'_>) -> Parsed {
    parse.values = 1;
    Ok(parse.encoder.write(&Write::GetDel { key: &args[1] }))
}

pub(super) fn getex(args: Args<'_>, parse: &mut Parse<'_>) -> Parsed {
    let key = &args[1];
    let expiry = match args.len() {
        2 => Expiry::Keep,
        3 if is(&args[2], "persist") => Expiry::Never,
        4 => {
            let unit = time_unit(&args[2]).ok_or(CommandError::Syntax)?;
            match positive_expiry(&args[3], unit, "getex", parse) {
                Ok(expiry) => expiry,
                // As in Redis, a missing key takes precedence over an invalid expiry.
                Err(refusal) => {
                    let error = refusal.to_string();
                    parse.refusal = Some(refusal);
                    return Ok(parse.encoder.read(&Read::Refuse { key, error: error.as_bytes() }));
                }
            }
        }
        _ => return Err(CommandError::Syntax),
    };
    parse.values = 1;
    Ok(parse.encoder.write(&Write::GetEx { key, expiry }))
}

fn mset_any(args: Args<'_>, name: &str, only_if_all_absent: bool, parse: &mut Parse<'_>) -> Parsed {
    if args.len().is_multiple_of(2) {
        return Err(CommandError::WrongArity(name.to_owned()));
    }
    Ok(parse.encoder.mset(only_if_all_absent, args.from(1).iter()))
}

pub(super) fn mset(args: Args<'_>, parse: &mut Parse<'_>) -> Parsed {
    mset_any(args, "mset", false, parse)
}

pub(super) fn msetnx(args: Args<'_>, parse: &mut Parse<'_>) -> Parsed {
    mset_any(args, "msetnx", true, parse)
}

pub(super) fn append(args: Args<'_>, parse: &mut Parse<'_>) -> Parsed {
    let (key, value, bytes_max) = (&args[1], &args[2], parse.value_bytes_max);
    note_growth(value.len(), bytes_max);
    Ok(parse.encoder.write(&match bytes_max {
        BULK_BYTES_MAX => Write::Append { key, value },
        _ => Write::AppendUpTo { key, value, bytes_max: bytes_max as u64 },
    }))
}

pub(super) fn setrange(args: Args<'_>, parse: &mut Parse<'_>) -> Parsed {
    let offset = integer(&args[2])?;
    let offset = u64::try_from(offset).map_err(|_| CommandError::OffsetOutOfRange)?;
    let (key, value, bytes_max) = (&args[1], &args[3], parse.value_bytes_max);
    let end = value.len().saturating_add(usize::try_from(offset).unwrap_or(usize::MAX));
    note_value(end.min(bytes_max));
    Ok(parse.encoder.write(&match bytes_max {
        BULK_BYTES_MAX => Write::SetRange { key, offset, value },
        _ => Write::SetRangeUpTo { key, offset, value, bytes_max: bytes_max as u64 },
    }))
}

fn add(key: &[u8], delta: i64, parse: &mut Parse<'_>) -> Parsed {
    Ok(parse.encoder.write(&Write::IncrBy { key, delta }))
}

pub(super) fn incr(args: Args<'_>, parse: &mut Parse<'_>) -> Parsed {
    add(&args[1], 1, parse)
}

pub(super) fn decr(args: Args<'_>, parse: &mut Parse<'_>) -> Parsed {
    add(&args[1], -1, parse)
}

pub(super) fn incrby(args: Args<'_>, parse: &mut Parse<'_>) -> Parsed {
    let delta = integer(&args[2])?;
    add(&args[1], delta, parse)
}

pub(super) fn decrby(args: Args<'_>, parse: &mut Parse<'_>) -> Parsed {
    let delta = integer(&args[2])?.checked_neg().ok_or(CommandError::DecrementOverflow)?;
    add(&args[1], delta, parse)
}

pub(super) fn incrbyfloat(args: Args<'_>, parse: &mut Parse<'_>) -> Parsed {
    let summand = Summand::of(&args[2]);
    let delta = match &summand {
        Summand::AsWritten => &args[2],
        Summand::Finite(text) => &text[..],
        Summand::Infinite => return Err(CommandError::NotFinite),
        Summand::None => return Err(CommandError::NotAFloat),
    };
    Ok(parse.encoder.write(&Write::IncrByFloat { key: &args[1], delta }))
}
