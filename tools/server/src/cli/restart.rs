//! Restarts the node by re-executing the program after its write-ahead log fails. Only recovery at
//! startup can determine which part of the log is on disk, so a failed write or flush must never
//! simply be retried.

use std::env;
use std::error::Error;
use std::os::unix::process::CommandExt as _;
use std::process::Command;
use std::sync::mpsc::Sender;
use std::thread;
use std::time::Duration;

use coracle::NodeHandle;
use coracle::status::ClusterEvent;
use futures_executor::block_on;

use super::log;
use super::signals::Request;

/// Restart delay for a process that ran for at least [`PROVEN`].
const PAUSE: Duration = Duration::from_millis(500);

/// Restart delay for a process that failed sooner, whose disk may be broken.
const LONG_PAUSE: Duration = Duration::from_secs(3);

/// Uptime after which the disk is assumed to have been working.
const PROVEN: Duration = Duration::from_secs(10);

/// Returns the restart delay for a process that ran for `ran`.
pub fn pause_after(ran: Duration) -> Duration {
    if ran < PROVEN { LONG_PAUSE } else { PAUSE }
}

/// Sends a restart request when the log of any core fails.
pub fn watch(node: NodeHandle, requests: Sender<Request>) -> Result<(), Box<dyn Error>> {
    let mut events = node.subscribe().ok_or("cannot subscribe to the node's events")?;
    let watch = async move {
        loop {
            // Check the status before the first event too, and after missed events.
            if node.status().await.iter().any(|core| core.storage_failure.is_some()) {
                // The receiver is gone if the process is already exiting.
                let _ = requests.send(Request::Restart);
                return;
            }
            loop {
                match events.next().await {
                    None => return,
                    Some(ClusterEvent::LogFailed { .. } | ClusterEvent::Missed(_)) => break,
                    Some(_) => {}
                }
            }
        }
    };
    thread::Builder::new().name("restart".to_owned()).spawn(move || block_on(watch))?;
    Ok(())
}

/// Re-executes the program with the same arguments. Returns only on failure.
pub fn begin_anew() -> Box<dyn Error> {
    let mut arguments = env::args_os();
    let name = arguments.next().unwrap_or_else(|| "coracle".into());
    log::flush();
    // This path refers to the running binary, even if an upgrade has replaced its file.
    let error = Command::new("/proc/self/exe").arg0(name).args(arguments).exec();
    format!("the log failed, and the process cannot restart: {error}").into()
}
