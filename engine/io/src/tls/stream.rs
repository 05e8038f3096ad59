//! TLS for sockets on ordinary threads. Cores use `runtime::tls`.

use std::io::{self, Read, Write};

use rustls::Connection;

use super::{Connector, Port, closed_in_handshake, process};

/// A socket with or without TLS. Written bytes may stay buffered until [`Write::flush`].
#[derive(Debug)]
pub struct Stream<S> {
    socket: S,
    tls: Option<Box<Connection>>,
}

impl<S: Read + Write> Stream<S> {
    /// Wraps a socket without TLS.
    pub fn plain(socket: S) -> Self {
        Self { socket, tls: None }
    }

    /// Wraps a client socket. With a connector, performs the handshake and verifies that the server
    /// is `host`.
    ///
    /// # Errors
    /// Returns socket errors, or [`io::ErrorKind::PermissionDenied`] if TLS fails. A rejected
    /// client certificate may instead be reported by the first read.
    pub fn connect(socket: S, connector: Option<&Connector>, host: &str) -> io::Result<Self> {
        match connector {
            Some(connector) => Self::shake_hands(socket, connector.begin(host)?),
            None => Ok(Self::plain(socket)),
        }
    }

    /// Like [`Stream::connect`], for a non-blocking socket. The first write starts the handshake,
    /// and reads complete it.
    ///
    /// # Errors
    /// Fails if `host` is not a valid host name.
    pub fn begin(socket: S, connector: Option<&Connector>, host: &str) -> io::Result<Self> {
        let mut tls = connector.map(|connector| connector.begin(host).map(Box::new)).transpose()?;
        // Buffer all data written during the handshake, because the socket would not signal when to
        // retry the write.
        tls.iter_mut().for_each(|tls| tls.set_buffer_limit(None));
        Ok(Self { socket, tls })
    }

    fn shake_hands(mut socket: S, mut tls: Connection) -> io::Result<Self> {
        send(&mut tls, &mut socket)?;
        while tls.is_handshaking() {
            match receive(&mut tls, &mut socket) {
                Ok(true) => send(&mut tls, &mut socket)?,
                Ok(false) => return Err(closed_in_handshake()),
                Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    return Err(io::Error::new(
                        io::ErrorKind::TimedOut,
                        "TLS: no response to the handshake; does the other side use TLS?",
                    ));
                }
                Err(error) => return Err(error),
            }
        }
        Ok(Self { socket, tls: Some(Box::new(tls)) })
    }

    /// Returns the underlying socket, for setting options.
    pub fn socket(&mut self) -> &mut S {
        &mut self.socket
    }
}

/// Performs the server's side of a handshake on `socket`, with the settings of `port`.
pub fn accept<S: Read + Write>(socket: S, port: &Port) -> io::Result<Stream<S>> {
    Stream::shake_hands(socket, port.begin()?)
}

/// Returns true if the peer presented a trusted certificate.
pub fn is_certified<S: Read + Write>(stream: &Stream<S>) -> bool {
    stream.tls.as_ref().is_some_and(|tls| tls.peer_certificates().is_some())
}

/// Sends close_notify, because OpenSSL reports an error for a stream that ends without it.
pub fn close<S: Read + Write>(stream: &mut Stream<S>) -> io::Result<()> {
    stream.tls.iter_mut().for_each(|tls| tls.send_close_notify());
    stream.flush()
}

fn send(tls: &mut Connection, socket: &mut impl Write) -> io::Result<()> {
    while tls.wants_write() {
        if tls.write_tls(socket)? == 0 {
            return Err(io::ErrorKind::WriteZero.into());
        }
    }
    Ok(())
}

/// Reads and processes TLS records. Returns false at the end of the stream.
fn receive(tls: &mut Connection, socket: &mut (impl Read + Write)) -> io::Result<bool> {
    let count = tls.read_tls(socket)?;
    let awaits_flush = tls.wants_write();
    let processed = process(tls);
    // Send any answer, unless the caller has yet to flush its own data, which could block. If the
    // socket has failed, its next use reports the error.
    if processed.is_err() || !awaits_flush && !tls.is_handshaking() {
        let _ = send(tls, socket);
    }
    processed.map(|()| count > 0)
}

impl<S: Read + Write> Read for Stream<S> {
    fn read(&mut self, buf: &mut [u8]) -> io::Result<usize> {
        let Some(tls) = &mut self.tls else { return self.socket.read(buf) };
        while tls.wants_read() {
            let is_handshaking = tls.is_handshaking();
            // Our protocols detect truncated messages, so EOF without close_notify is not an error.
            if !receive(tls, &mut self.socket)? {
                return Ok(0);
            }
            if is_handshaking {
                send(tls, &mut self.socket)?;
            }
        }
        tls.reader().read(buf)
    }
}

impl<S: Read + Write> Write for Stream<S> {
    fn write(&mut self, buf: &[u8]) -> io::Result<usize> {
        let Some(tls) = &mut self.tls else { return self.socket.write(buf) };
        send(tls, &mut self.socket)?;
        tls.writer().write(buf)
    }

    fn flush(&mut self) -> io::Result<()> {
        self.tls.as_mut().map_or(Ok(()), |tls| send(tls, &mut self.socket))
    }
}
