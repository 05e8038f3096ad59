//! `coracle-bench pauses`: measures how long other clients wait while one command affects many
//! keys.
//!
//! Two clients send requests continuously, one `GET` and the other `SET`. Meanwhile a third client
//! lists all keys, deletes many keys with one command, makes many keys expire at once, and removes
//! all keys. The result is the maximum latency of `GET` and `SET` during each of these operations,
//! and during two quiet seconds. The command also works against plain Redis.

use std::io::{self, Read as _, Write as _};
use std::net::{SocketAddr, TcpStream, ToSocketAddrs as _};
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant, SystemTime};

use clap::Args;
use coracle_resp::connection::Connection;
use coracle_resp::resp::{Reply, encode, encode_command};
use serde::Serialize;
use thiserror::Error;

use crate::report::{JsonError, Table, grouped, micros, write_json};

/// Number of commands per pipeline.
const BATCH: u32 = 1000;
/// Think time of the measured clients, between a reply and the next request.
const THINK: Duration = Duration::from_micros(300);
/// Length of the quiet measurement, with no other command running.
const QUIET: Duration = Duration::from_secs(2);
/// Timeout for a reply.
const REPLY_WITHIN: Duration = Duration::from_secs(120);

/// Options of `coracle-bench pauses`.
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
    /// Also write the results to this file
    #[arg(long, value_name = "FILE")]
    json: Option<PathBuf>,
}

/// The reason that a run has no result.
#[derive(Debug, Error)]
pub enum PausesError {
    /// The connection to the server failed.
    #[error("{address}: {source}")]
    Io {
        /// The server's address.
        address: String,
        /// The I/O error.
        source: io::Error,
    },
    /// The server has keys, which the benchmark would delete.
    #[error("{address} has {keys} keys, which would all be deleted; use an empty server")]
    NotEmpty {
        /// The server's address.
        address: String,
        /// The number of keys.
        keys: i64,
    },
    /// The server refused a command.
    #[error("the server refused {command}: {reply}")]
    Refused {
        /// The command.
        command: &'static str,
        /// The server's reply.
        reply: String,
    },
    /// The results cannot be written.
    #[error(transparent)]
    Json(#[from] JsonError),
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
}

/// Runs the command.
///
/// # Errors
/// See [`PausesError`].
pub fn run(args: &PausesArgs) -> Result<(), PausesError> {
    let failed = |source| PausesError::Io { address: args.addr.clone(), source };
    let mut addresses = args.addr.to_socket_addrs().map_err(failed)?;
    let none = || failed(io::Error::new(io::ErrorKind::NotFound, "the name has no address"));
    let server = Server { address: addresses.next().ok_or_else(none)? };
    let pauses = measure(&server, args).map_err(|error| match error {
        Failure::Io(source) => failed(source),
        Failure::Other(error) => error,
    })?;
    let title = format!(
        "longest wait of other clients of {}, {} keys",
        args.addr,
        grouped(args.keys.into())
    );
    let mut table = Table::new(title, &["beside", "seconds", "GET", "SET"]);
    for pause in &pauses {
        let cells = [pause.longest_get_ms, pause.longest_set_ms].map(|ms| micros(ms * 1e3));
        let seconds = format!("{:.2}", pause.seconds);
        table.row([pause.beside.to_owned(), seconds].into_iter().chain(cells));
    }
    table.print();
    let summary = Summary { keys: args.keys, deleted: args.deleted, pauses };
    Ok(write_json(args.json.as_deref(), &summary)?)
}

enum Failure {
    Io(io::Error),
    Other(PausesError),
}

impl From<io::Error> for Failure {
    fn from(error: io::Error) -> Self {
        Self::Io(error)
    }
}

fn measure(server: &Server, args: &PausesArgs) -> Result<Vec<Pause>, Failure> {
    let size = |connection: &mut Connection| match connection.call(&[b"DBSIZE"])? {
        Reply::Integer(keys) => Ok(keys),
        reply => Err(refused("DBSIZE", &reply)),
    };
    let mut connection = server.connect()?;
    let keys = size(&mut connection)?;
    if keys > 0 {
        return Err(Failure::Other(PausesError::NotEmpty { address: args.addr.clone(), keys }));
    }
    server.fill(args.keys, "key", None)?;
    let mut pauses = vec![server.watch("nothing", || {
        thread::sleep(QUIET);
        Ok(())
    })?];
    match server.watch("KEYS *", || server.list(args.keys)) {
        Ok(pause) => pauses.push(pause),
        // The server refuses `KEYS` if the reply would be too long.
        Err(Failure::Other(error @ PausesError::Refused { .. })) => println!("{error}"),
        Err(error) => return Err(error),
    }

    // Use one slot, because a cluster rejects a `DEL` across slots.
    server.fill(args.deleted, "{one}", None)?;
    let names: Vec<_> = (0..args.deleted).map(|at| name("{one}", at)).collect();
    let words: Vec<&[u8]> =
        std::iter::once(&b"DEL"[..]).chain(names.iter().map(String::as_bytes)).collect();
    pauses.push(server.watch("DEL of many", || match connection.call(&words)? {
        Reply::Integer(count) if count == i64::from(args.deleted) => Ok(()),
        reply => Err(refused("DEL", &reply)),
    })?);

    // Time a trial fill, to choose an expiry time that comes after the real fill has finished.
    let begun = Instant::now();
    server.fill(args.keys / 4, "due", None)?;
    let due = SystemTime::now() + 2 * begun.elapsed() + Duration::from_secs(1);
    let due_ms = due.duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default().as_millis();
    server.fill(args.keys / 4, "due", i64::try_from(due_ms).ok())?;
    thread::sleep(due.duration_since(SystemTime::now()).unwrap_or_default());
    pauses.push(server.watch("keys that expire", || {
        while size(&mut connection)? > i64::from(args.keys) + 1 {
            thread::sleep(Duration::from_millis(10));
        }
        Ok(())
    })?);
    pauses.push(server.watch("FLUSHALL", || match connection.call(&[b"FLUSHALL"])? {
        Reply::Simple(_) => Ok(()),
        reply => Err(refused("FLUSHALL", &reply)),
    })?);
    connection.call(&[b"FLUSHALL"])?; // the measured clients have written again
    Ok(pauses)
}

fn refused(command: &'static str, reply: &Reply<'_>) -> Failure {
    let reply = reply.error().map_or_else(|| format!("{reply:?}"), str::to_owned);
    Failure::Other(PausesError::Refused { command, reply })
}

fn name(prefix: &str, at: u32) -> String {
    format!("{prefix}:{at:010}")
}

#[derive(Clone, Copy, Debug)]
struct Server {
    address: SocketAddr,
}

impl Server {
    fn connect(self) -> io::Result<Connection> {
        Connection::open(self.address, REPLY_WITHIN)
    }

    /// Writes `keys` small keys. `due_ms` is their expiry time in milliseconds since the Unix
    /// epoch.
    fn fill(self, keys: u32, prefix: &str, due_ms: Option<i64>) -> Result<(), Failure> {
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
            connection.send_raw(&commands)?;
            for _ in batch {
                match connection.reply()? {
                    Reply::Simple(_) => {}
                    reply => return Err(refused("SET", &reply)),
                }
            }
        }
        Ok(())
    }

    /// Runs `KEYS *` and discards the reply, which has two lines per key.
    fn list(self, keys: u32) -> Result<(), Failure> {
        let mut stream = TcpStream::connect(self.address)?;
        stream.set_read_timeout(Some(REPLY_WITHIN))?;
        stream.write_all(&encode(&[b"KEYS", b"*"]))?;
        let (mut chunk, mut lines) = (vec![0; 1 << 20], 0);
        while lines < 2 * u64::from(keys) {
            let count = stream.read(&mut chunk)?;
            if count == 0 {
                return Err(io::Error::from(io::ErrorKind::UnexpectedEof).into());
            }
            if lines == 0 && chunk[0] == b'-' {
                let text = String::from_utf8_lossy(&chunk[1..count]).trim_end().to_owned();
                return Err(refused("KEYS", &Reply::Error(text.into())));
            }
            lines += chunk[..count].iter().filter(|byte| **byte == b'\n').count() as u64;
        }
        Ok(())
    }

    /// Runs `act` and measures how long the other clients wait meanwhile.
    fn watch(
        self,
        beside: &'static str,
        act: impl FnOnce() -> Result<(), Failure>,
    ) -> Result<Pause, Failure> {
        let is_over = AtomicBool::new(false);
        thread::scope(|scope| {
            let ask = |words: &'static [&'static [u8]]| {
                let is_over = &is_over;
                scope.spawn(move || self.longest_wait(words, is_over))
            };
            let clients = [ask(&[b"GET", b"watched"]), ask(&[b"SET", b"watched", b"0"])];
            thread::sleep(Duration::from_millis(50)); // let the clients start
            let begun = Instant::now();
            let done = act();
            let seconds = begun.elapsed().as_secs_f64();
            is_over.store(true, Ordering::Relaxed);
            let [get, set] = clients.map(|client| client.join().expect("it does not panic"));
            done?;
            let [longest_get_ms, longest_set_ms] =
                [get?, set?].map(|longest| longest.as_secs_f64() * 1e3);
            Ok(Pause { beside, seconds, longest_get_ms, longest_set_ms })
        })
    }

    fn longest_wait(self, words: &[&[u8]], is_over: &AtomicBool) -> Result<Duration, Failure> {
        let (mut connection, mut longest) = (self.connect()?, Duration::ZERO);
        while !is_over.load(Ordering::Relaxed) {
            let asked = Instant::now();
            let reply = connection.call(words)?;
            longest = longest.max(asked.elapsed());
            if reply.error().is_some() {
                return Err(refused("a request beside it", &reply));
            }
            thread::sleep(THINK);
        }
        Ok(longest)
    }
}
