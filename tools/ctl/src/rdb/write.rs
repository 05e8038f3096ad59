//! Writes RDB version 9, which Redis 5.0 and later can read.

use std::fs::File;
use std::io::{self, BufWriter, Seek as _, SeekFrom, Write};

use super::{CRC, DATABASE, Digest, END, EXPIRY_MS, STRING};

pub(crate) struct Writer<W: Write> {
    out: BufWriter<W>,
    end: Mark,
}

/// A position that a writer can rewind to.
#[derive(Clone)]
pub(crate) struct Mark {
    bytes: u64,
    digest: Digest,
}

impl Writer<&File> {
    pub(crate) fn rewind(&mut self, mark: Mark) -> io::Result<()> {
        self.out.seek(SeekFrom::Start(mark.bytes))?;
        self.out.get_ref().set_len(mark.bytes)?;
        self.end = mark;
        Ok(())
    }
}

impl<W: Write> Writer<W> {
    pub(crate) fn new(empty: W) -> io::Result<Self> {
        let mut writer = Self {
            out: BufWriter::with_capacity(1 << 20, empty),
            end: Mark { bytes: 0, digest: CRC.digest() },
        };
        writer.put(b"REDIS0009")?;
        writer.put(&[DATABASE, 0])?;
        Ok(writer)
    }

    pub(crate) fn key(
        &mut self,
        key: &[u8],
        value: &[u8],
        deadline_ms: Option<u64>,
    ) -> io::Result<()> {
        if let Some(deadline_ms) = deadline_ms {
            self.put(&[EXPIRY_MS])?;
            self.put(&deadline_ms.to_le_bytes())?;
        }
        self.put(&[STRING])?;
        self.string(key)?;
        self.string(value)
    }

    pub(crate) fn mark(&self) -> Mark {
        self.end.clone()
    }

    pub(crate) fn has_passed(&self, mark: &Mark) -> bool {
        self.end.bytes > mark.bytes
    }

    /// Ends the file and returns it with its checksum.
    pub(crate) fn finish(mut self) -> io::Result<(W, u64)> {
        self.put(&[END])?;
        let checksum = self.end.digest.finalize();
        self.out.write_all(&checksum.to_le_bytes())?;
        Ok((self.out.into_inner()?, checksum))
    }

    fn string(&mut self, bytes: &[u8]) -> io::Result<()> {
        let [a, b, c, d] =
            u32::try_from(bytes.len()).expect("values have at most 16 MiB").to_be_bytes();
        match bytes.len() {
            ..64 => self.put(&[d])?,
            64..16_384 => self.put(&[0x40 | c, d])?,
            _ => self.put(&[0x80, a, b, c, d])?,
        }
        self.put(bytes)
    }

    fn put(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.end.bytes += bytes.len() as u64;
        self.end.digest.update(bytes);
        self.out.write_all(bytes)
    }
}
