//! Tests that `coracle serve --check` and a start agree, and of the configuration that it prints.

use std::collections::BTreeMap;
use std::fs::{self, Permissions};
use std::net::TcpListener;
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use tempfile::TempDir;

use crate::support::confine::Confinement;
use crate::support::harness::Harness;
use crate::support::process::{Process, coracle};
use crate::support::wait::{self, SOON};

/// A directory with the configuration file and the data of a node.
struct Site {
    dir: TempDir,
    /// Has the ports and the logs. The logs are apart, because a check must not change `dir`.
    harness: Harness,
    confinement: Confinement,
}

impl Site {
    fn new() -> Self {
        let (dir, mut harness) = (tempfile::tempdir().unwrap(), Harness::new());
        harness.use_disk();
        let site = Self { dir, harness, confinement: Confinement::default() };
        site.set_mode(".", 0o777);
        site.configure("");
        site
    }

    /// Writes the configuration file, with `more` as its first lines.
    fn configure(&self, more: &str) {
        let text = "id = 1\ndata_dir = 'data'\nshards = 2\nsegment_mib = 16\npin = 'never'\n\
                    members = ['1=127.0.0.1:CLIENT,127.0.0.1:PEER']";
        self.write("node.toml", &self.with_ports(&format!("{more}\n{text}")));
    }

    fn with_ports(&self, text: &str) -> String {
        let ports = &self.harness.ports;
        [
            ("CLIENT", ports.client(1)),
            ("PEER", ports.peer(1)),
            ("ADMIN", ports.admin(1)),
            ("SPARE", ports.client(2)),
            ("TAKEN", ports.client(3)),
        ]
        .iter()
        .fold(text.to_owned(), |text, (name, port)| text.replace(name, &port.to_string()))
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    fn write(&self, name: &str, text: &str) {
        fs::write(self.path(name), text).unwrap();
        self.set_mode(name, 0o644);
    }

    fn set_mode(&self, name: &str, mode: u32) {
        fs::set_permissions(self.path(name), Permissions::from_mode(mode)).unwrap();
    }

    /// Runs `coracle serve`. Words of the form `CORACLE_NAME=VALUE` set environment variables.
    fn serve(&self, line: &str) -> Process {
        let line = self.with_ports(&format!("serve --config node.toml {line}"));
        let (variables, arguments): (Vec<_>, Vec<_>) =
            line.split_whitespace().map(str::to_owned).partition(|w| w.starts_with("CORACLE_"));
        let logs = self.harness.path("");
        let (_, log) = tempfile::NamedTempFile::new_in(logs).unwrap().keep().unwrap();
        let deny_io_uring = line.contains("CORACLE_IO=uring");
        let confinement = Confinement { deny_io_uring, ..self.confinement };
        let mut command = coracle(&arguments, &log, confinement);
        command.current_dir(&self.dir).env_remove("CORACLE_LOG").env_remove("CORACLE_LOG_FORMAT");
        command.envs(variables.iter().map(|word| word.split_once('=').unwrap()));
        Process::start_command("the node", command, &log)
    }

    /// Returns the output of a check that passes, or else its error message.
    fn check(&self, line: &str) -> Result<String, String> {
        let ended = self.serve(&format!("--check {line}")).wait_end(SOON);
        if ended.status.success() { Ok(ended.output) } else { Err(error_in(&ended.output)) }
    }

    /// Returns the node once it serves, or else its error message.
    fn start(&self, line: &str) -> Result<Process, String> {
        let mut node = self.serve(line);
        let serves = wait::until("the node to serve or to exit", SOON, || match node.ended() {
            Some(_) => Ok(false),
            None => node.output().contains("serves on").then_some(true).ok_or(node.output()),
        });
        if serves { Ok(node) } else { Err(error_in(&node.output())) }
    }

    /// Asserts that a check changes nothing, and has the same result as a start: success, or an
    /// error that contains `refusal`.
    #[track_caller]
    fn compare(&self, line: &str, refusal: Option<&str>) {
        let before = times_in(self.dir.path());
        let checked = self.check(line).err();
        assert_eq!(times_in(self.dir.path()), before, "{line}");
        let started = self.start(line).map(stop).err();
        assert_eq!(checked, started, "{line}");
        match refusal {
            Some(cause) => assert!(
                started.as_ref().is_some_and(|it| it.contains(cause)),
                "{line}: {started:?}"
            ),
            None => assert_eq!(started, None, "{line}"),
        }
    }
}

fn stop(node: Process) {
    node.signal(libc::SIGTERM);
    node.wait_end(SOON);
}

fn error_in(output: &str) -> String {
    let error = format!("\n{output}").split_once("\ncoracle: ").map(|(_, error)| error.to_owned());
    error.unwrap_or_else(|| panic!("no error message in:\n{output}"))
}

/// Returns the modification time of `path` and of everything below it.
fn times_in(path: &Path) -> BTreeMap<PathBuf, SystemTime> {
    let below =
        fs::read_dir(path).into_iter().flatten().flat_map(|it| times_in(&it.unwrap().path()));
    let own = fs::symlink_metadata(path).unwrap().modified().unwrap();
    below.chain([(path.to_owned(), own)]).collect()
}

#[test]
fn a_check_and_a_start_agree() {
    let site = Site { confinement: Confinement::unprivileged(), ..Site::new() };
    let _taken = TcpListener::bind(site.with_ports("127.0.0.1:TAKEN")).unwrap();
    site.write("file", "");
    symlink("nowhere", site.path("link")).unwrap();
    fs::create_dir(site.path("read-only")).unwrap();
    site.set_mode("read-only", 0o555);
    // 192.0.2.1 is reserved for documentation, and a name with an empty label needs no lookup.
    for (line, refusal) in [
        // The first row creates the data directory that most others use.
        ("", None),
        ("--shards 0", Some("shards is 0")),
        ("--log-disk-mib 127", Some("at least 128")),
        ("--log a=loud", Some("'a=loud'")),
        ("CORACLE_IO=uring", Some("io_uring is denied")),
        ("--requirepass-file missing", Some("missing: No such file")),
        ("--listen 192.0.2.1", Some("the peer port on 192.0.2.1 accepts plain text")),
        ("--admin 192.0.2.1:ADMIN", Some("the admin port on 192.0.2.1 accepts plain text")),
        ("CORACLE_REQUIREPASS=a", Some("the admin port on 127.0.0.1 gives data without a")),
        ("--data-dir file", Some("cannot create it: File exists")),
        ("--data-dir file/data", Some("cannot create it: Not a directory")),
        ("--data-dir link/data", Some("cannot create it: File exists")),
        (&format!("--data-dir missing/{}", "x".repeat(256)), Some("File name too long")),
        ("--data-dir read-only/a/b", Some("cannot create it: Permission denied")),
        ("--data-dir read-only", Some("cannot create its lock")),
        ("--data-dir .", Some("is not empty")),
        ("--id 2 --member 2=127.0.0.1:CLIENT,127.0.0.1:PEER", Some("node 1, not 2")),
        ("--cluster-id other", Some("cluster coracle, not other")),
        ("--shards 3", Some("shard count is 2, not 3")),
        (
            "--member 2=not..there:1,not..there:2 --client 127.0.0.1:CLIENT \
             --peer 127.0.0.1:PEER --voter 2",
            Some("voters [1], not [2]"),
        ),
        ("--join not..there:1", Some("cannot resolve")),
        ("--insecure --listen not..there", Some("cannot resolve")),
        ("--insecure --listen 192.0.2.1", Some("does not belong to this machine")),
        ("--insecure --member 1=127.0.0.1:CLIENT,192.0.2.1:PEER", Some("cannot listen for peers")),
        ("--member 1=localhost:CLIENT,127.0.0.1:CLIENT", Some("is used twice")),
        ("--member 1=127.0.0.1:64000,127.0.0.1:PEER", Some("administration on 127.0.0.1:66000")),
        ("--admin 127.0.0.1:PEER", Some("for its clients or its peers")),
        ("--insecure --admin 192.0.2.1:ADMIN", Some("cannot listen for administration")),
        ("--admin 127.0.0.1:TAKEN", Some("in use")),
        ("--metrics 9100", Some("cannot listen for metrics")),
        ("--metrics 127.0.0.1:CLIENT", Some("for its clients or its peers")),
        ("--metrics 0.0.0.0:ADMIN", Some("uses the port for administration")),
        ("--metrics 127.0.0.2:ADMIN CORACLE_IO=unknown", None),
        // The tightest settings that the engine has to accept.
        (
            "--log-disk-mib 128 --log-memory-mib 1 --transfer-mib-per-s 1 \
             --lease-drift-ppm 1000000 --election-timeout-ms 50 --heartbeat-interval-ms 10",
            None,
        ),
        (
            "--data-dir new/data --admin 127.0.0.1:0 --metrics 127.0.0.1:0 \
             --member 2=not..there:1,not..there:2 --member 1=127.0.0.1:CLIENT,127.0.0.1:PEER",
            None,
        ),
    ] {
        site.compare(line, refusal);
    }

    for (name, text, refusal) in [
        ("data/FENCED", "it is a copy", "it is a copy"),
        ("data/coracle.toml", "format = 999", "format 999"),
        ("data/layers.toml", "format = 998", "format 998"),
    ] {
        let before = fs::read_to_string(site.path(name));
        site.write(name, text);
        site.compare("", Some(refusal));
        match before {
            Ok(text) => site.write(name, &text),
            Err(_) => fs::remove_file(site.path(name)).unwrap(),
        }
    }

    let segment = times_in(&site.path("data/core-000"))
        .into_keys()
        .find(|path| path.file_name().unwrap().to_str().unwrap().starts_with("seg-"));
    for (name, refusal) in [
        ("data/LOCK", "cannot create its lock"),
        ("data/core-000", "cannot write to the directory"),
        (segment.unwrap().to_str().unwrap(), "opening seg-"),
    ] {
        site.set_mode(name, 0o555);
        site.compare("", Some(refusal));
        site.set_mode(name, 0o755);
    }

    fs::rename(site.path("data/core-000"), site.path("core")).unwrap();
    site.compare("", Some("core-000 is missing"));
    fs::rename(site.path("new/data/core-000"), site.path("data/core-000")).unwrap();
    site.compare("", Some("belongs to another log"));
}

#[test]
fn a_check_beside_the_running_node_applies_to_a_restart() {
    let site = Site::new();
    let _taken = TcpListener::bind(site.with_ports("127.0.0.1:TAKEN")).unwrap();
    let mut node = site.start("--metrics 127.0.0.1:SPARE").unwrap();
    assert!(site.start("").unwrap_err().contains("in use by another process"));
    for line in
        ["", "--insecure --listen 0.0.0.0", "--admin 127.0.0.1:SPARE --metrics 127.0.0.1:ADMIN"]
    {
        site.check(line).unwrap();
    }
    for (line, refusal) in [
        ("--shards 3", "shard count is 2, not 3"),
        ("--insecure --listen 192.0.2.1", "does not belong to this machine"),
        ("--metrics 127.0.0.1:ADMIN", "uses the port for administration"),
        ("--metrics 127.0.0.1:TAKEN", "in use"),
        ("--member 1=127.0.0.1:CLIENT,127.0.0.1:TAKEN", "another process is using the port"),
        ("--data-dir other", "in use"),
    ] {
        let error = site.check(line).unwrap_err();
        assert!(error.contains(refusal), "{line}: {error}");
    }
    // Older releases do not record their addresses.
    fs::write(site.path("data/LOCK"), "").unwrap();
    assert!(site.check("").unwrap().contains("assuming that the running node uses it"));
    assert!(node.is_running(), "{}", node.output());
}

#[test]
fn the_log_is_configured_by_flag_environment_and_file_in_that_order() {
    let site = Site::new();
    assert!(site.check("").unwrap().contains("log = \"info\"\nlog_format = \"text\"\n"));
    site.configure("log = 'warn'\nlog_format = 'json'");
    for (line, filter, format) in [
        ("", "warn", "json"),
        ("CORACLE_LOG=error", "error", "json"),
        ("CORACLE_LOG_FORMAT=text", "warn", "text"),
        ("CORACLE_LOG=error --log info CORACLE_LOG_FORMAT=json --log-format text", "info", "text"),
    ] {
        // The flag causes a warning.
        let output = site.check(&format!("--new-cluster {line}")).unwrap();
        let printed = format!("log = \"{filter}\"\nlog_format = \"{format}\"\n");
        assert!(output.contains(&printed), "{line}: {output}");
        let warning = output.lines().find(|line| line.contains("remove --new-cluster"));
        let is_json = warning.map(|line| line.starts_with('{'));
        assert_eq!(is_json, (filter != "error").then_some(format == "json"), "{line}: {output}");
    }
}

#[test]
fn insecure_is_set_by_flag_environment_and_file_in_that_order() {
    let site = Site::new();
    for (file, line, starts) in [
        ("", "", false),
        ("", "--insecure", true),
        ("", "CORACLE_INSECURE=1", true),
        ("", "CORACLE_INSECURE=1 --insecure=false", false),
        ("insecure = true", "", true),
        ("insecure = true", "CORACLE_INSECURE=0", false),
    ] {
        site.configure(&format!("requirepass = 's3cret'\n{file}"));
        let checked = site.check(line);
        assert_eq!(checked.is_ok(), starts, "{file} {line}: {checked:?}");
        // The same words are a warning or an error.
        let (Ok(output) | Err(output)) = checked;
        assert!(output.contains("the peer port on 127.0.0.1 gives data without a"), "{output}");
        for flag in ["--tls-dir", "--requirepass-file"] {
            assert!(starts || output.contains(flag), "{output}");
        }
    }
}

#[test]
fn the_printed_file_gives_the_same_node_and_never_one_without_its_password() {
    let site = Site::new();
    site.configure("requirepass = 's3cret'\ninsecure = true");
    let printed = site.check("--log off --maxmemory 1gb --no-admin --voter 1").unwrap();
    assert!(!printed.contains("s3cret"), "{printed}");
    site.write("node.toml", &printed);
    assert_eq!(site.check("CORACLE_REQUIREPASS=s3cret"), Ok(printed));
    site.compare("", Some("requirepass: <hidden> is a placeholder"));
}
