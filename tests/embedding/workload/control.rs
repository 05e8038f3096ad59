//! Carries a test's requests to its processes, as JSON with one request per connection.

use std::io::{self, Write as _};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};

use serde::Serialize;
use serde::de::DeserializeOwned;

use super::{Outcome, TIMEOUT};

pub fn ask(control: SocketAddr, request: &impl Serialize) -> Result<(), String> {
    let exchange = || {
        let stream = TcpStream::connect(control)?;
        stream.set_read_timeout(Some(2 * TIMEOUT))?;
        send(&stream, request)?;
        receive(&stream)
    };
    exchange().map_err(|error| error.to_string())?
}

/// Answers requests, one at a time, until the process is killed.
pub fn serve<R: DeserializeOwned>(
    control: SocketAddr,
    mut answer: impl FnMut(R) -> Outcome,
) -> Outcome {
    for stream in TcpListener::bind(control)?.incoming() {
        let stream = stream?;
        send(&stream, &answer(receive(&stream)?).map_err(|error| error.to_string()))?;
    }
    Ok(())
}

fn send(mut stream: &TcpStream, message: &impl Serialize) -> io::Result<()> {
    stream.write_all(&serde_json::to_vec(message)?)?;
    stream.shutdown(Shutdown::Write)
}

fn receive<T: DeserializeOwned>(stream: &TcpStream) -> io::Result<T> {
    Ok(serde_json::from_str(&io::read_to_string(stream)?)?)
}
