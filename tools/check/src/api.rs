//! Checks with `cargo semver-checks` that programs written for the last release still compile.
//!
//! The tool compares descriptions of two APIs in rustdoc's JSON format. It can generate them
//! itself, but then it compiles all dependencies again for each crate and version.

use std::fs;
use std::io;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;

use crate::task::{Task, succeeds, target_dir};

/// The commit of the last release.
const RELEASE: &str = "cb73e9d";

/// The version of `cargo-semver-checks`. It must know the JSON format of the toolchain.
const TOOL_VERSION: &str = "0.49.0";

/// The libraries that users embed.
const LIBRARIES: [&str; 3] = ["coracle-wal", "coracle-engine", "coracle"];

/// Enables rustdoc's unstable JSON output. Setting `RUSTC_BOOTSTRAP` for cargo as a whole would
/// rebuild the dependencies.
const JSON_RUSTDOC: &str = "#!/bin/sh\nRUSTC_BOOTSTRAP=1 exec rustdoc \"$@\"\n";

const JSON_FLAGS: &str = "-Zunstable-options --output-format=json --document-private-items \
                          --document-hidden-items --cap-lints=allow";

pub fn check(task: &mut Task) -> io::Result<()> {
    if !succeeds(task.command("git", &["cat-file", "-e", RELEASE])) {
        task.skip("api", &format!("this clone lacks the released commit {RELEASE}"));
        return Ok(());
    }
    let dir = target_dir()?.join("api");
    let released = dir.join(RELEASE);
    fs::create_dir_all(&released)?;
    let mut install = task.cargo(&["install", "--quiet", "--locked", "--debug", "--root"]);
    install.arg(&dir).arg(format!("cargo-semver-checks@{TOOL_VERSION}"));
    install.env("CARGO_PROFILE_DEV_DEBUG", "0").env("CARGO_INCREMENTAL", "0");
    task.run(install)?;

    let mut extract = task.command("sh", &["-c", "git archive \"$0\" | tar -xC \"$1\"", RELEASE]);
    extract.arg(&released);
    task.run(extract)?;
    describe(task, &released, &dir, "released")?;
    describe(task, Path::new("."), &dir, "current")?;
    LIBRARIES.into_iter().try_for_each(|library| compare(task, &dir, library))
}

/// Describes the libraries of the workspace at `root`, as `LIBRARY.LABEL.json` in `dir`.
fn describe(task: &mut Task, root: &Path, dir: &Path, label: &str) -> io::Result<()> {
    let rustdoc = dir.join("rustdoc");
    fs::write(&rustdoc, JSON_RUSTDOC)?;
    fs::set_permissions(&rustdoc, fs::Permissions::from_mode(0o755))?;
    let output = |library: &str| {
        io::Result::Ok(target_dir()?.join(format!("doc/{}.json", library.replace('-', "_"))))
    };
    let mut command = task.cargo(&["doc", "--quiet", "--locked", "--no-deps", "--lib"]);
    command.args(LIBRARIES.into_iter().flat_map(|library| ["-p", library]));
    command.current_dir(root).env("CARGO_TARGET_DIR", target_dir()?);
    command.env("RUSTDOC", &rustdoc).env("RUSTDOCFLAGS", JSON_FLAGS);
    task.run(command)?;
    LIBRARIES.into_iter().try_for_each(|library| {
        fs::rename(output(library)?, dir.join(format!("{library}.{label}.json")))
    })
}

/// Fails the step if the current API of `library` breaks the released one.
fn compare(task: &mut Task, dir: &Path, library: &str) -> io::Result<()> {
    // The tool treats hidden items as private, but we keep those that were released working.
    let current = dir.join(format!("{library}.current.json"));
    fs::write(&current, fs::read_to_string(&current)?.replace("#[doc(hidden)]", "#[doc(inline)]"))?;
    let tool = dir.join("bin/cargo-semver-checks");
    let mut command = task.command(tool, &["semver-checks", "--release-type", "minor"]);
    command.arg("--baseline-rustdoc").arg(dir.join(format!("{library}.released.json")));
    command.arg("--current-rustdoc").arg(current);
    task.run(command)
}
