//! A connection for protocols that consist of lines and of bodies with a known length.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{Ipv4Addr, TcpStream};
use std::thread;
use std::time::{Duration, Instant};

use crate::Result;

/// The longest wait for a server.
const TIMEOUT: Duration = Duration::from_secs(60);

/// A blocking connection to a server on this machine.
pub struct Wire {
    reader: BufReader<TcpStream>,
    line: String,
    body: Vec<u8>,
    /// The bytes that the next flush sends.
    pub out: Vec<u8>,
}

impl Wire {
    pub fn connect(port: u16) -> Result<Self> {
        let socket = TcpStream::connect((Ipv4Addr::LOCALHOST, port))?;
        socket.set_nodelay(true)?;
        socket.set_read_timeout(Some(TIMEOUT))?;
        socket.set_write_timeout(Some(TIMEOUT))?;
        let reader = BufReader::with_capacity(256 << 10, socket);
        Ok(Self { reader, line: String::new(), body: Vec::new(), out: Vec::new() })
    }

    pub fn set_read_timeout(&self, timeout: Duration) -> Result<()> {
        Ok(self.reader.get_ref().set_read_timeout(Some(timeout))?)
    }

    pub fn flush(&mut self) -> Result<()> {
        self.reader.get_mut().write_all(&self.out)?;
        self.out.clear();
        Ok(())
    }

    /// Sends `line` and a line ending.
    pub fn send(&mut self, line: &str) -> Result<()> {
        write!(self.out, "{line}\r\n")?;
        self.flush()
    }

    /// Reads a line, and returns it without its ending.
    pub fn line(&mut self) -> Result<&str> {
        self.line.clear();
        match self.reader.read_line(&mut self.line) {
            Ok(0) => Err("the server closed the connection".into()),
            Ok(_) => Ok(self.line.trim_end()),
            Err(error) => Err(format!("the server does not answer: {error}").into()),
        }
    }

    /// Reads a body of `length` bytes, and the line ending after it.
    pub fn read_body(&mut self, length: usize) -> Result<()> {
        self.body.resize(length + 2, 0);
        self.reader.read_exact(&mut self.body)?;
        self.body.truncate(length);
        Ok(())
    }

    /// Returns the body that was read last.
    pub fn body(&self) -> &[u8] {
        &self.body
    }
}

/// Repeats `attempt` until it succeeds, for servers that are still starting.
pub fn retry<T>(mut attempt: impl FnMut() -> Result<T>) -> Result<T> {
    let began = Instant::now();
    loop {
        match attempt() {
            Err(_) if began.elapsed() < TIMEOUT => thread::sleep(Duration::from_millis(50)),
            result => return result,
        }
    }
}
