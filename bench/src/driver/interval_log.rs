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

/// The file of `--hdr-log`, if there is one. Each interval is written at once, so the file is always
/// complete. A write error does not stop the run.
pub struct LatencyLog {
    file: Result<Option<(PathBuf, File)>, JsonError>,
    /// The end of the last interval. The loads of a run follow each other without gaps.
    end: Option<Duration>,
}

impl LatencyLog {
    /// Creates the file. Without a `path`, the log does nothing.
    pub fn create(path: Option<&Path>) -> Result<Self, JsonError> {
        let create = |path| File::create(path).map_err(|source| JsonError::at(path, source));
        let file = path.map(Path::to_owned).zip(path.map(create).transpose()?);
        Ok(Self { file: Ok(file), end: None })
    }

    /// Appends the interval of `length` that has just ended.
    pub fn write(&mut self, length: Duration, latencies_ns: impl FnOnce() -> Histogram<u64>) {
        let Ok(Some((path, file))) = &mut self.file else { return };
        let start = self.end.unwrap_or_default();
        let write = || {
            // Only now is the time known at which the warm-up ended.
            if self.end.replace(start + length).is_none() {
                IntervalLogWriterBuilder::new()
                    .add_comment("[Histogram log format version 1.3]")
                    .with_start_time(SystemTime::now() - length)
                    .begin_log_with(file, &mut V2DeflateSerializer::new())?;
                writeln!(file, "{LEGEND}")?;
            }
            let mut lines = Vec::new();
            IntervalLogWriterBuilder::new()
                .with_max_value_divisor(1e6)
                .begin_log_with(&mut lines, &mut V2DeflateSerializer::new())?
                .write_histogram(&latencies_ns(), start, length, None)
                .map_err(|error| io::Error::other(error.to_string()))?;
            // Each new writer starts with a comment about the divisor.
            let interval = lines.split_inclusive(|byte| *byte == b'\n').next_back();
            file.write_all(interval.unwrap_or_default())
        };
        if let Err(source) = write() {
            self.file = Err(JsonError::at(path, source));
        }
    }

    /// Returns the first write error.
    pub fn check(&self) -> Result<(), &JsonError> {
        self.file.as_ref().map(|_| ())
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
        written.iter().for_each(|latencies| log.write(length, || latencies.clone()));
        log.check().unwrap();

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
