//! Makes each of a node's disk system calls fail temporarily with its documented errors, both at
//! runtime and during startup. The node must continue or restart by itself without losing
//! acknowledged writes.
//!
//! The same is tested for everything that needs a file descriptor, including new connections.
//!
//! Each call fails with one error by default, and for longer and with all of its errors if
//! `CORACLE_DISK_ERRORS=1`.

use std::time::{Duration, Instant};

use libc::{
    EACCES, EAGAIN, EBUSY, EDQUOT, EFBIG, EINTR, EINVAL, EIO, ELOOP, EMFILE, EMLINK, ENAMETOOLONG,
    ENFILE, ENODEV, ENOMEM, ENOSPC, ENOSYS, ENOTDIR, ENXIO, EOPNOTSUPP, EOVERFLOW, EPERM, EROFS,
    ETXTBSY,
};
use rustix::process::{Pid, Resource, Rlimit, getrlimit, prlimit};

use crate::support::faulty_disk::{Call, FaultyDisk};
use crate::support::single::Single;
use crate::support::wait::{self, SOON, from_env};
use crate::support::{Connection, Reply};

/// The calls and their errors. The first error of each is always tested. The man pages list a few
/// more that a correct call cannot get: bad descriptors, bad addresses, and names that unexpectedly
/// exist or are missing.
const CALLS: [(Call, &[i32]); 10] = [
    (
        Call::Open,
        &[
            EMFILE, ENFILE, ENOMEM, EINTR, EIO, EACCES, EPERM, EROFS, EBUSY, EAGAIN, ETXTBSY,
            ENODEV, ENXIO, ELOOP, ENOTDIR, EOVERFLOW, EINVAL, EOPNOTSUPP,
        ],
    ),
    (
        Call::Create,
        &[
            ENOSPC,
            EDQUOT,
            EMFILE,
            ENFILE,
            ENOMEM,
            EINTR,
            EIO,
            EACCES,
            EPERM,
            EROFS,
            EBUSY,
            ENODEV,
            ELOOP,
            ENAMETOOLONG,
            EINVAL,
            EOPNOTSUPP,
        ],
    ),
    (Call::List, &[ENOMEM, EIO, EACCES, EMFILE, ENFILE]),
    (Call::Read, &[EIO, EINTR, EAGAIN, ENOMEM, EINVAL]),
    (Call::Write, &[EIO, ENOSPC, EDQUOT, EINTR, EAGAIN, ENOMEM, EFBIG, EPERM, EINVAL]),
    (Call::Sync, &[EIO, ENOSPC, EDQUOT, EINTR, EROFS, EINVAL]),
    // `ENOSYS` is tested last, because the kernel then stops sending allocation requests to this
    // file system.
    (
        Call::Allocate,
        &[ENOSPC, EINTR, EIO, EOPNOTSUPP, EFBIG, ENODEV, EPERM, ETXTBSY, EINVAL, ENOSYS],
    ),
    (Call::Resize, &[EIO, EINTR, EACCES, EFBIG, EPERM, EROFS, ETXTBSY, EINVAL]),
    (
        Call::Rename,
        &[EIO, ENOSPC, EDQUOT, ENOMEM, EBUSY, EROFS, EACCES, EPERM, ELOOP, EMLINK, EINVAL],
    ),
    (Call::Remove, &[EIO, ENOMEM, EBUSY, EROFS, EACCES, EPERM, ELOOP, ENOTDIR]),
];

/// How long a client waits for a reply while calls fail.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(500);

const KEYS: usize = 4;

const VALUE_BYTES: usize = 512 << 10;

/// Number of writes after which the log has started a new segment.
const WRITES_PER_SEGMENT: usize = (16 << 20) / VALUE_BYTES + 1;

fn is_long_run() -> bool {
    from_env("CORACLE_DISK_ERRORS", 0) != 0
}

/// Returns how long a call keeps failing after its first failure.
fn span() -> Duration {
    Duration::from_millis(if is_long_run() { 1_500 } else { 100 })
}

/// The range of values that each key may hold: from the last acknowledged number to the last
/// attempted one.
#[derive(Debug, Default)]
struct Numbers {
    next: u64,
    keys: [(u64, u64); KEYS],
}

impl Numbers {
    /// Writes the next number to the next key.
    fn write(&mut self, connection: &mut Connection) -> Result<(), String> {
        self.next += 1;
        let at = self.next as usize % KEYS;
        self.keys[at].1 = self.next;
        let mut value = format!("{:020}", self.next).into_bytes();
        value.resize(VALUE_BYTES, b'.');
        let reply = connection.call(&[b"SET", format!("key-{at}").as_bytes(), &value]);
        match reply.map_err(|error| error.to_string())? {
            Reply::Simple(_) => self.keys[at].0 = self.next,
            other => return Err(other.to_string()),
        }
        Ok(())
    }

    /// Writes until a call has failed, and for [`span`] after that. Stops waiting for the failure
    /// after a request for snapshots and `writes` writes, because the node may not need the call.
    fn provoke(&mut self, node: &Single, disk: &FaultyDisk, writes: usize) {
        let mut written = 0;
        wait::until("a failed call or successful writes", SOON, || {
            while !disk.has_failed() && written < writes {
                let mut connection = Connection::open(node.address(), CONNECT_TIMEOUT)
                    .map_err(|error| error.to_string())?;
                if written == 0 {
                    connection.command("BGSAVE").map_err(|error| error.to_string())?;
                }
                self.write(&mut connection)?;
                written += 1;
            }
            Ok(())
        });
        self.write_for(node, span());
    }

    /// Writes for the duration `span`, ignoring failures.
    fn write_for(&mut self, node: &Single, span: Duration) {
        let start = Instant::now();
        let mut connection = None;
        while start.elapsed() < span {
            connection =
                connection.or_else(|| Connection::open(node.address(), CONNECT_TIMEOUT).ok());
            if connection.as_mut().is_none_or(|connection| self.write(connection).is_err()) {
                connection = None;
                std::thread::sleep(Duration::from_millis(50));
            }
        }
    }

    /// Checks that no acknowledged write was lost and that every key can be written again.
    fn check(&mut self, node: &mut Single, what: &str) {
        // The node may not have reacted to the failure yet, so each attempt connects anew.
        for (at, (acknowledged, tried)) in self.keys.iter().enumerate() {
            let number = wait::until(&format!("key {at} after {what}"), SOON, || {
                let reply = node.recovers(KEYS).command(&format!("GET key-{at}"));
                match reply.map_err(|error| error.to_string())? {
                    Reply::Bulk(value) => {
                        Ok(String::from_utf8_lossy(&value[..20]).parse().unwrap())
                    }
                    other => Err(other.to_string()),
                }
            });
            let may_be = *acknowledged..=*tried;
            assert!(may_be.contains(&number), "key {at} is {number} after {what}, not {may_be:?}");
        }
        for _ in 0..KEYS {
            wait::until(&format!("a write after {what}"), SOON, || {
                self.write(&mut node.recovers(KEYS))
            });
        }
    }
}

#[test]
#[ignore = "needs root and FUSE"]
fn a_disk_that_fails_for_a_while_costs_nothing() {
    let disk = FaultyDisk::mount().unwrap();
    let errors_max = if is_long_run() { usize::MAX } else { 1 };
    let mut node = Single::new(&disk.path().join("data"), "");
    let mut numbers = Numbers::default();
    let mut connection = node.start(0);
    for _ in 0..KEYS {
        wait::until("the first writes", SOON, || numbers.write(&mut connection));
    }
    for (call, errors) in CALLS {
        for error in errors.iter().take(errors_max) {
            let name = std::io::Error::from_raw_os_error(*error);
            disk.fail(call, *error);
            numbers.provoke(&node, &disk, WRITES_PER_SEGMENT);
            let what = format!("{:?} failed {} times while it worked: {name}", call, disk.repair());
            println!("{what}");
            numbers.check(&mut node, &what);

            node.end(true);
            disk.fail(call, *error);
            node.launch();
            numbers.provoke(&node, &disk, 1);
            let what =
                format!("{:?} failed {} times while it started: {name}", call, disk.repair());
            println!("{what}");
            numbers.check(&mut node, &what);
        }
    }
    node.end(false);
}

/// Sets a node's file descriptor limit, or restores the usual limit for `None`.
fn limit_files(node: &Single, files: Option<u64>) {
    let usual = getrlimit(Resource::Nofile);
    let limit = Rlimit { current: files.or(usual.current), ..usual };
    let id = Pid::from_raw(node.id() as i32);
    prlimit(id, Resource::Nofile, limit).expect("the node runs");
}

#[test]
fn a_node_without_file_descriptors_goes_on() {
    let directory = tempfile::tempdir().unwrap();
    let mut node = Single::new(&directory.path().join("data"), "");
    let mut numbers = Numbers::default();
    let mut connection = node.start(0);
    for _ in 0..KEYS {
        wait::until("the first writes", SOON, || numbers.write(&mut connection));
    }
    for starts in [false, true] {
        if starts {
            node.end(true);
            node.launch();
        }
        limit_files(&node, Some(0));
        // This uses a new connection, which the node cannot accept yet.
        numbers.write_for(&node, span().max(CONNECT_TIMEOUT));
        limit_files(&node, None);
        numbers.check(&mut node, "a lack of file descriptors");
    }
    node.end(false);
}
