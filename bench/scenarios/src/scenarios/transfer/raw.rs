//! Measures the raw rates of the device and the loopback interface, which bound a transfer.

use std::fs::OpenOptions;
use std::io::{self, Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
use std::os::unix::fs::OpenOptionsExt;
use std::path::Path;
use std::thread;
use std::time::{Duration, Instant};

use coracle_bench::files::unless_gone;
use coracle_bench::interrupt::check_interrupt;
use coracle_wal::AlignedBuf;

use crate::scenarios::ring::{BLOCK_BYTES, Way, fill_with_pattern, transfer_blocks};

/// Requests in flight, enough to saturate a fast device.
const DEPTH: usize = 8;

/// Reads or writes `bytes` of a file sequentially with O_DIRECT and several requests in flight. As
/// in a transfer, writes go to a new preallocated file and end with a flush.
pub(super) fn run(path: &Path, bytes: u64, way: Way) -> io::Result<Duration> {
    let mut options = OpenOptions::new();
    options.read(true).write(true).custom_flags(libc::O_DIRECT);
    if way == Way::Write {
        unless_gone(std::fs::remove_file(path))?;
        options.create_new(true);
    }
    let file = options.open(path)?;
    let mut bufs: Vec<AlignedBuf> = (0..DEPTH).map(|_| AlignedBuf::zeroed(BLOCK_BYTES)).collect();
    bufs.iter_mut().for_each(|buf| fill_with_pattern(buf));
    let start = Instant::now();
    if way == Way::Write {
        rustix::fs::fallocate(&file, rustix::fs::FallocateFlags::empty(), 0, bytes)?;
    }
    let places = (0..bytes).step_by(BLOCK_BYTES).map(|offset| (&file, offset));
    if transfer_blocks(way, places, &mut bufs)? < bytes {
        return Err(io::Error::other("a short transfer of the raw file"));
    }
    if way == Way::Write {
        file.sync_data()?;
    }
    Ok(start.elapsed())
}

/// Sends `bytes` from one thread to another over the loopback interface.
pub fn loopback(bytes: u64) -> io::Result<Duration> {
    let listener = TcpListener::bind("127.0.0.1:0")?;
    let address = listener.local_addr()?;
    let sending = thread::spawn(move || -> io::Result<()> {
        let (mut stream, _) = listener.accept()?;
        let piece = vec![7; BLOCK_BYTES];
        for _ in 0..bytes / BLOCK_BYTES as u64 {
            stream.write_all(&piece)?;
        }
        Ok(())
    });
    let mut stream = TcpStream::connect(address)?;
    let mut buf = vec![0; BLOCK_BYTES];
    let start = Instant::now();
    for _ in 0..bytes / BLOCK_BYTES as u64 {
        check_interrupt()?;
        stream.read_exact(&mut buf)?;
    }
    let elapsed = start.elapsed();
    sending.join().map_err(|_| io::Error::other("the sending thread panicked"))??;
    Ok(elapsed)
}

/// Reads one file while writing another, and returns the longer of the two times.
pub(super) fn both(from: &Path, to: &Path, bytes: u64) -> io::Result<Duration> {
    let from = from.to_owned();
    let reading = thread::spawn(move || run(&from, bytes, Way::Read));
    let wrote = run(to, bytes, Way::Write);
    let read = reading.join().map_err(|_| io::Error::other("the reading thread panicked"))??;
    Ok(wrote?.max(read))
}
