//! Child processes that never outlive their parent and write their output to a file.

#![allow(unsafe_code, reason = "a child sets its parent-death signal before `exec`")]

use std::ffi::c_int;
use std::fs::{self, File};
use std::io;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::LazyLock;
use std::sync::mpsc::{Sender, channel};

use nix::sys::prctl;
use nix::sys::signal::{SigSet, Signal, kill};
use nix::unistd::Pid;

/// Number of trailing output lines to show.
const LINES_SHOWN: usize = 60;

/// A running child process, which is killed on drop.
#[derive(Debug)]
pub struct Process {
    name: String,
    child: Child,
    log: PathBuf,
    log_start: usize,
}

impl Process {
    /// Starts `command` and appends its output to `log`. The child does not receive signals from
    /// the parent's terminal.
    ///
    /// # Errors
    /// Fails if the log cannot be opened or the program cannot be started.
    pub fn start(name: &str, mut command: Command, log: &Path) -> io::Result<Self> {
        let log_start = fs::metadata(log).map_or(0, |metadata| metadata.len() as usize);
        let output = File::options().create(true).append(true).open(log)?;
        command
            .env("NO_COLOR", "1")
            .stdin(Stdio::null())
            .stdout(output.try_clone()?)
            .stderr(output)
            .process_group(0);
        // SAFETY: `die_with_parent` makes system calls only; it takes no lock and allocates
        // nothing.
        unsafe { command.pre_exec(die_with_parent) };
        let child = spawn(command)?;
        Ok(Self { name: name.to_owned(), child, log: log.to_owned(), log_start })
    }

    /// Returns the process ID.
    #[must_use]
    pub fn id(&self) -> u32 {
        self.child.id()
    }

    /// Returns the name used in messages.
    #[must_use]
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Returns the output of the process so far.
    #[must_use]
    pub fn output(&self) -> String {
        let bytes = fs::read(&self.log).unwrap_or_default();
        String::from_utf8_lossy(bytes.get(self.log_start..).unwrap_or_default()).into_owned()
    }

    /// Returns the last lines of the output.
    #[must_use]
    pub fn last_lines(&self) -> String {
        let output = self.output();
        let lines: Vec<&str> = output.lines().collect();
        lines[lines.len().saturating_sub(LINES_SHOWN)..].join("\n")
    }

    /// Sends a signal to the process.
    ///
    /// # Panics
    /// Panics if the signal cannot be sent.
    pub fn signal(&self, signal: c_int) {
        let id = Pid::from_raw(self.child.id().cast_signed());
        if let Err(error) = Signal::try_from(signal).and_then(|signal| kill(id, signal)) {
            panic!("kill {}: {error}", self.name);
        }
    }

    /// Suspends the process with SIGSTOP.
    pub fn pause(&self) {
        self.signal(Signal::SIGSTOP as c_int);
    }

    /// Resumes the process with SIGCONT.
    pub fn resume(&self) {
        self.signal(Signal::SIGCONT as c_int);
    }

    /// Kills the process immediately, like `kill -9`.
    pub fn kill(mut self) {
        self.end_now();
    }

    /// Returns the exit status if the process has exited.
    pub fn ended(&mut self) -> Option<ExitStatus> {
        self.child.try_wait().ok().flatten()
    }

    fn end_now(&mut self) {
        // An error means that the process has already exited.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

impl Drop for Process {
    /// Kills the process, and prints its last output if a test has failed.
    fn drop(&mut self) {
        self.end_now();
        if std::thread::panicking() {
            eprintln!("--- last output of {}:\n{}\n---", self.name, self.last_lines());
        }
    }
}

/// Unblocks all signals in the child and sets its parent-death signal. Runs between `fork` and
/// `exec`, so it may only make system calls.
fn die_with_parent() -> io::Result<()> {
    SigSet::empty().thread_set_mask()?;
    prctl::set_pdeathsig(Signal::SIGKILL)?;
    Ok(())
}

/// Spawns a child from a thread that lives as long as this program. Linux sends the parent-death
/// signal when the *thread* that spawned the child exits, and test threads exit early.
fn spawn(command: Command) -> io::Result<Child> {
    type Order = (Command, Sender<io::Result<Child>>);
    static SPAWNER: LazyLock<Sender<Order>> = LazyLock::new(|| {
        let (orders, inbox) = channel::<Order>();
        std::thread::spawn(move || {
            for (mut command, answer) in inbox {
                // The send cannot fail, because the caller blocks until it receives the result.
                let _ = answer.send(command.spawn());
            }
        });
        orders
    });
    let (answer, answered) = channel();
    let sent = SPAWNER.send((command, answer));
    let gone = || io::Error::other("the thread that starts programs has ended");
    sent.map_err(|_| gone())?;
    answered.recv().map_err(|_| gone())?
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::time::{Duration, Instant};

    use super::*;

    #[test]
    fn a_program_is_heard_and_ends_with_its_owner() {
        let log = std::env::temp_dir().join(format!("coracle-process-{}", std::process::id()));
        fs::write(&log, "old\n").unwrap();
        let mut command = Command::new("sh");
        command.args(["-c", "echo new; exec sleep 600"]);
        let mut process = Process::start("sleeper", command, &log).unwrap();
        let start = Instant::now();
        while process.output() != "new\n" {
            assert!(start.elapsed() < Duration::from_secs(30), "{}", process.output());
            std::thread::sleep(Duration::from_millis(5));
        }
        assert_eq!((process.ended(), process.name()), (None, "sleeper"));
        let id = process.id();
        drop(process);
        assert!(!Path::new(&format!("/proc/{id}")).exists());
        fs::remove_file(&log).unwrap();
    }
}
