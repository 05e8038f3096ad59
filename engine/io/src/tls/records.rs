//! Processes received TLS records, for both kinds of stream.

use std::io::{self, Write as _};

use rustls::Connection;

use super::explain::explain;

/// Processes the records that `tls` has read, and queues any answer: an alert, or a key update.
pub(crate) fn process(tls: &mut Connection) -> io::Result<()> {
    tls.process_new_packets().map_err(|error| explain(&error))?;
    // rustls holds back its answer to a key update until the next write, so write nothing. Skip
    // this if records are still queued, or a peer that never reads could make the queue grow.
    if !tls.is_handshaking() && !tls.wants_write() {
        tls.writer().write(&[]).map(drop)?;
    }
    Ok(())
}
