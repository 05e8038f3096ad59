//! A blocking connection to a RESP server.

use std::fmt::Debug;
use std::io::{self, Read, Write};
use std::net::{Shutdown, SocketAddr, TcpStream};
use std::time::{Duration, Instant};

use super::resp::{Reply, encode, encode_auth, parse};

/// Maximum number of bytes per read.
const CHUNK_BYTES: usize = 64 << 10;

trait Layer: Read + Write + Send + Sync + Debug {}

impl<T: Read + Write + Send + Sync + Debug> Layer for T {}

/// A RESP connection. Do not reuse it after an error, because a late reply could be mistaken for
/// the next one.
#[derive(Debug)]
pub struct Connection {
    stream: TcpStream,
    layer: Option<Box<dyn Layer>>,
    /// The receive buffer. `taken` is the number of its bytes already consumed.
    received: Vec<u8>,
    taken: usize,
    timeout: Duration,
}

impl Connection {
    /// Connects to `address`. The connect, each send, and each wait for a reply take at most
    /// `timeout`.
    ///
    /// # Errors
    /// Returns the I/O error, which may be a timeout.
    pub fn open(address: SocketAddr, timeout: Duration) -> io::Result<Self> {
        Self::over(TcpStream::connect_timeout(&address, timeout)?, timeout)
    }

    /// Wraps a connected stream, whichever side opened it.
    ///
    /// # Errors
    /// Fails if the socket options cannot be set.
    pub fn over(stream: TcpStream, timeout: Duration) -> io::Result<Self> {
        stream.set_nodelay(true)?;
        stream.set_write_timeout(Some(timeout))?;
        Ok(Self { stream, layer: None, received: Vec::new(), taken: 0, timeout })
    }

    /// Routes all I/O through `layer`, such as TLS, which must wrap a clone of this connection's
    /// socket.
    #[must_use]
    pub fn through(self, layer: impl Read + Write + Send + Sync + Debug + 'static) -> Self {
        Self { layer: Some(Box::new(layer)), ..self }
    }

    fn top(&mut self) -> &mut dyn Layer {
        self.layer.as_deref_mut().unwrap_or(&mut self.stream)
    }

    /// Sends `AUTH`.
    ///
    /// # Errors
    /// Same as [`Connection::reply`] and [`Reply::into_result`].
    pub fn log_in(&mut self, user: Option<&str>, password: &str) -> io::Result<()> {
        self.send_raw(&encode_auth(user, password))?;
        self.reply()?.into_result().map(drop)
    }

    /// Sends a command and waits for its reply.
    ///
    /// # Errors
    /// Same as [`Connection::reply`].
    pub fn call(&mut self, words: &[&[u8]]) -> io::Result<Reply<'static>> {
        self.send(words)?;
        self.reply()
    }

    /// Sends a command given as space-separated words, and waits for its reply.
    ///
    /// # Errors
    /// Same as [`Connection::reply`].
    pub fn command(&mut self, line: &str) -> io::Result<Reply<'static>> {
        let words: Vec<&[u8]> = line.split(' ').map(str::as_bytes).collect();
        self.call(&words)
    }

    /// Sends a command.
    ///
    /// # Errors
    /// Returns the I/O error if the write fails.
    pub fn send(&mut self, words: &[&[u8]]) -> io::Result<()> {
        self.send_raw(&encode(words))
    }

    /// Sends raw bytes.
    ///
    /// # Errors
    /// Returns the I/O error if the write fails.
    pub fn send_raw(&mut self, bytes: &[u8]) -> io::Result<()> {
        self.top().write_all(bytes)?;
        self.top().flush()
    }

    /// Clones the socket, so that one thread can send while another waits for replies.
    ///
    /// # Errors
    /// Returns the I/O error if the socket cannot be cloned.
    pub fn sender(&self) -> io::Result<TcpStream> {
        self.stream.try_clone()
    }

    /// Shuts down the sending direction.
    ///
    /// # Errors
    /// Returns the I/O error if the shutdown fails.
    pub fn finish(&mut self) -> io::Result<()> {
        self.stream.shutdown(Shutdown::Write)
    }

    /// Waits for a reply.
    ///
    /// # Errors
    /// Fails if the connection breaks or closes, the reply times out, or the data is not valid
    /// RESP.
    pub fn reply(&mut self) -> io::Result<Reply<'static>> {
        let deadline = Instant::now() + self.timeout;
        loop {
            match parse(&self.received[self.taken..]) {
                Ok(None) => {}
                Ok(Some((reply, length))) => {
                    self.taken += length;
                    return Ok(reply.into_owned());
                }
                Err(error) => return Err(io::Error::new(io::ErrorKind::InvalidData, error)),
            }
            self.receive(deadline)?;
        }
    }

    /// Reads until the peer closes or resets the connection, and returns the unconsumed bytes.
    ///
    /// # Panics
    /// Panics if the connection stays open and idle for longer than its timeout.
    #[track_caller]
    pub fn drain_lossy(&mut self) -> Vec<u8> {
        loop {
            match self.receive(Instant::now() + self.timeout) {
                Ok(()) => {}
                Err(error) if error.kind() == io::ErrorKind::TimedOut => {
                    let count = self.received.len() - self.taken;
                    panic!("the server keeps the connection open; it sent {count} bytes")
                }
                Err(_) => return self.received.split_off(std::mem::take(&mut self.taken)),
            }
        }
    }

    /// Reads at least one byte.
    fn receive(&mut self, deadline: Instant) -> io::Result<()> {
        self.received.drain(..std::mem::take(&mut self.taken));
        let late = || io::Error::new(io::ErrorKind::TimedOut, "no reply in time");
        let mut chunk = [0; CHUNK_BYTES];
        loop {
            let left = deadline.saturating_duration_since(Instant::now());
            if left.is_zero() {
                return Err(late());
            }
            self.stream.set_read_timeout(Some(left))?;
            return match self.top().read(&mut chunk) {
                Ok(0) => Err(io::Error::new(
                    io::ErrorKind::UnexpectedEof,
                    "the server closed the connection",
                )),
                Ok(count) => {
                    self.received.extend_from_slice(&chunk[..count]);
                    Ok(())
                }
                Err(error) if error.kind() == io::ErrorKind::Interrupted => continue,
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => Err(late()),
                Err(error) => Err(error),
            };
        }
    }
}

/// Reads the raw bytes after the last reply. The end of the stream is an error.
impl Read for Connection {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        if self.taken == self.received.len() {
            self.receive(Instant::now() + self.timeout)?;
        }
        (&self.received[self.taken..]).read(buf).inspect(|count| self.taken += count)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::net::TcpListener;

    use super::*;

    /// Connects to a server that sends `text`, and then either closes the connection or waits for
    /// the client to close it.
    fn connected(text: &'static [u8], closes: bool) -> Connection {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        std::thread::spawn(move || {
            let (mut stream, _) = listener.accept().unwrap();
            stream.write_all(text).unwrap();
            if !closes {
                let _ = stream.read(&mut [0]);
            }
        });
        let timeout = if closes { Duration::from_secs(30) } else { Duration::from_millis(50) };
        Connection::open(address, timeout).unwrap()
    }

    #[test]
    fn replies_come_one_by_one_and_then_the_reason_why_none_does() {
        let text = b"+OK\r\n:1\r\n$3\r\nab";
        let mut connection = connected(text, true);
        assert_eq!(connection.reply().unwrap(), Reply::Simple("OK".into()));
        assert_eq!(connection.reply().unwrap(), Reply::Integer(1));
        assert_eq!(connection.reply().unwrap_err().kind(), io::ErrorKind::UnexpectedEof);
        assert_eq!(connection.drain_lossy(), b"$3\r\nab");
        let late = connected(text, false).reply().and_then(|_| connected(b"$3", false).reply());
        assert_eq!(late.unwrap_err().kind(), io::ErrorKind::TimedOut);
        let other = connected(b"HTTP/1.1 200 OK\r\n", true).reply().unwrap_err();
        assert!(other.to_string().contains("not a RESP server"), "{other}");
    }
}
