//! Tests of log output that is never read, as with a stopped terminal or a pipe to a hung program.

use std::net::{Ipv4Addr, SocketAddr};
use std::process::{Child, Command, Stdio};

use crate::support::ports::Ports;
use crate::support::wait::{self, SOON};
use crate::support::{Connection, Reply};

struct Ended(Child);

impl Drop for Ended {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

#[test]
fn a_log_that_nobody_reads_holds_nobody_up() {
    let (ports, directory) = (Ports::reserve(), tempfile::tempdir().unwrap());
    let text = format!(
        "--log trace serve --id 1 --data-dir {} --shards 4 --segment-mib 16 --no-admin --client 127.0.0.1:{} \
         --peer 127.0.0.1:{}",
        directory.path().join("data").display(),
        ports.client(1),
        ports.peer(1)
    );
    let mut command = Command::new(env!("CARGO_BIN_EXE_coracle"));
    command.args(text.split(' ')).stdout(Stdio::null()).stderr(Stdio::piped());
    let node = Ended(command.spawn().unwrap());
    let address = SocketAddr::from((Ipv4Addr::LOCALHOST, ports.client(1)));
    // Each connection logs a line of over 100 bytes, and the pipe holds 64 KiB.
    for number in 1..=1000 {
        let request = if number % 50 == 0 { "SET key value" } else { "PING" };
        wait::until(request, SOON, || {
            let mut client = Connection::open(address, SOON).map_err(|error| error.to_string())?;
            match client.command(request).map_err(|error| error.to_string())? {
                Reply::Simple(_) => Ok(()),
                other => Err(other.to_string()),
            }
        });
    }
    drop(node);
}
