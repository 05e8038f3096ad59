//! `--hdr-log`: writes latencies in the interval log format of HdrHistogram.
//!
//! As is usual for this format, the histograms hold nanoseconds, the column `Interval_Max` is in
//! milliseconds, and timestamps are seconds since the start time in the header.

use std::fs::File;
use std::io::{self, Write as _};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use hdrhistogram::Histogram;
use hdrhistogram::serialization::V2DeflateSerializer;
use hdrhistogram::serialization::interval_log::IntervalLogWriterBuilder;

use crate::report::JsonError;

const LEGEND: &str =
    r#""StartTimestamp","Interval_Length","Interval_Max","Interval_Compressed_Histogram""#;

/// The file of `--hdr-log`, if there is one. A write error does not stop the run.
pub struct LatencyLog {
    log: Result<Option<IntervalLog>, JsonError>,
    /// The end of the last interval. The steps of a sweep follow each other without gaps.
    end: Duration,
}

impl LatencyLog {
    /// Creates the file. Without a `path`, the log does nothing.
    ///
    /// # Errors
    /// [`JsonError::Write`].
    pub fn create(path: Option<&Path>) -> Result<Self, JsonError> {
        let log = path.map(IntervalLog::create).transpose()?;
        Ok(Self { log: Ok(log), end: Duration::ZERO })
    }

    /// Appends an interval of `length`.
    pub fn write(&mut self, length: Duration, latencies_ns: &Histogram<u64>) {
        if let Ok(Some(log)) = &mut self.log
            && let Err(error) = log.write(self.end, length, latencies_ns)
        {
            self.log = Err(error);
        }
        self.end += length;
    }

    /// Closes the file.
    ///
    /// # Errors
    /// The first write error.
    pub fn finish(self) -> Result<(), JsonError> {
        self.log.map(drop)
    }
}

/// An open interval log. Each interval is written at once, so the file is always complete.
#[derive(Debug)]
struct IntervalLog {
    path: PathBuf,
    file: File,
    has_header: bool,
}

impl IntervalLog {
    /// Creates the file. The header follows with the first interval, when the time at which the
    /// warm-up ended is known.
    ///
    /// # Errors
    /// [`JsonError::Write`].
    fn create(path: &Path) -> Result<Self, JsonError> {
        let file = File::create(path).map_err(|source| JsonError::at(path, source))?;
        Ok(Self { path: path.to_owned(), file, has_header: false })
    }

    /// Appends the latencies of the interval that has just ended, and that began `start` after the
    /// start of the run.
    ///
    /// # Errors
    /// [`JsonError::Write`].
    fn write(
        &mut self,
        start: Duration,
        length: Duration,
        latencies_ns: &Histogram<u64>,
    ) -> Result<(), JsonError> {
        let mut write = || {
            if !std::mem::replace(&mut self.has_header, true) {
                IntervalLogWriterBuilder::new()
                    .add_comment("[Histogram log format version 1.3]")
                    .with_start_time(SystemTime::now() - (start + length))
                    .begin_log_with(&mut self.file, &mut V2DeflateSerializer::new())?;
                writeln!(self.file, "{LEGEND}")?;
            }
            let mut lines = Vec::new();
            IntervalLogWriterBuilder::new()
                .with_max_value_divisor(1e6)
                .begin_log_with(&mut lines, &mut V2DeflateSerializer::new())?
                .write_histogram(latencies_ns, start, length, None)
                .map_err(|error| io::Error::other(error.to_string()))?;
            // Each new writer starts with a comment about the divisor.
            let interval = lines.split_inclusive(|byte| *byte == b'\n').next_back();
            self.file.write_all(interval.unwrap_or_default())
        };
        write().map_err(|source| JsonError::at(&self.path, source))
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use hdrhistogram::serialization::Deserializer;
    use hdrhistogram::serialization::interval_log::{IntervalLogIterator, LogEntry};

    use super::*;
    use crate::latency::latency_histogram;

    fn decode_base64(text: &str) -> Vec<u8> {
        let digits = || ('A'..='Z').chain('a'..='z').chain('0'..='9').chain(['+', '/']);
        let values = text.chars().filter_map(|digit| digits().position(|known| known == digit));
        let bits = Vec::from_iter(values.flat_map(|v| (0..6).rev().map(move |at| (v >> at) & 1)));
        let byte = |bits: &[usize]| bits.iter().fold(0, |byte, bit| (byte << 1) | *bit as u8);
        bits.chunks(8).filter(|bits| bits.len() == 8).map(byte).collect()
    }

    #[test]
    fn a_log_is_read_back() {
        let file = tempfile::NamedTempFile::new().unwrap();
        let mut written = [latency_histogram(), latency_histogram()];
        written[0].record_n(50_000, 99).unwrap();
        written[0].record(7_000_000).unwrap();
        let mut log = LatencyLog::create(Some(file.path())).unwrap();
        let length = Duration::from_millis(500);
        written.iter().for_each(|latencies| log.write(length, latencies));
        log.finish().unwrap();

        let bytes = std::fs::read(file.path()).unwrap();
        let entries = Vec::from_iter(IntervalLogIterator::new(&bytes).map(Result::unwrap));
        let [LogEntry::StartTime(_), LogEntry::Interval(first), LogEntry::Interval(second)] =
            &entries[..]
        else {
            panic!("{entries:?}");
        };
        assert_eq!((second.start_timestamp(), second.duration()), (length, length));
        assert!((first.max() - 7.0).abs() < 0.01, "{first:?}");
        for (interval, latencies) in [first, second].into_iter().zip(&written) {
            assert!(interval.encoded_histogram().starts_with("HISTF"), "{interval:?}");
            let bytes = decode_base64(interval.encoded_histogram());
            let read: Histogram<u64> = Deserializer::new().deserialize(&mut &bytes[..]).unwrap();
            assert_eq!(&read, latencies);
        }
    }
}
