//! A blocking RESP connection whose waits end soon after an interrupt.

use std::io::{self, ErrorKind, Read, Write as _};
use std::net::{SocketAddr, TcpStream};
use std::time::{Duration, Instant};

use coracle_bench::interrupt::check_interrupt;
use coracle_resp::connection::Connection;
use coracle_resp::resp::{Reply, encode};

/// Timeout for a reply.
pub const REPLY_WITHIN: Duration = Duration::from_secs(120);
/// Longest wait between checks for an interrupt.
pub const STEP: Duration = Duration::from_millis(300);
/// Timeout for connecting.
const CONNECT_WITHIN: Duration = Duration::from_secs(1);

/// A connection to the server.
pub struct Link {
    connection: Connection,
    sender: TcpStream,
}

impl Link {
    pub fn open(address: SocketAddr) -> io::Result<Self> {
        let stream = retry(|| TcpStream::connect_timeout(&address, CONNECT_WITHIN))?;
        let connection = Connection::over(stream, STEP)?;
        Ok(Self { sender: connection.sender()?, connection })
    }

    pub fn send(&mut self, mut bytes: &[u8]) -> io::Result<()> {
        while !bytes.is_empty() {
            bytes = &bytes[retry(|| self.sender.write(bytes))?..];
        }
        Ok(())
    }

    pub fn reply(&mut self) -> io::Result<Reply<'static>> {
        retry(|| self.connection.reply())
    }

    pub fn call(&mut self, words: &[&[u8]]) -> io::Result<Reply<'static>> {
        self.send(&encode(words))?;
        self.reply()
    }
}

/// Reads the raw bytes after the last reply. The end of the stream is an error.
impl Read for Link {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        retry(|| self.connection.read(buf))
    }
}

/// Repeats `attempt` while it times out, until an interrupt or for [`REPLY_WITHIN`].
fn retry<T>(mut attempt: impl FnMut() -> io::Result<T>) -> io::Result<T> {
    let begun = Instant::now();
    loop {
        check_interrupt()?;
        match attempt() {
            Err(error)
                if matches!(error.kind(), ErrorKind::TimedOut | ErrorKind::WouldBlock)
                    && begun.elapsed() < REPLY_WITHIN => {}
            Err(error) if error.kind() == ErrorKind::Interrupted => {}
            result => return result,
        }
    }
}
