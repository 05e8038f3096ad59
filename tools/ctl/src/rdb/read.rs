//! Reads the RDB files of Redis and Valkey, one key at a time. Non-string values are skipped.

mod skip;

use std::io::{self, BufRead};

use coracle_server::limits::{BULK_BYTES_MAX, LONG_VALUE_BYTES_MAX};
use thiserror::Error;

use super::{CRC, DATABASE, Digest, END, EXPIRY_MS, STRING};

/// The version that Redis 8.8 writes.
const REDIS_VERSION_MAX: u32 = 14;
/// The version that Valkey 9.0 and 9.1 write. Earlier releases write the format of Redis.
const VALKEY_VERSION_MAX: u32 = 80;
const CHECKSUM_SINCE: u32 = 5;

/// Only in Redis.
const KEY_METADATA: u8 = 0xf3;
/// Only in Valkey.
const SLOT_IMPORT: u8 = 0xf3;
const SLOT_SIZES: u8 = 0xf4;
const FUNCTIONS: u8 = 0xf5;
const MODULE_DATA: u8 = 0xf7;
const IDLE_TIME: u8 = 0xf8;
const FREQUENCY: u8 = 0xf9;
const PROPERTY: u8 = 0xfa;
const TABLE_SIZES: u8 = 0xfb;
const EXPIRY_S: u8 = 0xfd;

pub(crate) const LONG_NAMES: &str = "names over 1 MiB";
pub(crate) const LONG_VALUES: &str = "values over 16 MiB";

/// The random bytes that a server sends after RDB data whose length it does not know in advance.
pub(crate) type Marker = [u8; 40];

#[derive(Debug, Error)]
pub(crate) enum RdbError {
    #[error(transparent)]
    Io(#[from] io::Error),
    #[error("not an RDB file; decompress it if it is compressed, or create one in Redis with SAVE")]
    NotRdb,
    #[error(
        "RDB version {0} is not supported, only up to {REDIS_VERSION_MAX} from Redis and \
         {VALKEY_VERSION_MAX} from Valkey; read the keys from a running server that has this data, \
         with coraclectl import --scan redis://HOST:PORT"
    )]
    Version(u32),
    #[error("the file is truncated at byte {0}")]
    CutOff(u64),
    #[error("the file is damaged before byte {0}: {1}")]
    Damaged(u64, &'static str),
    #[error(
        "unexpected data after the end of the RDB data at byte {0}; if this is an append-only \
         file, create an RDB file in Redis with SAVE"
    )]
    Trailing(u64),
}

type Result<T> = std::result::Result<T, RdbError>;

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Key {
    pub(crate) name: Vec<u8>,
    pub(crate) value: Vec<u8>,
    pub(crate) deadline_ms: Option<u64>,
}

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Record {
    Key(Key),
    /// A key that Coracle cannot store, with the plural name of its kind.
    Unsupported(&'static str),
    /// The end of an intact file, with its checksum.
    End(u64),
}

/// The header of a string.
enum Length {
    Bytes(u64),
    Encoding(u8),
}

/// The two formats, which give different meanings to the types from 22 and to opcode `0xf3`.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Dialect {
    Redis,
    Valkey,
}

pub(crate) struct Reader<R> {
    input: R,
    marker: Option<Marker>,
    dialect: Dialect,
    position: u64,
    digest: Digest,
    version: u32,
    database: u64,
}

impl<R: BufRead> Reader<R> {
    /// Reads the header. The data must be followed by `marker`, or else by the end of the input.
    pub(crate) fn new(input: R, marker: Option<Marker>) -> Result<Self> {
        let (dialect, digest) = (Dialect::Redis, CRC.digest());
        let mut reader =
            Self { input, marker, dialect, position: 0, digest, version: 0, database: 0 };
        let head: [u8; 9] = match reader.array() {
            Err(RdbError::CutOff(_)) => return Err(RdbError::NotRdb),
            head => head?,
        };
        let digits = head.strip_prefix(b"REDIS").or(head.strip_prefix(b"VALKEY"));
        reader.version = digits
            .and_then(|digits| str::from_utf8(digits).ok()?.parse().ok())
            .ok_or(RdbError::NotRdb)?;
        match reader.version {
            0 => Err(RdbError::NotRdb),
            1..=REDIS_VERSION_MAX => Ok(reader),
            VALKEY_VERSION_MAX if head.starts_with(b"VALKEY") => {
                Ok(Self { dialect: Dialect::Valkey, ..reader })
            }
            newer => Err(RdbError::Version(newer)),
        }
    }

    pub(crate) fn next(&mut self) -> Result<Record> {
        let mut deadline_ms = None;
        loop {
            match self.byte()? {
                END => return self.end(),
                DATABASE => self.database = self.number()?,
                EXPIRY_MS => {
                    deadline_ms =
                        Some(u64::try_from(i64::from_le_bytes(self.array()?)).unwrap_or(0))
                }
                EXPIRY_S => deadline_ms = Some(u64::from(u32::from_le_bytes(self.array()?)) * 1000),
                TABLE_SIZES => self.skip_numbers(2)?,
                SLOT_SIZES => self.skip_numbers(3)?,
                IDLE_TIME => self.skip_numbers(1)?,
                FREQUENCY => self.skip(1)?,
                PROPERTY => self.skip_strings(2)?,
                FUNCTIONS => self.skip_strings(1)?,
                MODULE_DATA => self.skip_module()?,
                KEY_METADATA if self.dialect == Dialect::Redis => self.skip_key_metadata()?,
                SLOT_IMPORT => self.skip_slot_import()?,
                STRING => {
                    return Ok(
                        match (self.string(BULK_BYTES_MAX)?, self.string(LONG_VALUE_BYTES_MAX)?) {
                            _ if self.database != 0 => {
                                Record::Unsupported("strings outside of database 0")
                            }
                            (None, _) => Record::Unsupported(LONG_NAMES),
                            (_, None) => Record::Unsupported(LONG_VALUES),
                            (Some(name), Some(value)) => {
                                Record::Key(Key { name, value, deadline_ms })
                            }
                        },
                    );
                }
                other => return self.skip_key(other).map(Record::Unsupported),
            }
        }
    }

    fn end(&mut self) -> Result<Record> {
        let computed = self.digest.clone().finalize();
        if self.version >= CHECKSUM_SINCE
            && ![0, computed].contains(&u64::from_le_bytes(self.array()?))
        {
            return Err(self.damaged("the checksum is wrong"));
        }
        if let Some(marker) = self.marker {
            if self.array()? != marker {
                return Err(self.damaged("the end marker is wrong"));
            }
        } else if !self.input.fill_buf()?.is_empty() {
            return Err(RdbError::Trailing(self.position));
        }
        Ok(Record::End(computed))
    }

    /// Reads a string. A string longer than `bytes_max` is skipped and yields `None`.
    fn string(&mut self, bytes_max: usize) -> Result<Option<Vec<u8>>> {
        let text = |number: i32| Ok(Some(number.to_string().into_bytes()));
        let (stored, unpacked) = match self.length()? {
            Length::Bytes(bytes) => (bytes, None),
            Length::Encoding(0) => return text(i8::from_le_bytes(self.array()?).into()),
            Length::Encoding(1) => return text(i16::from_le_bytes(self.array()?).into()),
            Length::Encoding(2) => return text(i32::from_le_bytes(self.array()?)),
            Length::Encoding(3) => (self.number()?, Some(self.number()?)),
            Length::Encoding(_) => return Err(self.damaged("unknown string encoding")),
        };
        if stored.max(unpacked.unwrap_or(0)) > bytes_max as u64 {
            return self.skip(stored).map(|()| None);
        }
        let mut bytes = Vec::with_capacity(stored as usize);
        self.take(stored, |part| bytes.extend_from_slice(part))?;
        let Some(length) = unpacked.map(|length| length as usize) else { return Ok(Some(bytes)) };
        let bytes = lzf::decompress(&bytes, length).ok().filter(|bytes| bytes.len() == length);
        bytes.map(Some).ok_or_else(|| self.damaged("a compressed string is not valid"))
    }

    fn number(&mut self) -> Result<u64> {
        match self.length()? {
            Length::Bytes(number) => Ok(number),
            Length::Encoding(_) => Err(self.damaged("expected a number")),
        }
    }

    fn length(&mut self) -> Result<Length> {
        let first = self.byte()?;
        Ok(match first {
            ..0x40 => Length::Bytes(first.into()),
            0x40..0x80 => Length::Bytes(u16::from_be_bytes([first & 0x3f, self.byte()?]).into()),
            0x80 => Length::Bytes(u32::from_be_bytes(self.array()?).into()),
            0x81 => Length::Bytes(u64::from_be_bytes(self.array()?)),
            0xc0.. => Length::Encoding(first & 0x3f),
            _ => return Err(self.damaged("expected a length")),
        })
    }

    fn byte(&mut self) -> Result<u8> {
        self.array().map(u8::from_le_bytes)
    }

    fn array<const N: usize>(&mut self) -> Result<[u8; N]> {
        let (mut array, mut filled) = ([0; N], 0);
        self.take(N as u64, |part| {
            array[filled..][..part.len()].copy_from_slice(part);
            filled += part.len();
        })?;
        Ok(array)
    }

    fn skip(&mut self, bytes: u64) -> Result<()> {
        self.take(bytes, |_| {})
    }

    fn take(&mut self, mut bytes: u64, mut on_part: impl FnMut(&[u8])) -> Result<()> {
        while bytes > 0 {
            let buffered = self.input.fill_buf()?;
            let count = bytes.min(buffered.len() as u64);
            if count == 0 {
                return Err(RdbError::CutOff(self.position));
            }
            let part = &buffered[..count as usize];
            self.digest.update(part);
            on_part(part);
            self.input.consume(count as usize);
            (self.position, bytes) = (self.position + count, bytes - count);
        }
        Ok(())
    }

    fn damaged(&self, what: &'static str) -> RdbError {
        RdbError::Damaged(self.position, what)
    }
}
