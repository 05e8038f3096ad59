//! Tests of log output that is never read, as with a stopped terminal or a pipe to a hung program.

use std::process::{Child, Command, Stdio};

use crate::support::harness::Harness;
use crate::support::process::serve_arguments;
use crate::support::wait::{self, SOON};
use crate::support::{Connection, Reply};

/// A process that is killed on drop. The harness would send its output to a file.
struct Ended(Child);

impl Drop for Ended {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

#[test]
fn a_log_that_nobody_reads_holds_nobody_up() {
    let nodes = Harness::new();
    let (address, peer) = (nodes.address(1), nodes.peer_address(1));
    let more = format!("--pin auto --no-admin --client {address} --peer {peer}");
    let arguments = serve_arguments(1, &nodes.data_dir(1), 4, more.split(' '));
    let mut command = Command::new(env!("CARGO_BIN_EXE_coracle"));
    command.args(["--log", "trace"]).args(arguments).stdout(Stdio::null()).stderr(Stdio::piped());
    let node = Ended(command.spawn().unwrap());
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
