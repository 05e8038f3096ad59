//! Redis Streams: pipelines of `XADD` that end with `WAITAOF`, and blocking `XREAD`.

use std::io::Write;
use std::thread;
use std::time::Duration;

use crate::Result;
use crate::load::{Consumer, Load, MESSAGE_BYTES, Mode, Producer};
use crate::wire::{Wire, retry};

/// The most messages in a reply to `XREAD`.
const READ_MESSAGES: usize = 4096;
/// The pause between two requests for the positions of the replicas.
const PROMPT_PAUSE: Duration = Duration::from_millis(2);

pub struct Appender {
    wire: Wire,
    /// An `XADD` command up to its message.
    head: String,
    load: Load,
}

pub struct Reader {
    wire: Wire,
    key: String,
    last_id: String,
    /// The messages of the current reply that have not been read.
    remaining: usize,
}

/// Waits until both replicas follow the primary, and connects to it.
pub fn prepare(port: u16, load: &Load) -> Result<Vec<(Appender, Reader)>> {
    let mut control = retry(|| Wire::connect(port))?;
    control.send("INCR prompts\r\nWAITAOF 1 2 0")?;
    number(&mut control, ':')?;
    expect_copies(&mut control, 2)?;
    thread::spawn(move || prompt_replicas(control));

    let connect = |stream| {
        let key = format!("s{stream}");
        let head = format!(
            "*5\r\n$4\r\nXADD\r\n${}\r\n{key}\r\n$1\r\n*\r\n$1\r\nm\r\n${MESSAGE_BYTES}\r\n",
            key.len()
        );
        let appender = Appender { wire: Wire::connect(port)?, head, load: *load };
        let reader = Reader { wire: Wire::connect(port)?, key, last_id: "0".into(), remaining: 0 };
        Ok((appender, reader))
    };
    (0..load.streams).map(connect).collect()
}

/// Makes the primary ask the replicas for their positions, again and again.
///
/// `WAITAOF` asks only once, and a replica may answer before it has flushed. Its next report would
/// then come up to a second later, unless another client waits too.
fn prompt_replicas(mut wire: Wire) -> Result<()> {
    loop {
        wire.send("INCR prompts\r\nWAIT 1 0")?;
        number(&mut wire, ':')?;
        number(&mut wire, ':')?;
        thread::sleep(PROMPT_PAUSE);
    }
}

impl Producer for Appender {
    fn send(&mut self, batch: &[[u8; MESSAGE_BYTES]]) -> Result<()> {
        let out = &mut self.wire.out;
        if self.load.mode == Mode::Atomic {
            out.extend_from_slice(b"MULTI\r\n");
        }
        for message in batch {
            out.extend_from_slice(self.head.as_bytes());
            out.extend_from_slice(message);
            out.extend_from_slice(b"\r\n");
        }
        if self.load.mode == Mode::Atomic {
            out.extend_from_slice(b"EXEC\r\n");
        }
        self.wire.send("WAITAOF 1 1 0")
    }

    fn wait(&mut self) -> Result<()> {
        let wire = &mut self.wire;
        if self.load.mode == Mode::Atomic {
            for _ in 0..=self.load.batch {
                value(wire, '+')?;
            }
            number(wire, '*')?;
        }
        for _ in 0..self.load.batch {
            bulk(wire)?;
        }
        expect_copies(wire, 1)
    }
}

impl Consumer for Reader {
    fn receive(&mut self) -> Result<&[u8]> {
        let Self { wire, key, last_id, remaining } = self;
        if *remaining == 0 {
            write!(wire.out, "XREAD COUNT {READ_MESSAGES} BLOCK 0 STREAMS {key} {last_id}\r\n")?;
            wire.flush()?;
            // [[key, [entry, ...]]]
            number(wire, '*')?;
            number(wire, '*')?;
            bulk(wire)?;
            *remaining = number(wire, '*')?;
        }
        *remaining -= 1;
        // [id, [field, message]]
        number(wire, '*')?;
        last_id.replace_range(.., str::from_utf8(bulk(wire)?)?);
        number(wire, '*')?;
        bulk(wire)?;
        bulk(wire)
    }
}

/// Reads the reply to `WAITAOF`, which must count the primary and at least `replicas`.
fn expect_copies(wire: &mut Wire, replicas: usize) -> Result<()> {
    number(wire, '*')?;
    if number(wire, ':')? != 1 || number(wire, ':')? < replicas {
        return Err("WAITAOF reports too few durable copies".into());
    }
    Ok(())
}

fn value(wire: &mut Wire, kind: char) -> Result<&str> {
    let line = wire.line()?;
    line.strip_prefix(kind).ok_or_else(|| format!("unexpected reply: {line}").into())
}

fn number(wire: &mut Wire, kind: char) -> Result<usize> {
    Ok(value(wire, kind)?.parse()?)
}

fn bulk(wire: &mut Wire) -> Result<&[u8]> {
    let length = number(wire, '$')?;
    wire.read_body(length)?;
    Ok(wire.body())
}
