//! The Redis RDB file format, limited to string keys and their expiry. Backups and exports use this
//! format.
//!
//! ```text
//! file = "REDIS" | version, 4 digits | record ... | 0xFF | CRC-64 of all before, LE; 0 if it was not computed
//!        (Valkey 9 starts with "VALKEY" and 3 digits)
//! key  = [0xFC | expiry in ms, u64 LE] | type, 0 for a string | key | value
//! ```

mod read;
mod write;

#[cfg(test)]
mod tests;

pub(super) use read::{Key, LONG_NAMES, LONG_VALUES, Marker, Reader, Record};
pub(super) use write::{Mark, Writer};

use crc::{CRC_64_REDIS, Crc, Table};

static CRC: Crc<u64, Table<16>> = Crc::<u64, Table<16>>::new(&CRC_64_REDIS);
type Digest = crc::Digest<'static, u64, Table<16>>;

const STRING: u8 = 0;
const EXPIRY_MS: u8 = 0xfc;
const DATABASE: u8 = 0xfe;
const END: u8 = 0xff;

/// Returns a file with the supported keys of `input`, unless that is invalid. For the fuzz targets.
pub fn rewrite(input: impl std::io::BufRead) -> Option<Vec<u8>> {
    let (mut reader, mut writer) = (Reader::new(input, None).ok()?, Writer::new(Vec::new()).ok()?);
    loop {
        match reader.next().ok()? {
            Record::Key(key) => writer.key(&key.name, &key.value, key.deadline_ms).ok()?,
            Record::Unsupported(_) => {}
            Record::End(_) => return Some(writer.finish().ok()?.0),
        }
    }
}
