//! Checks with `cargo semver-checks` that programs written for earlier releases still compile.
//!
//! The tool compares descriptions of two APIs in rustdoc's JSON format. It can generate them
//! itself, but then it compiles all dependencies again for each crate and version.

use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::time::SystemTime;
use std::{env, fs, io};

use crate::task::{Task, succeeds, target_dir};

/// The commits of the releases to compare with. The last one is not enough, because it hides items
/// that the one before it documented.
const RELEASES: [&str; 2] = ["cb73e9d", "893dc4a0"];

/// The version of `cargo-semver-checks`. It must know the JSON format of the toolchain.
const TOOL_VERSION: &str = "0.49.0";

/// The path of the tool in the directory that it is installed in.
const TOOL: &str = "bin/cargo-semver-checks";

/// The libraries that users embed.
const LIBRARIES: [&str; 3] = ["coracle-wal", "coracle-engine", "coracle"];

/// Enables rustdoc's unstable JSON output. Setting `RUSTC_BOOTSTRAP` for cargo as a whole would
/// rebuild the dependencies.
const JSON_RUSTDOC: &str = "#!/bin/sh\nRUSTC_BOOTSTRAP=1 exec rustdoc \"$@\"\n";

const JSON_FLAGS: &str =
    "-Zunstable-options --output-format=json --document-private-items --cap-lints=allow";

/// Builds the tool ahead of [`check`], which reports why it is missing.
pub fn install(task: &mut Task) -> io::Result<()> {
    if has_releases(task) {
        install_tool(task, &target_dir()?.join("api"))?;
    }
    Ok(())
}

fn has_releases(task: &Task) -> bool {
    RELEASES.into_iter().all(|release| succeeds(task.command("git", &["cat-file", "-e", release])))
}

pub fn check(task: &mut Task) -> io::Result<()> {
    if !has_releases(task) {
        task.skip("api", &format!("this clone lacks one of the commits {}", RELEASES.join(", ")));
        return Ok(());
    }
    let dir = target_dir()?.join("api");
    fs::create_dir_all(&dir)?;
    if !install_tool(task, &dir)? {
        task.skip("api", "cargo-semver-checks could not be built before CORACLE_INSTALL_DEADLINE");
        return Ok(());
    }

    // The released API is what the release documented. It may be hidden now, but must still work.
    describe(task, Path::new("."), &dir, "current", "--document-hidden-items")?;
    for release in RELEASES {
        let source = dir.join(release);
        fs::create_dir_all(&source)?;
        let mut extract =
            task.command("sh", &["-c", "git archive \"$0\" | tar -xC \"$1\"", release]);
        extract.arg(&source);
        task.run(extract)?;
        describe(task, &source, &dir, "released", "")?;
        LIBRARIES.into_iter().try_for_each(|library| compare(task, &dir, library))?;
    }
    Ok(())
}

/// Builds the tool into `dir` unless it is there. Returns false if that takes until the Unix time in
/// `CORACLE_INSTALL_DEADLINE`, which keeps CI within its time limit on a slow machine.
fn install_tool(task: &mut Task, dir: &Path) -> io::Result<bool> {
    let tool = task.command(dir.join(TOOL), &["--version"]).output()?;
    if String::from_utf8_lossy(&tool.stdout).contains(TOOL_VERSION) {
        return Ok(true);
    }
    let deadline = env::var("CORACLE_INSTALL_DEADLINE").ok().and_then(|text| text.parse().ok());
    let now = || SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_secs();
    // For `timeout`, 0 means no limit.
    let seconds = deadline.map_or(0, |deadline: u64| deadline.saturating_sub(now()).max(1));
    let mut install = task.command("timeout", &[&seconds.to_string()]);
    // Use only idle processors, because this step can be skipped and the others cannot.
    install.args(["chrt", "--idle", "0", "cargo", "install"]);
    install.args(["--quiet", "--locked", "--debug", "--root"]).arg(dir);
    install.arg(format!("cargo-semver-checks@{TOOL_VERSION}"));
    // The tool optimises its dependencies even in debug builds, which takes longer than it saves.
    install.args(["--config", r#"profile.dev.package."*".opt-level=0"#]);
    install.env("CARGO_PROFILE_DEV_DEBUG", "0").env("CARGO_INCREMENTAL", "0");
    match task.try_run(install, |_| {})? {
        true => Ok(true),
        false if deadline.is_some_and(|deadline| now() >= deadline) => Ok(false),
        false => Err(io::Error::other("cargo-semver-checks could not be installed")),
    }
}

/// Describes the libraries of the workspace at `root`, as `LIBRARY.LABEL.json` in `dir`.
fn describe(task: &mut Task, root: &Path, dir: &Path, label: &str, flag: &str) -> io::Result<()> {
    let rustdoc = dir.join("rustdoc");
    fs::write(&rustdoc, JSON_RUSTDOC)?;
    fs::set_permissions(&rustdoc, fs::Permissions::from_mode(0o755))?;
    let output = |library: &str| {
        io::Result::Ok(target_dir()?.join(format!("doc/{}.json", library.replace('-', "_"))))
    };
    let mut command = task.cargo(&["doc", "--quiet", "--locked", "--no-deps", "--lib"]);
    command.args(LIBRARIES.into_iter().flat_map(|library| ["-p", library]));
    command.current_dir(root).env("CARGO_TARGET_DIR", target_dir()?);
    // Cargo does not notice that the output of an earlier run was moved. A new flag makes it run.
    let run = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default().as_nanos();
    let flags = format!("{JSON_FLAGS} {flag} --cfg run_{run}");
    command.env("RUSTDOC", &rustdoc).env("RUSTDOCFLAGS", flags);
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
    // Without a release type, the tool would allow any break between versions such as 0.2 and 0.3.
    let mut command = task.command(dir.join(TOOL), &["semver-checks", "--release-type", "minor"]);
    command.arg("--baseline-rustdoc").arg(dir.join(format!("{library}.released.json")));
    command.arg("--current-rustdoc").arg(current);
    task.run(command)
}
