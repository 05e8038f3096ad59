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

/// Fails on any breaking change, except that an item may be hidden from the documentation.
fn compare(task: &mut Task, dir: &Path, library: &str) -> io::Result<()> {
    let tool = dir.join("bin/cargo-semver-checks");
    let mut command = task.command(tool, &["semver-checks", "--release-type", "minor"]);
    command.arg("--baseline-rustdoc").arg(dir.join(format!("{library}.released.json")));
    command.arg("--current-rustdoc").arg(dir.join(format!("{library}.current.json")));
    let mut lints = Vec::new();
    let passed = task.try_run(command, |line| {
        let failure = line.strip_prefix("--- failure ").and_then(|rest| rest.split_once(':'));
        lints.extend(failure.map(|(lint, _)| lint.to_owned()));
    })?;
    let only_hides = !lints.is_empty() && lints.iter().all(|it| it.ends_with("_now_doc_hidden"));
    if passed || only_hides {
        return Ok(());
    }
    task.fail(&format!("{library} breaks the API of {RELEASE}, or could not be compared with it"))
}
