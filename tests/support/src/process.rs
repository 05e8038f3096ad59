//! Starts and signals real `coracle` processes, which never outlive the test.

use std::env;
use std::fs::{self, Permissions};
use std::ops::Deref;
use std::os::unix::fs::PermissionsExt as _;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus};
use std::time::Duration;

use coracle_testkit::process;

use super::confine::Confinement;
use super::wait;

/// A running process. Dropping it kills the process, and prints its log if the test has failed.
#[derive(Debug)]
pub struct Process(process::Process);

impl Deref for Process {
    type Target = process::Process;

    fn deref(&self) -> &process::Process {
        &self.0
    }
}

/// The exit status and output of a finished process.
#[derive(Debug)]
pub struct Ended {
    /// The exit status.
    pub status: ExitStatus,
    /// Standard output and standard error.
    pub output: String,
}

impl Process {
    /// Starts `coracle` with `args`, and appends its output to `log`.
    pub fn start(name: &str, args: &[String], log: &Path, confinement: Confinement) -> Self {
        Self::start_command(name, coracle(args, log, confinement), log)
    }

    /// Starts `command`, and appends its output to `log`.
    pub fn start_command(name: &str, command: Command, log: &Path) -> Self {
        let started = process::Process::start(name, command, log);
        Self(started.unwrap_or_else(|error| panic!("cannot start {name}: {error}")))
    }

    /// Kills the process immediately.
    pub fn kill(self) {
        self.0.kill();
    }

    /// Returns whether the process is still running.
    pub fn is_running(&mut self) -> bool {
        self.0.ended().is_none()
    }

    /// Returns the exit status, if the process has exited.
    pub fn ended(&mut self) -> Option<ExitStatus> {
        self.0.ended()
    }

    /// Waits for the process to exit.
    #[track_caller]
    pub fn wait_end(mut self, bound: Duration) -> Ended {
        let what = format!("the end of {}", self.name());
        let status = wait::until(&what, bound, || {
            let ended = self.0.ended();
            ended.ok_or_else(|| format!("it still runs; its output:\n{}", self.output()))
        });
        Ended { status, output: self.output() }
    }

    /// Returns the CPU time that the process has used, in seconds.
    pub fn cpu_seconds(&self) -> f64 {
        let stat = fs::read_to_string(format!("/proc/{}/stat", self.id())).unwrap();
        // The name in parentheses may hold anything; the fields after it are fixed (proc(5)).
        let fields: Vec<&str> = stat.rsplit(") ").next().unwrap().split(' ').collect();
        let ticks = fields[11].parse::<f64>().unwrap() + fields[12].parse::<f64>().unwrap();
        // SAFETY: a plain system call.
        let ticks_per_second = unsafe { libc::sysconf(libc::_SC_CLK_TCK) };
        ticks / ticks_per_second as f64
    }

    /// Returns the peak resident memory of the process, in bytes.
    pub fn peak_rss_bytes(&self) -> u64 {
        let status = fs::read_to_string(format!("/proc/{}/status", self.id())).unwrap();
        let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:")).unwrap();
        line.trim().strip_suffix(" kB").unwrap().trim().parse::<u64>().unwrap() << 10
    }
}

/// Returns the arguments of `coracle serve` for node `id`. They give it `shards` shards, small log
/// segments and no pinning, unless the further arguments in `more` say otherwise.
pub fn serve_arguments(
    id: u64,
    data_dir: &Path,
    shards: usize,
    more: impl IntoIterator<Item = impl ToString>,
) -> Vec<String> {
    let more: Vec<String> = more.into_iter().map(|word| word.to_string()).collect();
    let mut arguments = vec!["serve".to_owned()];
    for (name, value) in [
        ("--id", id.to_string()),
        ("--data-dir", data_dir.to_str().unwrap().to_owned()),
        ("--shards", shards.to_string()),
        ("--segment-mib", "16".to_owned()),
        ("--pin", "never".to_owned()),
    ] {
        if !more.iter().any(|word| word == name) {
            arguments.extend([name.to_owned(), value]);
        }
    }
    arguments.extend(more);
    arguments
}

/// Returns a command that runs `coracle` with `args`, for a process that logs to `log`. Its
/// temporary files go to [`temporary_directory`].
pub fn coracle(args: &[String], log: &Path, confinement: Confinement) -> Command {
    command(&program(log, confinement), args, log, confinement)
}

/// As [`coracle()`], with another executable, such as a different version.
pub fn command(program: &Path, args: &[String], log: &Path, confinement: Confinement) -> Command {
    let temporary = temporary_directory(log);
    fs::create_dir_all(&temporary).unwrap();
    let mut command = Command::new(program);
    command.args(args).env("TMPDIR", temporary).env_remove("RUST_LOG");
    if confinement.deny_io_uring || confinement.locked_memory_bytes.is_some() {
        // These restrictions test how the program chooses by itself.
        command.env_remove("CORACLE_IO");
    }
    // SAFETY: `enter` makes system calls only; it takes no lock and allocates nothing.
    unsafe { command.pre_exec(move || confinement.enter()) };
    command
}

/// Returns the executable to run: the one built with this test, or the one that
/// `CORACLE_TEST_PROGRAM` names, such as a release build.
///
/// If the process runs as another user, returns a copy that this user can access, and makes the
/// log's directory writable.
fn program(log: &Path, confinement: Confinement) -> PathBuf {
    let built = env::var_os("CORACLE_TEST_PROGRAM").map_or_else(built_program, PathBuf::from);
    if confinement.user.is_none() {
        return built;
    }
    let directory = log.parent().unwrap();
    for open in [directory, &temporary_directory(log)] {
        fs::create_dir_all(open).unwrap();
        fs::set_permissions(open, Permissions::from_mode(0o777)).unwrap();
    }
    let copy = directory.join("coracle");
    if !copy.exists() && fs::hard_link(&built, &copy).is_err() {
        // If this process wrote the copy, the child of another thread could inherit the open file,
        // which cannot be executed while it is open for writing.
        assert!(Command::new("cp").arg(&built).arg(&copy).status().unwrap().success());
    }
    copy
}

fn built_program() -> PathBuf {
    // Tests are somewhere below target/PROFILE. Cargo may change the layout in between.
    let test = env::current_exe().unwrap();
    let profile = test.ancestors().find(|directory| directory.join(".cargo-lock").exists());
    let program = profile.expect("the test is in Cargo's target directory").join("coracle");
    assert!(program.exists(), "{program:?} is missing: cargo build --bin coracle");
    program
}

/// Returns the temporary directory of the process that logs to `log`.
pub fn temporary_directory(log: &Path) -> PathBuf {
    log.with_extension("tmp")
}
