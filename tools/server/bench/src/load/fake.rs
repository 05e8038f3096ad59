//! A RESP server for tests, with a thread per connection and a script that decides every reply.
//!
//! By default it serves `SET` and `GET` from memory. The script can refuse, redirect, stall or
//! disconnect instead. Dropping the [`Fake`] stops the server.

#![allow(clippy::unwrap_used)]

use std::collections::HashMap;
use std::io::{Read, Write};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;

use coracle_resp::resp::{Reply, parse};

/// The server's reaction to one command.
#[derive(Clone)]
pub enum Act {
    /// Executes the command normally.
    Serve,
    /// Answers with these bytes.
    Say(String),
    /// Never answers, and reads nothing more on this connection.
    Stall,
    /// Closes the connection.
    Drop,
    /// Executes the command, and closes the connection without a reply.
    ServeAndDrop,
}

/// Chooses the reaction to a command from its number and arguments. Commands are numbered from 1
/// over all connections, excluding control commands.
pub type Script = dyn Fn(u64, &[Vec<u8>]) -> Act + Send + Sync;

/// The stored values, which several servers may share.
pub type Data = Arc<Mutex<HashMap<Vec<u8>, Vec<u8>>>>;

struct State {
    script: Box<Script>,
    slots: Mutex<String>,
    data: Data,
    commands: AtomicU64,
    open: Mutex<Vec<TcpStream>>,
    stopped: AtomicBool,
}

/// A running server.
pub struct Fake {
    pub address: SocketAddr,
    state: Arc<State>,
    listener: Option<JoinHandle<()>>,
}

impl Fake {
    /// Starts a server on a free loopback port. Its `CLUSTER SLOTS` reply assigns all slots to
    /// itself.
    pub fn start(script: impl Fn(u64, &[Vec<u8>]) -> Act + Send + Sync + 'static) -> Self {
        Self::over(&Data::default(), script)
    }

    /// Starts a server like [`Fake::start`] that stores its values in `data`.
    pub fn over(
        data: &Data,
        script: impl Fn(u64, &[Vec<u8>]) -> Act + Send + Sync + 'static,
    ) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        let state = Arc::new(State {
            script: Box::new(script),
            slots: Mutex::new(slots(&[(0, 16383, address)])),
            data: Arc::clone(data),
            commands: AtomicU64::new(0),
            open: Mutex::default(),
            stopped: AtomicBool::new(false),
        });
        let shared = Arc::clone(&state);
        let listener = std::thread::spawn(move || accept(&listener, &shared));
        Self { address, state, listener: Some(listener) }
    }

    /// Starts a server that executes every command normally.
    pub fn store() -> Self {
        Self::start(|_, _| Act::Serve)
    }

    /// Sets the reply to `CLUSTER SLOTS`.
    pub fn set_slots(&self, ranges: &[(u16, u16, SocketAddr)]) {
        *self.state.slots.lock().unwrap() = slots(ranges);
    }

    /// Sets the reply to `CLUSTER SLOTS`: this server owns all slots, and has these replicas.
    pub fn set_replicas(&self, replicas: &[SocketAddr]) {
        let nodes = String::from_iter([&self.address].into_iter().chain(replicas).map(node));
        let reply = format!("*1\r\n*{}\r\n:0\r\n:16383\r\n{nodes}", 3 + replicas.len());
        *self.state.slots.lock().unwrap() = reply;
    }

    /// Returns the number of commands received, excluding control commands.
    pub fn commands(&self) -> u64 {
        self.state.commands.load(Ordering::SeqCst)
    }

    /// Returns the number of stored keys.
    pub fn keys(&self) -> usize {
        self.state.data.lock().unwrap().len()
    }
}

impl Drop for Fake {
    fn drop(&mut self) {
        self.state.stopped.store(true, Ordering::SeqCst);
        // Wake the accepting thread. The port belongs to this test.
        drop(TcpStream::connect(self.address));
        for stream in self.state.open.lock().unwrap().drain(..) {
            let _ = stream.shutdown(Shutdown::Both);
        }
        if let Some(listener) = self.listener.take() {
            listener.join().unwrap();
        }
    }
}

fn slots(ranges: &[(u16, u16, SocketAddr)]) -> String {
    let mut text = format!("*{}\r\n", ranges.len());
    for (first, last, owner) in ranges {
        text += &format!("*3\r\n:{first}\r\n:{last}\r\n{}", node(owner));
    }
    text
}

fn node(address: &SocketAddr) -> String {
    let (host, port) = (address.ip().to_string(), address.port());
    format!("*3\r\n${}\r\n{host}\r\n:{port}\r\n$2\r\nid\r\n", host.len())
}

fn accept(listener: &TcpListener, state: &Arc<State>) {
    for stream in listener.incoming() {
        if state.stopped.load(Ordering::SeqCst) {
            return;
        }
        let stream = stream.unwrap();
        stream.set_nodelay(true).unwrap();
        state.open.lock().unwrap().push(stream.try_clone().unwrap());
        let state = Arc::clone(state);
        std::thread::spawn(move || serve(stream, &state));
    }
}

fn serve(mut stream: TcpStream, state: &State) {
    let mut received = Vec::new();
    let mut chunk = [0; 4096];
    loop {
        let mut out = Vec::new();
        let mut used = 0;
        while let Some((command, len)) = parse(&received[used..]).unwrap() {
            let Reply::Array(parts) = command else { panic!("{command:?} is not a command") };
            let words: Vec<Vec<u8>> = parts
                .iter()
                .map(|part| match part {
                    Reply::Bulk(word) => word.to_vec(),
                    other => panic!("{other:?} in a command"),
                })
                .collect();
            match answer(state, &words) {
                Ok(text) => out.extend_from_slice(&text),
                Err(Act::Stall) => {
                    let _ = stream.write_all(&out);
                    // Block without replying until the test ends or the client disconnects.
                    while !matches!(stream.read(&mut chunk), Ok(0) | Err(_)) {}
                    return;
                }
                Err(_) => {
                    let _ = stream.write_all(&out);
                    let _ = stream.shutdown(Shutdown::Both);
                    return;
                }
            }
            used += len;
        }
        received.drain(..used);
        if stream.write_all(&out).is_err() {
            return;
        }
        match stream.read(&mut chunk) {
            Ok(0) | Err(_) => return,
            Ok(count) => received.extend_from_slice(&chunk[..count]),
        }
    }
}

fn answer(state: &State, words: &[Vec<u8>]) -> Result<Vec<u8>, Act> {
    match &words[0][..] {
        b"PING" => return Ok(b"+PONG\r\n".to_vec()),
        b"READONLY" => return Ok(b"+OK\r\n".to_vec()),
        b"CLUSTER" => return Ok(state.slots.lock().unwrap().clone().into_bytes()),
        _ => {}
    }
    let number = state.commands.fetch_add(1, Ordering::SeqCst) + 1;
    let act = (state.script)(number, words);
    match act {
        Act::Serve | Act::ServeAndDrop => {}
        Act::Say(text) => return Ok(text.into_bytes()),
        act => return Err(act),
    }
    let mut data = state.data.lock().unwrap();
    let reply = match (&words[0][..], &words[1..]) {
        (b"SET", [key, value]) => {
            data.insert(key.clone(), value.clone());
            b"+OK\r\n".to_vec()
        }
        (b"GET", [key]) => match data.get(key) {
            Some(value) => {
                let mut text = format!("${}\r\n", value.len()).into_bytes();
                text.extend_from_slice(value);
                text.extend_from_slice(b"\r\n");
                text
            }
            None => b"$-1\r\n".to_vec(),
        },
        _ => panic!("unexpected command {words:?}"),
    };
    if matches!(act, Act::Serve) { Ok(reply) } else { Err(act) }
}
