//! Runs a part of a test in a process of its own, by starting the test program again.

use std::process::{self, Command};
use std::{env, thread};

use serde::Serialize;
use serde::de::DeserializeOwned;

/// The variable that marks a child, and holds its arguments as JSON.
const ARGUMENTS: &str = "CORACLE_TEST_CHILD";

/// The line that a child prints when its function has returned.
const DONE: &str = "the child process is done";

/// In a process that [`command`] started, runs `child` and exits. Does nothing otherwise.
///
/// Call it at the beginning of the test.
pub fn main<A: DeserializeOwned>(child: impl FnOnce(A)) {
    if let Ok(arguments) = env::var(ARGUMENTS) {
        child(serde_json::from_str(&arguments).unwrap());
        println!("{DONE}");
        process::exit(0);
    }
}

/// Returns a command that starts the current test again, and passes `arguments` to its [`main`].
pub fn command(arguments: &impl Serialize) -> Command {
    assert!(env::var_os(ARGUMENTS).is_none(), "the test must begin with `child::main`");
    let test = thread::current().name().expect("a test's thread has its name").to_owned();
    let mut command = Command::new(env::current_exe().unwrap());
    command.args(["--exact", &test, "--include-ignored", "--nocapture"]);
    command.env(ARGUMENTS, serde_json::to_string(arguments).unwrap());
    command
}

/// Runs a [`command`], asserts that the child's function returns, and returns its output.
#[track_caller]
pub fn output(command: &mut Command) -> String {
    let output = command.output().unwrap();
    let text = String::from_utf8_lossy(&[output.stdout, output.stderr].concat()).into_owned();
    assert!(output.status.success() && text.contains(DONE), "{}\n{text}", output.status);
    text
}

/// Runs `test` in a process that runs no other test.
#[track_caller]
pub fn alone(test: impl FnOnce()) {
    main(|()| test());
    print!("{}", output(&mut command(&())));
}
