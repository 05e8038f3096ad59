//! The scenario `pauses`: measures how long other clients wait while one command affects many
//! keys.
//!
//! Two clients send requests continuously, one `GET` and the other `SET`. Meanwhile a third client
//! lists all keys, deletes many keys with one command, makes many keys expire at once, and removes
//! all keys. The result is the maximum latency of `GET` and `SET` during each of these operations,
//! and during two quiet seconds. The command also works against plain Redis.

mod link;

use std::io::{self, BufRead as _, BufReader, Read as _};
use std::net::{SocketAddr, ToSocketAddrs as _};
use std::sync::Barrier;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant, SystemTime};

use clap::Args;
use coracle_bench::frame::{self, Failure, Fallible};
use coracle_bench::interrupt;
use coracle_bench::report::{self, Table, grouped, micros};
use coracle_resp::connection::Connection;
use coracle_resp::resp::{Reply, encode, encode_command};
use serde::Serialize;

use self::link::{Link, REPLY_WITHIN, STEP};

/// Number of commands per pipeline.
const BATCH: u32 = 1000;
/// Think time of the measured clients, between a reply and the next request.
const THINK: Duration = Duration::from_micros(300);
/// Length of the quiet measurement, with no other command running.
const QUIET: Duration = Duration::from_secs(2);
/// How long the measured clients run before the operation starts.
const LEAD: Duration = Duration::from_millis(50);
/// Attempts at writing the expiring keys before they expire.
const EXPIRY_TRIES: u32 = 3;
/// Longest first line of the reply to `KEYS`.
const HEAD_BYTES_MAX: u64 = 4096;

/// Options of the scenario `pauses`.
#[derive(Args, Clone, Debug)]
pub struct PausesArgs {
    /// An empty server: one node that serves all slots, or a plain Redis
    #[arg(long, default_value = "127.0.0.1:7001")]
    addr: String,
    /// Number of keys to load
    #[arg(long, default_value_t = 1_000_000, value_parser = clap::value_parser!(u32).range(1000..=20_000_000))]
    keys: u32,
    /// Number of keys that one `DEL` removes
    #[arg(long, default_value_t = 10_000, value_parser = clap::value_parser!(u32).range(1..=100_000))]
    deleted: u32,
}

/// The maximum latencies of the other clients during one operation.
#[derive(Clone, Debug, Serialize)]
struct Pause {
    beside: &'static str,
    seconds: f64,
    longest_get_ms: f64,
    longest_set_ms: f64,
}

#[derive(Debug, Serialize)]
struct Summary {
    keys: u32,
    deleted: u32,
    pauses: Vec<Pause>,
    /// The server's reason for refusing `KEYS`, which is then not measured.
    keys_refused: Option<String>,
}

/// Runs the scenario.
pub fn run(args: &PausesArgs) -> Fallible {
    let failed = |error: Failure| Failure::from(format!("{}: {error}", args.addr));
    let mut addresses = args.addr.to_socket_addrs().map_err(|error| failed(error.into()))?;
    let server = Server { address: addresses.next().ok_or_else(|| failed("no address".into()))? };
    frame::begin();
    let mut summary =
        Summary { keys: args.keys, deleted: args.deleted, pauses: Vec::new(), keys_refused: None };
    let ending = server.check_empty().and_then(|()| {
        let ending = measure(server, args, &mut summary);
        let cleared = server.clear(ending.is_ok()).inspect_err(|_| {
            eprintln!("{} may still have the keys of this run; send it FLUSHALL", args.addr);
        });
        ending.and(cleared)
    });
    summary.print(&args.addr);
    frame::conclude(&summary, ending.map_err(failed))
}

impl Summary {
    fn print(&self, address: &str) {
        let keys = grouped(self.keys.into());
        let title = format!("longest wait of other clients of {address}, {keys} keys");
        let mut table = Table::new(title, &["beside", "seconds", "GET", "SET"]);
        for pause in &self.pauses {
            let cells = [pause.longest_get_ms, pause.longest_set_ms].map(|ms| micros(ms * 1e3));
            let seconds = format!("{:.2}", pause.seconds);
            table.row([pause.beside.to_owned(), seconds].into_iter().chain(cells));
        }
        if !self.pauses.is_empty() {
            table.print();
        }
        if let Some(reason) = &self.keys_refused {
            report::print(&format!(
                "KEYS was not measured, because the server refused: {reason}\n"
            ));
        }
    }
}

fn measure(server: Server, args: &PausesArgs, summary: &mut Summary) -> Fallible {
    let (mut connection, pauses) = (server.connect()?, &mut summary.pauses);
    server.fill(args.keys, "key", None)?;
    pauses.push(server.watch("nothing", || Ok(interrupt::sleep(QUIET)?))?);
    // The measured clients have added one key.
    let lasting = i64::from(args.keys) + 1;
    let pause =
        server.watch("KEYS *", || server.list(lasting).map(|it| summary.keys_refused = it))?;
    pauses.extend(summary.keys_refused.is_none().then_some(pause));

    // Use one slot, because a cluster rejects a `DEL` across slots.
    server.fill(args.deleted, "{one}", None)?;
    let names: Vec<_> = (0..args.deleted).map(|at| name("{one}", at)).collect();
    let words: Vec<&[u8]> =
        std::iter::once(&b"DEL"[..]).chain(names.iter().map(String::as_bytes)).collect();
    pauses.push(server.watch("DEL of many", || match connection.call(&words)? {
        Reply::Integer(count) if count == i64::from(args.deleted) => Ok(()),
        reply => Err(refused("DEL", &reply)),
    })?);

    // Start the clients before the keys expire, because the longest pause may come first.
    interrupt::sleep(server.fill_expiring(args.keys / 4)?.saturating_sub(LEAD))?;
    pauses.push(server.watch("keys that expire", || {
        let begun = Instant::now();
        loop {
            match size(&mut connection)? {
                found if found == lasting => return Ok(()),
                found if found < lasting || begun.elapsed() > REPLY_WITHIN => {
                    return Err(miscounted("DBSIZE", found, lasting));
                }
                _ => thread::sleep(Duration::from_millis(10)),
            }
        }
    })?);
    pauses.push(server.watch("FLUSHALL", || match connection.call(&[b"FLUSHALL"])? {
        Reply::Simple(_) => Ok(()),
        reply => Err(refused("FLUSHALL", &reply)),
    })?);
    Ok(())
}

fn size(connection: &mut Link) -> Fallible<i64> {
    match connection.call(&[b"DBSIZE"])? {
        Reply::Integer(keys) => Ok(keys),
        reply => Err(refused("DBSIZE", &reply)),
    }
}

fn miscounted(command: &'static str, found: i64, expected: i64) -> Failure {
    let advice = "is the server dropping keys, or is another client using it?";
    format!("{command} found {found} keys instead of {expected}; {advice}").into()
}

fn refused(command: &'static str, reply: &Reply<'_>) -> Failure {
    let reply = reply.error().map_or_else(|| format!("{reply:?}"), str::to_owned);
    format!("the server refused {command}: {reply}").into()
}

fn name(prefix: &str, at: u32) -> String {
    format!("{prefix}:{at:010}")
}

#[derive(Clone, Copy, Debug)]
struct Server {
    address: SocketAddr,
}

impl Server {
    fn connect(self) -> io::Result<Link> {
        Link::open(self.address)
    }

    fn check_empty(self) -> Fallible {
        match size(&mut self.connect()?)? {
            0 => Ok(()),
            keys => Err(format!("its {keys} keys would be deleted; use an empty server").into()),
        }
    }

    /// Removes the keys of the run, also after an interrupt. Waits only briefly unless the run
    /// `is_complete`, because the server may be frozen.
    fn clear(self, is_complete: bool) -> Fallible {
        let timeout = if is_complete { REPLY_WITHIN } else { 2 * STEP };
        match Connection::open(self.address, timeout)?.call(&[b"FLUSHALL"])? {
            Reply::Simple(_) => Ok(()),
            reply => Err(refused("FLUSHALL", &reply)),
        }
    }

    /// Writes `keys` keys that expire at the same moment. Returns the time until that moment.
    fn fill_expiring(self, keys: u32) -> Fallible<Duration> {
        // Time a trial fill, to choose an expiry time that comes after the real fill has finished.
        let mut begun = Instant::now();
        self.fill(keys, "due", None)?;
        for _ in 0..EXPIRY_TRIES {
            let due = SystemTime::now() + 2 * begun.elapsed() + Duration::from_secs(1);
            let due_ms = due.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_millis();
            begun = Instant::now();
            self.fill(keys, "due", i64::try_from(due_ms).ok())?;
            if let Ok(left) = due.duration_since(SystemTime::now()) {
                return Ok(left);
            }
        }
        Err("the keys expired while they were still being written; use fewer --keys".into())
    }

    /// Writes `keys` small keys. `due_ms` is their expiry time in milliseconds since the Unix
    /// epoch.
    fn fill(self, keys: u32, prefix: &str, due_ms: Option<i64>) -> Fallible {
        let (mut connection, due) = (self.connect()?, due_ms.map(|due| due.to_string()));
        let mut commands = Vec::new();
        for begin in (0..keys).step_by(BATCH as usize) {
            let batch = begin..keys.min(begin + BATCH);
            commands.clear();
            for at in batch.clone() {
                let key = name(prefix, at);
                let set: [&[u8]; 3] = [b"SET", key.as_bytes(), b"0123456789"];
                match &due {
                    None => encode_command(&mut commands, &set),
                    Some(due) => {
                        let with_due = [&set[..], &[b"PXAT", due.as_bytes()]].concat();
                        encode_command(&mut commands, &with_due);
                    }
                }
            }
            connection.send(&commands)?;
            for _ in batch {
                match connection.reply()? {
                    Reply::Simple(_) => {}
                    reply => return Err(refused("SET", &reply)),
                }
            }
        }
        Ok(())
    }

    /// Runs `KEYS *`, which must find `keys` keys, and discards the reply. Returns the reason if
    /// the server refuses, as it does if the reply would be too long.
    fn list(self, keys: i64) -> Fallible<Option<String>> {
        let mut connection = self.connect()?;
        connection.send(&encode(&[b"KEYS", b"*"]))?;
        let (mut reply, mut head) = (BufReader::with_capacity(1 << 20, connection), String::new());
        reply.by_ref().take(HEAD_BYTES_MAX).read_line(&mut head)?;
        let head = head.trim_end();
        match head.strip_prefix('*').and_then(|count| count.parse().ok()) {
            Some(found) if found == keys => {}
            Some(found) => return Err(miscounted("KEYS", found, keys)),
            None => return Ok(Some(head.trim_start_matches('-').to_owned())),
        }
        // Each key takes two lines.
        let mut lines = 0;
        while lines < 2 * keys {
            let chunk = reply.fill_buf()?;
            lines += chunk.iter().filter(|byte| **byte == b'\n').count() as i64;
            let count = chunk.len();
            reply.consume(count);
        }
        Ok(None)
    }

    /// Runs `act` and measures how long the other clients wait meanwhile.
    fn watch(self, beside: &'static str, act: impl FnOnce() -> Fallible) -> Fallible<Pause> {
        let (is_over, started) = (&AtomicBool::new(false), &Barrier::new(3));
        let (getter, setter) = (self.connect()?, self.connect()?);
        thread::scope(|scope| {
            let ask = |connection, words: &'static [&'static [u8]]| {
                scope.spawn(move || {
                    started.wait();
                    longest_wait(connection, words, is_over)
                })
            };
            let clients =
                [ask(getter, &[b"GET", b"watched"]), ask(setter, &[b"SET", b"watched", b"0"])];
            started.wait();
            thread::sleep(LEAD);
            let begun = Instant::now();
            let done = act();
            let seconds = begun.elapsed().as_secs_f64();
            is_over.store(true, Ordering::Relaxed);
            let [get, set] = clients.map(|client| client.join().expect("it does not panic"));
            let [longest_get_ms, longest_set_ms] =
                [get?, set?].map(|longest| longest.as_secs_f64() * 1e3);
            done?;
            Ok(Pause { beside, seconds, longest_get_ms, longest_set_ms })
        })
    }
}

/// Repeats a request until the measurement `is_over`, but sends it at least once. Returns the
/// longest latency.
fn longest_wait(mut connection: Link, words: &[&[u8]], is_over: &AtomicBool) -> Fallible<Duration> {
    let mut longest = Duration::ZERO;
    loop {
        let asked = Instant::now();
        let reply = connection.call(words)?;
        longest = longest.max(asked.elapsed());
        if reply.error().is_some() {
            return Err(refused("a measured GET or SET", &reply));
        }
        if is_over.load(Ordering::Relaxed) {
            return Ok(longest);
        }
        thread::sleep(THINK);
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::net::TcpListener;
    use std::sync::{Arc, Mutex};

    use coracle_bench::testing::parse;

    use super::*;

    /// Runs the scenario against a server that answers by the name of a request, and expects it to
    /// fail, and whose last request must be `last_request`. Returns the error and the JSON.
    fn run_against(
        last_request: &str,
        answer: fn(&str) -> &'static str,
    ) -> (String, serde_json::Value) {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let last = Arc::new(Mutex::new(String::new()));
        let seen = Arc::clone(&last);
        thread::spawn(move || {
            for stream in listener.incoming() {
                let mut client = Connection::over(stream.unwrap(), REPLY_WITHIN).unwrap();
                let seen = Arc::clone(&seen);
                thread::spawn(move || {
                    while let Ok(Reply::Array(words)) = client.reply() {
                        let reply = answer(&words[0].to_string());
                        *seen.lock().unwrap() = words[0].to_string();
                        let _ = client.send_raw(format!("{reply}\r\n").as_bytes());
                    }
                });
            }
        });
        let args = parse(["test", "--addr", &address, "--keys", "1000"]);
        let error = run(&args).unwrap_err().to_string();
        // A failed run does not wait long for the reply to its last request.
        let ended = Instant::now();
        while *last.lock().unwrap() != last_request {
            assert!(ended.elapsed() < REPLY_WITHIN, "the last request was {last:?}");
            thread::sleep(Duration::from_millis(10));
        }
        (error, frame::recorded())
    }

    #[test]
    fn a_server_that_drops_writes_fails_the_run_and_is_cleared() {
        let (error, found) = run_against("FLUSHALL", |name| match name {
            "DBSIZE" => ":0",
            "KEYS" => "*0",
            _ => "+OK",
        });
        assert!(error.contains("KEYS found 0 keys"), "{error}");
        assert_eq!(found["pauses"][0]["beside"], "nothing");
    }

    #[test]
    fn a_server_with_keys_is_not_cleared() {
        let (error, _) = run_against("DBSIZE", |_| ":1");
        assert!(error.contains("use an empty server"), "{error}");
    }
}
