//! Runs glommio tasks on the cores of a node: a UDP server that proposes each datagram, and a
//! timer.
//!
//! ```text
//! cargo run --release --example bytes_glommio
//! ```

use std::error::Error;
use std::net::{SocketAddr, UdpSocket};
use std::sync::mpsc::{self, Sender};
use std::time::{Duration, Instant};

use coracle::bytes::{Bytes, BytesMut};
use coracle::service::{CoreHandle, ServiceContext};
use coracle::{App, Apply, Kind, LocalClusterConfig, Node, ShardId, StateMachine, glommio};

type Failure = Box<dyn Error + Send + Sync>;

const SAMPLES: usize = 21;
const TIMEOUT: Duration = Duration::from_secs(60);

/// Replies to each proposal with its payload.
struct Echo;

impl StateMachine for Echo {
    fn apply(&mut self, entry: Apply<'_>, reply: &mut BytesMut) {
        reply.extend_from_slice(entry.payload);
    }

    fn query(&self, _request: &Bytes, _reply: &mut BytesMut) {}
}

/// Starts the glommio tasks of one core. Returns the address of its server, and how long a sleep of
/// 1 ms takes.
async fn start_tasks(context: &ServiceContext) -> Result<(SocketAddr, Duration), Failure> {
    // This fails where glommio cannot run, for example because io_uring is denied.
    context.env.enable_glommio()?;

    let socket = glommio::net::UdpSocket::bind("127.0.0.1:0").map_err(std::io::Error::from)?;
    let address = socket.local_addr().map_err(std::io::Error::from)?;
    glommio::spawn_local(propose_datagrams(socket, context.core.clone())).detach();

    let timer = glommio::spawn_local(async {
        let mut times = Vec::new();
        for _ in 0..SAMPLES {
            let start = Instant::now();
            glommio::timer::sleep(Duration::from_millis(1)).await;
            times.push(start.elapsed());
        }
        fastest(times)
    });
    Ok((address, timer.await))
}

/// A glommio task runs on the thread of the core, so it can use the core's shards directly.
async fn propose_datagrams(socket: glommio::net::UdpSocket, core: CoreHandle) {
    let mut datagram = [0; 1500];
    while let Ok((length, sender)) = socket.recv_from(&mut datagram).await {
        let payload = Bytes::copy_from_slice(&datagram[..length]);
        let reply = match core.propose(ShardId(0), payload).await {
            Ok(committed) => committed.reply,
            Err(error) => error.to_string().into(),
        };
        if let Err(error) = socket.send_to(&reply, sender).await {
            eprintln!("cannot reply to {sender}: {error}");
        }
    }
}

async fn service(context: ServiceContext, report: Sender<Result<(SocketAddr, Duration), Failure>>) {
    let _ = report.send(start_tasks(&context).await);
    context.core.stopping().await;
}

fn fastest(times: Vec<Duration>) -> Duration {
    times.into_iter().min().unwrap_or_default()
}

/// Returns the shortest times of a sleep and of a proposal over UDP.
fn run() -> Result<(Duration, Duration), Failure> {
    let dir = tempfile::tempdir()?;
    let cluster = LocalClusterConfig::on_free_ports(dir.path())?;
    let config = LocalClusterConfig { nodes: 1, ..cluster }.nodes().remove(0);
    let (report, reports) = mpsc::channel();
    // Without sessions, the machine gets the payloads of `CoreHandle::propose` as they are.
    let app = App::new().fixed("echo", Kind::bytes(|_| Echo).without_sessions(), 1);
    let node = Node::for_app(config, &app)
        .service(move |context| service(context, report.clone()))
        .start()?;
    let (server, sleep) = reports.recv_timeout(TIMEOUT)??;
    // Use a client to wait until the shard has a leader.
    node.handle().client().timeout(TIMEOUT).connect().wait()?.propose(ShardId(0), "").wait()?;

    let socket = UdpSocket::bind("127.0.0.1:0")?;
    socket.set_read_timeout(Some(TIMEOUT))?;
    let (mut times, mut reply) = (Vec::new(), [0; 1500]);
    for _ in 0..SAMPLES {
        let start = Instant::now();
        socket.send_to(b"hello", server)?;
        let length = socket.recv(&mut reply)?;
        if reply[..length] != *b"hello" {
            return Err(String::from_utf8_lossy(&reply[..length]).into());
        }
        times.push(start.elapsed());
    }
    node.stop();
    Ok((sleep, fastest(times)))
}

fn main() -> Result<(), Failure> {
    let (sleep, proposal) = run()?;
    println!(
        "a sleep of 1 ms takes {sleep:?}, a proposal over UDP {proposal:?} (best of {SAMPLES})"
    );
    Ok(())
}

#[test]
#[ignore = "needs io_uring"]
fn timers_and_datagrams_are_served_promptly() {
    let (sleep, proposal) = run().expect("the example runs");
    assert!(sleep < Duration::from_millis(30), "{sleep:?}");
    assert!(proposal < Duration::from_millis(100), "{proposal:?}");
}
