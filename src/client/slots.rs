//! Hash slots. A key's slot is the CRC16 of the key (or of its hash tag) modulo 16,384, and each
//! shard owns a range of slots.

use coracle_base::ShardId;

/// Number of hash slots in Redis Cluster.
pub const SLOTS: u16 = 16_384;

/// `TABLES[n]` holds the CRC contribution of a byte that is followed by `n` more bytes.
const TABLES: [[u16; 256]; 4] = tables();

/// Builds the tables for CRC16/XMODEM: polynomial 0x1021, initial value 0, not reflected.
const fn tables() -> [[u16; 256]; 4] {
    let mut tables = [[0; 256]; 4];
    let mut byte = 0;
    while byte < 256 {
        let mut crc = (byte as u16) << 8;
        let mut behind = 0;
        while behind < 4 {
            let mut bit = 0;
            while bit < 8 {
                crc = if crc & 0x8000 != 0 { crc << 1 ^ 0x1021 } else { crc << 1 };
                bit += 1;
            }
            tables[behind][byte] = crc;
            behind += 1;
        }
        byte += 1;
    }
    tables
}

/// Computes the CRC four bytes at a time, so that the table lookups can run in parallel.
fn crc16(bytes: &[u8]) -> u16 {
    let (fours, rest) = bytes.as_chunks::<4>();
    let crc = fours.iter().fold(0_u16, |crc, [a, b, c, d]| {
        let [first, second] = crc.to_be_bytes();
        TABLES[3][usize::from(a ^ first)]
            ^ TABLES[2][usize::from(b ^ second)]
            ^ TABLES[1][usize::from(*c)]
            ^ TABLES[0][usize::from(*d)]
    });
    rest.iter().fold(crc, |crc, byte| crc << 8 ^ TABLES[0][usize::from((crc >> 8) as u8 ^ byte)])
}

/// Returns the hash slot of a key. If the key's first pair of braces encloses a non-empty hash tag,
/// only that tag is hashed, so that related keys can be kept together.
///
/// ```
/// use coracle::service::slot_of;
/// assert_eq!(slot_of(b"123456789"), 12739);
/// assert_eq!(slot_of(b"{user1000}.following"), slot_of(b"{user1000}.followers"));
/// ```
#[must_use]
pub fn slot_of(key: &[u8]) -> u16 {
    crc16(hash_tag(key)) % SLOTS
}

fn hash_tag(key: &[u8]) -> &[u8] {
    let Some(open) = memchr::memchr(b'{', key) else { return key };
    let rest = &key[open + 1..];
    match memchr::memchr(b'}', rest) {
        None | Some(0) => key,
        Some(close) => &rest[..close],
    }
}

/// Returns the shard that owns `slot` in a cluster of `shards` shards.
#[must_use]
pub fn shard_of_slot(slot: u16, shards: u32) -> ShardId {
    // The cast cannot truncate: the result is less than `shards`, because the slot is less than
    // `SLOTS`.
    ShardId((u64::from(slot) * u64::from(shards) / u64::from(SLOTS)) as u32)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn four_bytes_at_a_time_are_as_one_after_the_other() {
        let bytes: Vec<u8> = (0..=255).rev().chain(7..90).collect();
        let slowly = |bytes: &[u8]| {
            bytes.iter().fold(0_u16, |crc, byte| {
                (0..8).fold(crc ^ u16::from(*byte) << 8, |crc, _| {
                    if crc & 0x8000 == 0 { crc << 1 } else { crc << 1 ^ 0x1021 }
                })
            })
        };
        assert_eq!(crc16(b"123456789"), 0x31c3, "the check value of CRC16/XMODEM");
        assert!((0..bytes.len()).all(|end| crc16(&bytes[..end]) == slowly(&bytes[..end])));
    }
}
