//! Measures the log by keeping a window of records in flight and waiting for each to become
//! durable.

use std::collections::VecDeque;
use std::path::Path;
use std::time::{Duration, Instant};

use coracle_base::env::Env;
use coracle_bench::frame::Fallible;
use coracle_io::runtime::GlommioEnv;
use coracle_io::uring::{UringDisk, UringOptions};
use coracle_wal::{AppendError, Lsn, Options, Record, RecordView, Wal};

use super::Sample;

/// The log's overhead for a batch of one record (batch header and record header), rounded up. A
/// payload that is this much smaller than a whole number of blocks fills those blocks.
pub(super) const BATCH_OVERHEAD_BYTES: usize = 96;
/// The log is trimmed after this many durable bytes, so that its segments are reused.
const TRIM_EVERY_BYTES: u64 = 16 << 20;

/// An open log with a running driver.
pub(super) struct Log {
    wal: Wal<UringDisk>,
    spares: u64,
}

impl Log {
    /// Opens a log in the new directory `dir`.
    pub(super) async fn open(env: &GlommioEnv, dir: &Path, disk: UringOptions) -> Fallible<Self> {
        std::fs::create_dir(dir)?;
        let disk = UringDisk::open_with(dir, disk).await?;
        let options = Options::default();
        let spares = options.spares as u64;
        let (wal, driver, _) = Wal::open(disk, options, &mut |_: RecordView<'_>| {}).await?;
        env.spawn_first(async move {
            // Ignore the result: the log stores any failure, and the next append or wait returns
            // it.
            let _ = driver.run().await;
        });
        Ok(Self { wal, spares })
    }

    /// Writes until the log has used each of its files once, as a long-running log would have.
    /// Otherwise the measurement would include filling new files with zeros, whereas the file for
    /// the raw measurement is filled in advance.
    pub(super) async fn warm_up(&self) -> Fallible {
        while self.wal.stats().segments_trimmed <= self.wal.stats().segments_filled + 1 {
            self.run(64 << 10, 16, 0, Duration::from_millis(100)).await?;
            self.wal.trim(self.wal.durable());
        }
        Ok(())
    }

    /// Waits until the log has finished its background work.
    pub(super) async fn settle(&self, env: &GlommioEnv) -> Fallible {
        while self.wal.stats().segments_ready < self.spares {
            if let Some(failure) = self.wal.failure() {
                return Err(failure.into());
            }
            env.sleep(Duration::from_millis(1)).await;
        }
        Ok(())
    }

    /// Keeps `count` records of `bytes` in flight for `time`; each counts as `counted` bytes.
    pub(super) async fn run(
        &self,
        bytes: usize,
        count: usize,
        counted: u64,
        time: Duration,
    ) -> Fallible<Sample> {
        let payload = vec![0x5a; bytes];
        let record = [Record { stream: 1, kind: 1, head: &[], body: &payload }];
        let mut sample = Sample::new();
        let mut window: VecDeque<(Lsn, Instant)> = VecDeque::with_capacity(count);
        let start = Instant::now();
        let mut now = start;
        let mut trimmed = self.wal.durable();
        loop {
            let goes_on = now - start < time;
            while window.len() < count && goes_on {
                match self.wal.append(&record) {
                    Ok(appended) => window.push_back((appended.end, now)),
                    Err(AppendError::Full { .. }) if !window.is_empty() => break,
                    Err(error) => return Err(error.into()),
                }
            }
            let Some((oldest, _)) = window.front() else { break };
            // Wait until the durable position reaches the end of the oldest record.
            let durable = self.wal.durable_beyond(Lsn(oldest.0 - 1)).await?;
            now = Instant::now();
            // Add equal latencies to the histogram in one call, because adding them one by one
            // would take as long as appending the records.
            while let Some(&(_, since)) = window.front().filter(|(lsn, _)| *lsn <= durable) {
                let same = window.partition_point(|(lsn, at)| *lsn <= durable && *at == since);
                sample.record_many(now - since, counted, same as u64);
                window.drain(..same);
            }
            if durable.0 - trimmed.0 > TRIM_EVERY_BYTES {
                self.wal.trim(durable);
                trimmed = durable;
            }
        }
        sample.elapsed = start.elapsed();
        Ok(sample)
    }

    /// Closes the log.
    pub(super) async fn close(self) -> Fallible {
        self.wal.close().await;
        self.wal.failure().map_or(Ok(()), |failure| Err(failure.into()))
    }
}
