//! Writes Coracle's warnings to stderr in a program that has no `tracing` subscriber.
//!
//! The thread that warns only queues the line, because stderr may be a full pipe. A writer thread exists
//! while there are lines, so an ordinary run has none.

use std::sync::LazyLock;
use std::sync::atomic::{AtomicU32, AtomicU64, Ordering};
use std::time::{Duration, Instant};
use std::{fmt, process, thread};

use coracle_wal::warnings::{self, Site};
use crossbeam_queue::ArrayQueue;

use super::affinity;

/// Maximum lines of one place in the code per minute. It lets each node of a local cluster report a
/// problem of all its cores.
const LINES_PER_MINUTE_MAX: u64 = 10;

/// Maximum queued lines. Further lines are dropped and counted.
const QUEUED_LINES_MAX: usize = 256;

/// Maximum length of a line, which may quote the input of a client.
const LINE_BYTES_MAX: usize = 4 << 10;

/// Maximum time that [`flush`] waits for a blocked stderr.
const FLUSH_MAX: Duration = Duration::from_secs(1);

static STARTED: LazyLock<Instant> = LazyLock::new(Instant::now);
static LINES: LazyLock<ArrayQueue<String>> = LazyLock::new(|| ArrayQueue::new(QUEUED_LINES_MAX));
static DROPPED: AtomicU64 = AtomicU64::new(0);

/// The id of the process whose writer thread is running, or 0. A forked child inherits the value without
/// the thread, and so must not take it for its own.
static WRITING: AtomicU32 = AtomicU32::new(0);

/// Sends warnings to stderr from now on, whenever their thread has no subscriber.
pub fn enable() {
    LazyLock::force(&STARTED);
    LazyLock::force(&LINES);
    warnings::set_fallback(queue);
}

/// Waits a bounded time until the queued lines are written. Call it where a program may be about to exit.
pub fn flush() {
    let deadline = Instant::now() + FLUSH_MAX;
    while WRITING.load(Ordering::SeqCst) == process::id() && Instant::now() < deadline {
        thread::sleep(Duration::from_millis(1));
    }
}

/// Like [`enable`], for a call that blocks anyway, and after which the program may exit.
pub fn enable_for_call() -> FlushOnDrop {
    enable();
    FlushOnDrop
}

/// Calls [`flush`] when it is dropped.
#[must_use]
pub struct FlushOnDrop;

impl Drop for FlushOnDrop {
    fn drop(&mut self) {
        flush();
    }
}

fn queue(site: &Site, text: fmt::Arguments<'_>) {
    let minute = STARTED.elapsed().as_secs() / 60;
    let suffix = match admit(&site.rate, minute) {
        Admission::Write => "",
        Admission::WriteLast => " (more of these are left out for up to a minute)",
        Admission::Skip => return,
    };
    let mut line = format!("coracle: {}: {text}", site.level);
    line.truncate(line.floor_char_boundary(LINE_BYTES_MAX));
    // Quoted input must not forge a line, or control the terminal.
    let line = line.replace(char::is_control, " ") + suffix;
    if LINES.push(line).is_err() {
        DROPPED.fetch_add(1, Ordering::Relaxed);
    }
    if take_writing() {
        let writer = thread::Builder::new().name("coracle-stderr".to_owned());
        if writer.spawn(write_lines).is_err() {
            WRITING.store(0, Ordering::SeqCst); // the next warning tries again
        }
    }
}

#[derive(Debug, PartialEq, Eq)]
enum Admission {
    Write,
    /// The line is the last of its site in this minute.
    WriteLast,
    Skip,
}

/// Counts a line of a site. `rate` has the minute of the site's last line in its upper half, and the
/// number of lines in that minute in its lower half.
fn admit(rate: &AtomicU64, minute: u64) -> Admission {
    let none_yet = minute << 32;
    rate.fetch_max(none_yet, Ordering::Relaxed);
    let earlier = rate.fetch_add(1, Ordering::Relaxed) & u64::from(u32::MAX);
    match earlier + 1 {
        ..LINES_PER_MINUTE_MAX => Admission::Write,
        LINES_PER_MINUTE_MAX => Admission::WriteLast,
        _ => Admission::Skip,
    }
}

/// Returns true if this process had no writer, and the caller must provide one.
fn take_writing() -> bool {
    WRITING.swap(process::id(), Ordering::SeqCst) != process::id()
}

fn write_lines() {
    affinity::unpin_thread();
    loop {
        while let Some(line) = LINES.pop() {
            write_line(line);
        }
        let dropped = DROPPED.swap(0, Ordering::Relaxed);
        if dropped > 0 {
            write_line(format!("coracle: {dropped} warnings were dropped: stderr was blocked"));
        }
        WRITING.store(0, Ordering::SeqCst);
        // A line that was queued just before that store has started no writer.
        if LINES.is_empty() || !take_writing() {
            return;
        }
    }
}

/// Uses `eprint!`, whose output the test harness shows only for tests that fail.
fn write_line(line: String) {
    let line = line + "\n";
    // `eprint!` panics if it gets an error. A full disk or a closed pipe must not end the program.
    let ignoring_errors = fmt::from_fn(|stderr| stderr.write_str(&line).or(Ok(())));
    eprint!("{ignoring_errors}");
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_site_gets_a_limited_number_of_lines_in_each_minute() {
        let rate = AtomicU64::new(0);
        for minute in [0, 1, 7] {
            for _ in 1..LINES_PER_MINUTE_MAX {
                assert_eq!(admit(&rate, minute), Admission::Write);
            }
            assert_eq!(admit(&rate, minute), Admission::WriteLast);
            assert_eq!(admit(&rate, minute), Admission::Skip);
        }
    }
}
