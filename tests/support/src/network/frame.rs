//! Splits a stream into peer frames according to `docs/wire-format.md`. Independent of the engine's
//! decoder, so that a mistake in either one is detected.

/// Size of the fixed header.
const HEADER_BYTES: usize = 24;

/// The lowest frame type that is a shard message. Lower types are handshakes and pings.
const FIRST_MESSAGE: u8 = 16;

/// Size of a request on a snapshot connection.
const REQUEST_BYTES: usize = 32;

/// The first bytes of a request on a snapshot connection.
const REQUEST_MAGIC: [u8; 2] = [0xC0, 0xAD];

/// The kind of request that asks for a chunk.
const CHUNK: u8 = 2;

/// Removes the next frame from `bytes` and returns it, if it is complete.
///
/// # Errors
/// Describes the defect if a node sent an invalid frame.
pub fn take(bytes: &mut Vec<u8>) -> Result<Option<Vec<u8>>, String> {
    if bytes.len() < HEADER_BYTES {
        return Ok(None);
    }
    let length_at = match bytes[..2] {
        // A peer frame, or an answer on a snapshot connection.
        [0xC0, 0xAC | 0xAE] => 12,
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

/// As [`take`], but also accepts a request on a snapshot connection.
pub(super) fn take_any(bytes: &mut Vec<u8>) -> Result<Option<Vec<u8>>, String> {
    if !bytes.starts_with(&REQUEST_MAGIC) {
        return take(bytes);
    }
    if bytes.len() < REQUEST_BYTES {
        return Ok(None);
    }
    if crc32fast::hash(&bytes[..28]) != number(bytes, 28) {
        return Err("the request does not match its checksum".to_owned());
    }
    Ok(Some(bytes.drain(..REQUEST_BYTES).collect()))
}

/// Returns the shard if `frame` requests a chunk of a snapshot.
pub(super) fn requested_shard(frame: &[u8]) -> Option<u32> {
    (frame.starts_with(&REQUEST_MAGIC) && frame[3] == CHUNK).then(|| number(frame, 4))
}

/// Returns whether a frame carries a shard message.
pub fn is_message(frame: &[u8]) -> bool {
    frame.starts_with(&[0xC0, 0xAC]) && frame.get(3).is_some_and(|kind| *kind >= FIRST_MESSAGE)
}

fn number(bytes: &[u8], place: usize) -> u32 {
    u32::from_le_bytes(bytes[place..place + 4].try_into().unwrap())
}
