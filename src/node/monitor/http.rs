//! A minimal HTTP server: one `GET` or `HEAD` per connection, with size and time limits.

use std::borrow::Cow;
use std::io::{self, Write as _};
use std::net::TcpStream;
use std::time::Instant;

use coracle_io::acceptor::{Timed, receive};

use crate::limits::{MONITOR_HEADERS_MAX, MONITOR_REQUEST_BYTES_MAX, MONITOR_REQUEST_TIMEOUT};

pub(super) const UNAVAILABLE: &str = "503 Service Unavailable";

pub(in crate::node) struct Response {
    status: &'static str,
    media_type: &'static str,
    body: Cow<'static, str>,
}

impl Response {
    pub(in crate::node) fn ok(
        media_type: &'static str,
        body: impl Into<Cow<'static, str>>,
    ) -> Self {
        Self { status: "200 OK", media_type, body: body.into() }
    }

    pub(super) fn text(status: &'static str, body: impl Into<Cow<'static, str>>) -> Self {
        Self { status, media_type: "text/plain", body: body.into() }
    }

    pub(super) fn encode(&self, with_body: bool) -> Vec<u8> {
        let Self { status, media_type, body } = self;
        let (length, body) = (body.len(), if with_body { body } else { "" });
        format!(
            "HTTP/1.1 {status}\r\nContent-Type: {media_type}; charset=utf-8\r\nContent-Length: {length}\r\n\
             Content-Security-Policy: default-src 'self'; img-src data:\r\nX-Content-Type-Options: nosniff\r\n\
             Allow: GET, HEAD\r\nCache-Control: no-store\r\nConnection: close\r\n\r\n{body}"
        )
        .into_bytes()
    }
}

/// Serves one request, calling `get` with its path to build the response.
pub(super) fn serve(mut stream: TcpStream, get: impl Fn(&str) -> Response) -> io::Result<()> {
    let (mut received, deadline) = (Vec::new(), Instant::now() + MONITOR_REQUEST_TIMEOUT);
    while receive(&mut Timed { stream: &stream, deadline }, &mut received)? {
        if let Some(response) = respond(&received, &get) {
            return stream.write_all(&response);
        }
    }
    Ok(())
}

/// Returns the response to a request, or `None` if more of the request is needed.
pub(in crate::node) fn respond(received: &[u8], get: impl Fn(&str) -> Response) -> Option<Vec<u8>> {
    let mut headers = [httparse::EMPTY_HEADER; MONITOR_HEADERS_MAX];
    let mut request = httparse::Request::new(&mut headers);
    let response = match request.parse(received) {
        Ok(httparse::Status::Partial) if received.len() < MONITOR_REQUEST_BYTES_MAX => return None,
        Ok(httparse::Status::Partial) => {
            Response::text("431 Request Header Fields Too Large", "the request is too long\n")
        }
        Err(error) => Response::text("400 Bad Request", format!("{error}\n")),
        Ok(_) if matches!(request.method, Some("GET" | "HEAD")) => {
            get(request.path.and_then(|target| target.split('?').next()).unwrap_or_default())
        }
        Ok(_) => Response::text("405 Method Not Allowed", "this port is read-only\n"),
    };
    Some(response.encode(request.method != Some("HEAD")))
}
