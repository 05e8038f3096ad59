//! Asks a core of another node one question, as a client on its peer port.

use std::pin::pin;
use std::time::Duration;

use bytes::BytesMut;
use coracle_base::env::{Env, StreamReader, StreamWriter};
use coracle_base::limits::RECEIVE_CHUNK_BYTES;
use coracle_base::task::race::within;

use crate::transport::wire::client::{Request, Response};

/// Sends one request to the core at `address`. Returns `None` if that core is down or slow.
pub(crate) async fn ask_once<E: Env>(
    env: &E,
    address: &str,
    request: &Request,
    timeout: Duration,
) -> Option<Response> {
    let ask = async {
        let (mut reader, mut writer) = env.connect(address, timeout).await.ok()?;
        let mut question = BytesMut::new();
        request.encode(1, &mut question);
        writer.write_all(&mut vec![question.freeze()]).await.ok()?;
        let mut received = BytesMut::new();
        loop {
            received.reserve(RECEIVE_CHUNK_BYTES);
            if reader.read(&mut received).await.ok()? == 0 {
                return None;
            }
            if let Some((_, response)) = Response::decode(&mut received).ok()? {
                return Some(response);
            }
        }
    };
    within(env, timeout, pin!(ask)).await?
}
