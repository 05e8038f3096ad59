//! Splits a stream into peer frames according to `docs/wire-format.md`. Independent of the engine's
//! decoder, so that a mistake in either one is detected.

/// Size of the fixed header.
const HEADER_BYTES: usize = 24;

/// The lowest frame type that is a shard message. Lower types are handshakes and pings.
const FIRST_MESSAGE: u8 = 16;

/// Removes the next frame from `bytes` and returns it, if it is complete.
///
/// # Errors
/// Describes the defect if a node sent an invalid frame.
pub fn take(bytes: &mut Vec<u8>) -> Result<Option<Vec<u8>>, String> {
    if bytes.len() < HEADER_BYTES {
        return Ok(None);
    }
    let length_at = match bytes[..2] {
        [0xC0, 0xAC] => 12,
        // A client protocol frame, which a new node sends to ask its peers for their state machine
        // layers.
        [0xC0, 0xAF] => 4,
        _ => return Err(format!("it begins with {:02x?}", &bytes[..2])),
    };
    if crc32fast::hash(&bytes[..20]) != number(bytes, 20) {
        return Err("its header does not match its checksum".to_owned());
    }
    let end = HEADER_BYTES + number(bytes, length_at) as usize;
    if bytes.len() < end {
        return Ok(None);
    }
    if crc32fast::hash(&bytes[HEADER_BYTES..end]) != number(bytes, 16) {
        return Err("its body does not match its checksum".to_owned());
    }
    let rest = bytes.split_off(end);
    Ok(Some(std::mem::replace(bytes, rest)))
}

/// Returns whether a frame carries a shard message.
pub fn is_message(frame: &[u8]) -> bool {
    frame.starts_with(&[0xC0, 0xAC]) && frame.get(3).is_some_and(|kind| *kind >= FIRST_MESSAGE)
}

fn number(bytes: &[u8], place: usize) -> u32 {
    u32::from_le_bytes(bytes[place..place + 4].try_into().unwrap())
}
