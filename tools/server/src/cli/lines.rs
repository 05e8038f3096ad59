//! A queue of log lines for stderr. A dedicated thread writes them, so that a blocked terminal,
//! pipe or disk never stalls a core.
//!
//! `tracing-appender` has such a queue, but prints to stdout if it is full at exit. If both go to the
//! same blocked pipe, the process would never exit.

use std::io::{self, Write};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::mpsc::{Receiver, SyncSender, TryRecvError, TrySendError, sync_channel};
use std::thread;
use std::time::{Duration, Instant};

use tracing_subscriber::fmt::MakeWriter;

/// Maximum number of queued lines. Further lines are dropped and counted.
const LINES_MAX: usize = 4096;

/// Maximum length of a line. Longer lines are truncated.
const LINE_BYTES_MAX: usize = 16 << 10;

/// Maximum time to wait for a slow log reader at exit.
const FLUSH_MAX: Duration = Duration::from_secs(1);

enum Item {
    Line(Vec<u8>),
    /// Acknowledged once all earlier lines are written.
    Flush(SyncSender<()>),
}

/// A non-blocking writer to stderr.
#[derive(Clone)]
pub struct Lines {
    queue: SyncSender<Item>,
    dropped: Arc<AtomicU64>,
}

impl Lines {
    /// Starts the writer thread.
    ///
    /// # Errors
    /// Fails if the thread cannot be spawned.
    pub fn start() -> io::Result<Self> {
        let (lines, items) = Self::queue(LINES_MAX);
        let dropped = lines.dropped.clone();
        // Report dropped lines with `tracing`, so that the report is formatted like all other
        // lines. The queue is empty by then, so the report fits.
        let report = |lost| tracing::error!("{lost} log lines were dropped: stderr was blocked");
        let write = move || write_out(&items, &dropped, &mut io::stderr(), report);
        thread::Builder::new().name("log".to_owned()).spawn(write)?;
        Ok(lines)
    }

    fn queue(most: usize) -> (Self, Receiver<Item>) {
        let (queue, items) = sync_channel(most);
        (Self { queue, dropped: Arc::default() }, items)
    }

    /// Returns the number of lines dropped so far.
    pub fn dropped(&self) -> u64 {
        self.dropped.load(Ordering::Relaxed)
    }

    /// Waits a bounded time for all queued lines to be written. Call it before the process exits.
    pub fn flush(&self) {
        let deadline = Instant::now() + FLUSH_MAX;
        let (done, written) = sync_channel(1);
        while let Err(TrySendError::Full(_)) = self.queue.try_send(Item::Flush(done.clone())) {
            if Instant::now() > deadline {
                return;
            }
            thread::sleep(Duration::from_millis(1));
        }
        let _ = written.recv_timeout(deadline.saturating_duration_since(Instant::now()));
    }
}

impl<'a> MakeWriter<'a> for Lines {
    type Writer = &'a Self;

    fn make_writer(&'a self) -> &'a Self {
        self
    }
}

/// Expects one whole line per write, and never blocks.
impl Write for &Lines {
    fn write(&mut self, line: &[u8]) -> io::Result<usize> {
        let mut kept = line[..line.len().min(LINE_BYTES_MAX)].to_vec();
        if kept.len() < line.len() {
            kept.extend_from_slice(b"...\n");
        }
        if self.queue.try_send(Item::Line(kept)).is_err() {
            self.dropped.fetch_add(1, Ordering::Relaxed);
        }
        Ok(line.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Writes queued lines until all senders are dropped. Write errors are ignored, since they do not
/// justify exiting.
fn write_out(
    items: &Receiver<Item>,
    dropped: &AtomicU64,
    out: &mut impl Write,
    report: impl Fn(u64),
) {
    let mut reported = 0;
    loop {
        let item = match items.try_recv() {
            Err(TryRecvError::Empty) => {
                let lost = dropped.load(Ordering::Relaxed) - reported;
                reported += lost;
                if lost > 0 {
                    report(lost);
                }
                items.recv().ok()
            }
            item => item.ok(),
        };
        match item {
            Some(Item::Line(line)) => drop(out.write_all(&line)),
            Some(Item::Flush(done)) => drop(done.try_send(())),
            None => return,
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    #[test]
    fn lines_beyond_the_limit_are_dropped_and_counted() {
        let (lines, items) = Lines::queue(2);
        for line in ["a\n", "b\n", "c\n", "d\n"] {
            (&lines).write_all(line.as_bytes()).unwrap();
        }
        let (dropped, mut out) = (lines.dropped.clone(), Vec::new());
        drop(lines);
        write_out(&items, &dropped, &mut out, drop);
        assert_eq!(String::from_utf8(out).unwrap(), "a\nb\n");
        assert_eq!(dropped.load(Ordering::Relaxed), 2, "no later line reports the loss");
    }

    #[test]
    fn a_flush_waits_for_the_lines_before_it_and_long_ones_are_cut() {
        let (lines, items) = Lines::queue(8);
        let dropped = lines.dropped.clone();
        let (report, reports) = std::sync::mpsc::channel();
        let writer = thread::spawn(move || {
            let mut out = Vec::new();
            write_out(&items, &dropped, &mut out, |lost| report.send(lost).unwrap());
            out
        });
        (&lines).write_all(&vec![b'x'; LINE_BYTES_MAX + 1]).unwrap();
        lines.dropped.store(3, Ordering::Relaxed);
        lines.flush();
        assert_eq!(reports.recv_timeout(Duration::from_secs(30)), Ok(3));
        lines.flush();
        drop(lines);
        let out = String::from_utf8(writer.join().unwrap()).unwrap();
        assert!(out.ends_with("x...\n"), "{out:.80}");
        assert_eq!(reports.iter().count(), 0, "each loss is reported once");
    }
}
