//! The reply writer, which encodes values for the connection's protocol.

use bytes::{BufMut, Bytes, BytesMut};

/// The RESP version of a connection. It starts as 2 and can be changed with `HELLO`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Protocol {
    /// RESP2.
    #[default]
    Resp2,
    /// RESP3.
    Resp3,
}

impl Protocol {
    /// Returns the version number used in `HELLO` and client listings.
    #[must_use]
    pub fn number(self) -> u8 {
        match self {
            Self::Resp2 => 2,
            Self::Resp3 => 3,
        }
    }
}

/// Appends replies to a buffer.
#[derive(Debug)]
pub struct Writer<'a> {
    out: &'a mut BytesMut,
    protocol: Protocol,
}

impl<'a> Writer<'a> {
    /// Creates a writer that appends to `out`.
    pub fn new(out: &'a mut BytesMut, protocol: Protocol) -> Self {
        Self { out, protocol }
    }

    /// Returns the writer's protocol.
    #[must_use]
    pub fn protocol(&self) -> Protocol {
        self.protocol
    }

    /// Returns the number of bytes in the buffer.
    #[must_use]
    pub fn written(&self) -> usize {
        self.out.len()
    }

    /// Truncates the buffer to `bytes` bytes.
    pub fn rewind(&mut self, bytes: usize) {
        self.out.truncate(bytes);
    }

    /// Reserves capacity for `bytes` more bytes.
    pub fn reserve(&mut self, bytes: usize) {
        self.out.reserve(bytes);
    }

    fn length(&mut self, kind: u8, number: usize) {
        self.out.put_u8(kind);
        self.out.put_slice(itoa::Buffer::new().format(number).as_bytes());
        self.out.put_slice(b"\r\n");
    }

    /// Writes `+text`.
    pub fn simple(&mut self, text: &str) {
        self.line(b'+', text);
    }

    /// Writes `+OK`.
    pub fn ok(&mut self) {
        self.out.put_slice(b"+OK\r\n");
    }

    /// Writes `-text`, replacing line breaks with spaces. `text` starts with the error code, such
    /// as `ERR`.
    pub fn error(&mut self, text: &str) {
        self.line(b'-', text);
    }

    fn line(&mut self, kind: u8, text: &str) {
        self.out.put_u8(kind);
        let clean = |byte: u8| if matches!(byte, b'\r' | b'\n') { b' ' } else { byte };
        self.out.extend(text.bytes().map(clean));
        self.out.put_slice(b"\r\n");
    }

    /// Writes `:number`.
    pub fn integer(&mut self, number: i64) {
        self.out.put_u8(b':');
        self.out.put_slice(itoa::Buffer::new().format(number).as_bytes());
        self.out.put_slice(b"\r\n");
    }

    /// Writes `:count`.
    pub fn count(&mut self, count: usize) {
        self.length(b':', count);
    }

    /// Writes a bulk string, such as `$5\r\nbytes\r\n`.
    pub fn bulk(&mut self, bytes: &[u8]) {
        self.out.reserve(bytes.len() + 24);
        self.length(b'$', bytes.len());
        self.out.put_slice(bytes);
        self.out.put_slice(b"\r\n");
    }

    /// Writes text as a bulk string.
    pub fn text(&mut self, text: &str) {
        self.bulk(text.as_bytes());
    }

    /// Writes a number as a bulk string.
    pub fn bulk_integer(&mut self, number: i64) {
        self.bulk(itoa::Buffer::new().format(number).as_bytes());
    }

    /// Writes human-readable text, as a verbatim string in RESP3.
    pub fn verbatim(&mut self, text: &str) {
        match self.protocol {
            Protocol::Resp2 => self.text(text),
            Protocol::Resp3 => {
                self.length(b'=', text.len() + 4);
                self.out.put_slice(b"txt:");
                self.out.put_slice(text.as_bytes());
                self.out.put_slice(b"\r\n");
            }
        }
    }

    /// Writes a null value.
    pub fn null(&mut self) {
        self.out.put_slice(match self.protocol {
            Protocol::Resp2 => b"$-1\r\n",
            Protocol::Resp3 => b"_\r\n",
        });
    }

    /// Writes a null array.
    pub fn null_array(&mut self) {
        self.out.put_slice(match self.protocol {
            Protocol::Resp2 => b"*-1\r\n",
            Protocol::Resp3 => b"_\r\n",
        });
    }

    /// Writes the header of an array of `count` values.
    pub fn array(&mut self, count: usize) {
        self.length(b'*', count);
    }

    /// Writes the header of a map of `count` pairs, which is a flat array in RESP2.
    pub fn map(&mut self, count: usize) {
        match self.protocol {
            Protocol::Resp2 => self.length(b'*', count * 2),
            Protocol::Resp3 => self.length(b'%', count),
        }
    }

    /// Writes the header of a set of `count` values, which is an array in RESP2.
    pub fn set(&mut self, count: usize) {
        match self.protocol {
            Protocol::Resp2 => self.length(b'*', count),
            Protocol::Resp3 => self.length(b'~', count),
        }
    }

    /// Writes a boolean, as 1 or 0 in RESP2.
    pub fn boolean(&mut self, value: bool) {
        match self.protocol {
            Protocol::Resp2 => self.integer(i64::from(value)),
            Protocol::Resp3 => self.out.put_slice(if value { b"#t\r\n" } else { b"#f\r\n" }),
        }
    }

    /// Writes a floating-point number, as a bulk string in RESP2.
    pub fn double(&mut self, number: f64) {
        let text = number.to_string();
        match self.protocol {
            Protocol::Resp2 => self.text(&text),
            Protocol::Resp3 => self.line(b',', &text),
        }
    }

    /// Appends bytes that are already encoded.
    pub fn raw(&mut self, bytes: &[u8]) {
        self.out.put_slice(bytes);
    }
}

/// Returns the reply that `write` produces, in a buffer of its own.
pub(crate) fn encode(protocol: Protocol, write: impl FnOnce(&mut Writer<'_>)) -> Bytes {
    let mut reply = BytesMut::new();
    write(&mut Writer::new(&mut reply, protocol));
    reply.freeze()
}
