//! NATS JetStream: asynchronous publishes with acknowledgements, and ordered push consumers.

use std::io::Write;
use std::time::Duration;

use crate::Result;
use crate::load::{Consumer, Load, MESSAGE_BYTES, Mode, Producer};
use crate::wire::{Wire, retry};

/// The wait before a request is repeated. A cluster without a leader drops requests.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(1);

/// A connection that subscribes to an inbox of its own, and to the subjects below it.
pub struct Client {
    wire: Wire,
    inbox: String,
    /// The subject for an answer to the last message, or empty.
    reply_to: String,
}

pub struct Publisher {
    client: Client,
    stream: String,
    load: Load,
    /// The number of batches that have been sent.
    batches: u64,
}

/// Creates the streams, and connects to their leaders. The servers must be named `n0`, `n1` and so
/// on, in the order of `ports`.
pub fn prepare(ports: &[u16], load: &Load) -> Result<Vec<(Publisher, Client)>> {
    let allow = match load.mode {
        Mode::Plain => "",
        Mode::Atomic => r#","allow_atomic":true"#,
        Mode::Fast => r#","allow_batched":true"#,
    };
    let create = |number| {
        let stream = format!("s{number}");
        let config = format!(r#"{{"name":"{stream}","storage":"file","num_replicas":3{allow}}}"#);
        let created = request(ports[0], &format!("STREAM.CREATE.{stream}"), &config)?;
        let leads = |at: &usize| created.contains(&format!(r#""leader":"n{at}""#));
        let port = ports[(0..ports.len()).find(leads).ok_or("a stream has no leader")?];

        let consumer = Client::connect(port, format!("to.{stream}"))?;
        let config = format!(
            r#"{{"stream_name":"{stream}","config":{{"name":"reader","deliver_subject":"{}",
            "ack_policy":"none","num_replicas":1,"mem_storage":true,
            "flow_control":true,"idle_heartbeat":90000000000}}}}"#,
            consumer.inbox
        );
        request(port, &format!("CONSUMER.CREATE.{stream}.reader"), &config)?;
        let client = Client::connect(port, format!("ack.{stream}"))?;
        Ok((Publisher { client, stream, load: *load, batches: 0 }, consumer))
    };
    (0..load.streams).map(create).collect()
}

/// Calls the JetStream API until it succeeds, and returns the JSON of its reply.
fn request(port: u16, call: &str, json: &str) -> Result<String> {
    let mut attempts = 0;
    retry(|| {
        attempts += 1;
        let mut client = Client::connect(port, format!("reply.{call}.{attempts}"))?;
        client.wire.set_read_timeout(REQUEST_TIMEOUT)?;
        client.wire.send(&format!(
            "PUB $JS.API.{call} {} {}\r\n{json}",
            client.inbox,
            json.len()
        ))?;
        let reply = str::from_utf8(client.receive()?)?;
        if reply.contains(r#""error":"#) {
            return Err(format!("{call} failed: {reply}").into());
        }
        Ok(reply.to_owned())
    })
}

impl Client {
    fn connect(port: u16, inbox: String) -> Result<Self> {
        let mut wire = Wire::connect(port)?;
        wire.send(r#"CONNECT {"verbose":false,"headers":true,"no_responders":true}"#)?;
        wire.send(&format!("SUB {inbox} 1\r\nSUB {inbox}.> 2\r\nPING"))?;
        while wire.line()? != "PONG" {}
        Ok(Self { wire, inbox, reply_to: String::new() })
    }

    /// Waits for a message and reads it as the body. Returns the length of its headers.
    fn read_message(&mut self) -> Result<usize> {
        loop {
            // MSG subject id [reply] length, or HMSG subject id [reply] headers length
            let line = self.wire.line()?;
            let mut words = line.split_ascii_whitespace();
            match words.next() {
                Some(kind @ ("MSG" | "HMSG")) => {
                    let mut last = || words.next_back().unwrap_or_default().parse();
                    let length = last()?;
                    let headers = if kind == "HMSG" { last()? } else { 0 };
                    self.reply_to.replace_range(.., words.nth(2).unwrap_or_default());
                    self.wire.read_body(length)?;
                    return Ok(headers);
                }
                Some("PING") => self.wire.send("PONG")?,
                Some("INFO") => {}
                _ => return Err(format!("unexpected reply: {line}").into()),
            }
        }
    }
}

impl Consumer for Client {
    fn receive(&mut self) -> Result<&[u8]> {
        loop {
            let headers = self.read_message()?;
            match self.wire.body()[..headers].strip_prefix(b"NATS/1.0 ") {
                None => return Ok(&self.wire.body()[headers..]),
                // A heartbeat, or flow control that needs an answer.
                Some(status) if status.starts_with(b"100") => {
                    if !self.reply_to.is_empty() {
                        self.wire.send(&format!("PUB {} 0\r\n", self.reply_to))?;
                    }
                }
                Some(status) => return Err(format!("status {}", status.escape_ascii()).into()),
            }
        }
    }
}

impl Producer for Publisher {
    fn send(&mut self, batch: &[[u8; MESSAGE_BYTES]]) -> Result<()> {
        let Self { client: Client { wire, inbox, .. }, stream, load, batches } = self;
        *batches += 1;
        for (at, message) in (1..).zip(batch) {
            let (out, is_last) = (&mut wire.out, at == load.batch);
            match load.mode {
                Mode::Plain => write!(out, "PUB {stream} {inbox} {MESSAGE_BYTES}\r\n")?,
                Mode::Atomic => {
                    let commit = if is_last { "Nats-Batch-Commit:1\r\n" } else { "" };
                    let id = format_args!("Nats-Batch-Id:{batches}\r\nNats-Batch-Sequence:{at}");
                    let headers = format!("NATS/1.0\r\n{id}\r\n{commit}\r\n");
                    let reply_to = if is_last { inbox.as_str() } else { "" };
                    let (head, total) = (headers.len(), headers.len() + MESSAGE_BYTES);
                    write!(out, "HPUB {stream} {reply_to} {head} {total}\r\n{headers}")?;
                }
                Mode::Fast => {
                    // The operations start, continue and commit a batch.
                    let (operation, flow) = (if is_last { 2 } else { at.min(2) - 1 }, load.batch);
                    let reply_to =
                        format_args!("{inbox}.{batches}.{flow}.fail.{at}.{operation}.$FI");
                    write!(out, "PUB {stream} {reply_to} {MESSAGE_BYTES}\r\n")?;
                }
            }
            wire.out.extend_from_slice(message);
            wire.out.extend_from_slice(b"\r\n");
        }
        wire.flush()
    }

    fn wait(&mut self) -> Result<()> {
        // In the other modes, one acknowledgement covers the batch.
        let mut missing = if self.load.mode == Mode::Plain { self.load.batch } else { 1 };
        while missing > 0 {
            let reply = str::from_utf8(self.client.receive()?)?;
            if reply.starts_with(r#"{"stream":"#) {
                missing -= 1;
            } else if !reply.starts_with(r#"{"type":"ack""#) {
                return Err(format!("a publish failed: {reply}").into());
            }
        }
        Ok(())
    }
}
