//! One HTTP request to a port on loopback.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;

use super::wait::SOON;

/// Sends `METHOD /path` and returns status and body.
pub fn request(port: u16, request: &str, body: &str) -> Result<(u16, String), String> {
    with_headers(port, request, "", body)
}

/// Like [`request`]. Each of the `headers` ends with a line break.
pub fn with_headers(
    port: u16,
    request: &str,
    headers: &str,
    body: &str,
) -> Result<(u16, String), String> {
    let mut response = String::new();
    let sent =
        format!("{request} HTTP/1.0\r\n{headers}Content-Length: {}\r\n\r\n{body}", body.len());
    let exchanged = TcpStream::connect(("127.0.0.1", port)).and_then(|mut stream| {
        stream.set_read_timeout(Some(SOON))?;
        stream.write_all(sent.as_bytes())?;
        stream.read_to_string(&mut response)
    });
    exchanged.map_err(|error| error.to_string())?;
    let (head, body) = response.split_once("\r\n\r\n").ok_or("no response")?;
    Ok((head[9..12].parse().unwrap(), body.to_owned()))
}
