//! Describes where and how a run was made: machine, kernel, disk, version and command line.

use std::fs;
use std::path::Path;
use std::sync::OnceLock;

use coracle_io::uring::DeviceFacts;
use serde::{Deserialize, Serialize};

/// The replacement for a password.
const HIDDEN: &str = "***";
/// Words that mark an option as a secret.
const SECRET_WORDS: [&str; 6] = ["password", "passwd", "passphrase", "secret", "token", "auth"];

static DISK: OnceLock<String> = OnceLock::new();

/// The circumstances of a run.
#[derive(Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub struct Environment {
    /// The processor and the memory.
    pub machine: Machine,
    /// The name and release of the kernel.
    pub kernel: String,
    /// The file system and device of the temporary data, if the run had any.
    pub disk: Option<String>,
    /// The version of this crate.
    pub version: String,
    /// Whether the program was built with debug assertions, which distort the results.
    pub debug_build: bool,
    /// The program and its arguments, without passwords.
    pub command_line: Vec<String>,
}

/// The hardware of the machine that runs this program.
#[derive(Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub struct Machine {
    processor: String,
    /// The number of CPUs that this program may use.
    cpus: usize,
    memory_mib: u64,
}

impl Environment {
    /// Describes this process.
    pub fn current() -> Self {
        let memory = field("/proc/meminfo", "MemTotal");
        let kib = memory.and_then(|text| text.trim_end_matches(" kB").parse::<u64>().ok());
        let release = fs::read_to_string("/proc/sys/kernel/osrelease").unwrap_or_default();
        let mut words = std::env::args_os();
        let program = words.next().and_then(|path| Path::new(&path).file_name().map(Into::into));
        let words = program.into_iter().chain(words).map(|word| word.display().to_string());
        Self {
            machine: Machine {
                processor: field("/proc/cpuinfo", "model name")
                    .unwrap_or_else(|| std::env::consts::ARCH.to_owned()),
                cpus: std::thread::available_parallelism().map_or(0, usize::from),
                memory_mib: kib.unwrap_or(0) / 1024,
            },
            kernel: format!("Linux {}", release.trim()),
            disk: DISK.get().cloned(),
            version: env!("CARGO_PKG_VERSION").to_owned(),
            debug_build: cfg!(debug_assertions),
            command_line: hide_secrets(words),
        }
    }

    /// Returns the name and description of each property that affects the results.
    pub fn facts(&self) -> Vec<(&'static str, String)> {
        let Machine { processor, cpus, memory_mib } = &self.machine;
        let gib = *memory_mib as f64 / 1024.0;
        let mut facts = vec![
            ("machine", format!("{processor}, {cpus} CPU(s), {gib:.1} GiB of memory")),
            ("kernel", self.kernel.clone()),
        ];
        facts.extend(self.disk.clone().map(|disk| ("disk", disk)));
        let build = if self.debug_build { "debug build" } else { "optimised build" };
        facts.push(("build", build.to_owned()));
        facts
    }

    /// Returns the facts and the version in one line.
    pub fn summary(&self) -> String {
        let facts = Vec::from_iter(self.facts().into_iter().map(|(_, text)| text));
        format!("{} of version {}", facts.join("; "), self.version)
    }
}

/// Notes the disk under `dir` as the one that is measured. Only the first call has an effect.
pub fn note_disk(dir: &Path) {
    let (Ok(dir), Ok(device)) = (dir.canonicalize(), DeviceFacts::of(dir)) else { return };
    DISK.get_or_init(|| {
        let mounts = fs::read_to_string("/proc/self/mounts").unwrap_or_default();
        format!("{} on {device}", file_system(&mounts, &dir).unwrap_or("unknown file system"))
    });
}

/// Returns the type of the file system that holds `dir`, given the mount table.
fn file_system<'a>(mounts: &'a str, dir: &Path) -> Option<&'a str> {
    let mounts = mounts.lines().filter_map(|line| {
        let mut fields = line.split(' ').skip(1);
        Some((fields.next()?.replace("\\040", " "), fields.next()?))
    });
    let enclosing = mounts.filter(|(point, _)| dir.starts_with(point));
    enclosing.max_by_key(|(point, _)| point.len()).map(|(_, kind)| kind)
}

/// Returns the value of the first line `name: value` in a file.
fn field(path: &str, name: &str) -> Option<String> {
    let text = fs::read_to_string(path).ok()?;
    let mut fields = text.lines().filter_map(|line| line.split_once(':'));
    fields.find(|(key, _)| key.trim() == name).map(|(_, value)| value.trim().to_owned())
}

/// Returns a word of a command line as one would type it into a shell.
pub fn quoted(word: &str) -> String {
    let is_plain = |it: char| it.is_alphanumeric() || "-_./:,=@%+".contains(it);
    if !word.is_empty() && word.replace(HIDDEN, "").chars().all(is_plain) {
        word.to_owned()
    } else {
        format!("'{}'", word.replace('\'', r"'\''"))
    }
}

/// Hides the values of options such as `--password`, and the passwords in addresses.
fn hide_secrets(words: impl Iterator<Item = String>) -> Vec<String> {
    let is_secret = |option: &str| {
        let option = option.to_lowercase();
        let is_named = SECRET_WORDS.iter().any(|word| option.contains(word));
        (is_named || option.ends_with("pass")) && !option.ends_with("file")
    };
    let mut follows_option = false;
    let hide = |word: String| match word.split_once('=') {
        _ if std::mem::take(&mut follows_option) => HIDDEN.to_owned(),
        Some((option, _)) if is_secret(option) && !option.contains(':') => {
            format!("{option}={HIDDEN}")
        }
        value => {
            follows_option = value.is_none() && word.starts_with('-') && is_secret(&word);
            hide_login(&word)
        }
    };
    words.map(hide).collect()
}

/// Hides the password of each address of the form `user:password@host` in a message.
pub fn hide_logins(text: &str) -> String {
    text.split_inclusive(char::is_whitespace).map(hide_login).collect()
}

fn hide_login(word: &str) -> String {
    let Some((login, host)) = word.rsplit_once('@') else { return word.to_owned() };
    let user = login.find("://").map_or(0, |at| at + 3);
    match login[user..].find(':') {
        Some(colon) => format!("{}:{HIDDEN}@{host}", &login[..user + colon]),
        None if user > 0 => format!("{}{HIDDEN}@{host}", &login[..user]),
        None => word.to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_command_line_has_no_passwords() {
        for (line, expected) in [
            ("--password a=b --keys 5", "--password *** --keys 5"),
            ("--requirepass x --api-token=y z", "--requirepass *** --api-token=*** z"),
            ("-- DB_PASSWORD=x", "-- DB_PASSWORD=***"),
            ("--addr redis://me:p@ss@host:1", "--addr redis://me:***@host:1"),
            ("--addr=me:secret=@host:1 redis://x@host", "--addr=me:***@host:1 redis://***@host"),
            ("--password-file f --json a@b --addr h:1", "--password-file f --json a@b --addr h:1"),
        ] {
            assert_eq!(hide_secrets(line.split(' ').map(str::to_owned)).join(" "), expected);
        }
        assert_eq!(hide_logins("bad: me:x@host: no"), "bad: me:***@host: no");
    }

    #[test]
    fn words_are_quoted_for_a_shell() {
        let words = ["--fault", "run@1:kill -9 7", "it's", ""].map(quoted);
        assert_eq!(words.join(" "), r"--fault 'run@1:kill -9 7' 'it'\''s' ''");
    }

    #[test]
    fn the_innermost_mount_names_the_file_system() {
        let mounts = "a / ext4 rw\nb /my\\040data xfs rw\nc /my tmpfs rw\n";
        assert_eq!(file_system(mounts, Path::new("/my data/run")), Some("xfs"));
        assert_eq!(file_system(mounts, Path::new("/myself")), Some("ext4"));
    }
}
