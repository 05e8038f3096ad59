//! A small file-backed file system that a test may fill.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use tempfile::TempDir;

/// The file system type of a small disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FileSystem {
    Ext4,
    Xfs,
    Btrfs,
}

impl FileSystem {
    fn make(self) -> Command {
        let (program, arguments): (_, &[&str]) = match self {
            Self::Ext4 => ("mkfs.ext4", &["-q", "-F", "-m", "0"]),
            Self::Xfs => ("mkfs.xfs", &["-q", "-f"]),
            Self::Btrfs => ("mkfs.btrfs", &["-q", "-f"]),
        };
        let mut command = Command::new(program);
        command.args(arguments);
        command
    }
}

/// A mounted file system; unmounted when dropped.
#[derive(Debug)]
pub struct SmallDisk {
    mount: PathBuf,
    // Declared after the mount, so that the directory outlives it.
    _directory: TempDir,
}

impl SmallDisk {
    /// Creates and mounts an ext4 file system of `bytes` bytes. Returns the reason if that is not
    /// possible.
    pub fn mount(bytes: u64) -> Result<Self, String> {
        Self::mount_as(FileSystem::Ext4, bytes)
    }

    /// Creates and mounts a file system of `bytes` bytes. Returns the reason if that is not
    /// possible.
    pub fn mount_as(kind: FileSystem, bytes: u64) -> Result<Self, String> {
        let directory = tempfile::tempdir().map_err(|error| error.to_string())?;
        let (image, mount) = (directory.path().join("image"), directory.path().join("mount"));
        let file = File::create(&image).map_err(|error| error.to_string())?;
        file.set_len(bytes).map_err(|error| error.to_string())?;
        fs::create_dir(&mount).map_err(|error| error.to_string())?;
        run(kind.make().arg(&image))?;
        // btrfs frees the space of a deleted file only when it commits, by default every 30 s.
        let options = if matches!(kind, FileSystem::Btrfs) { "loop,commit=1" } else { "loop" };
        run(Command::new("mount").args(["-o", options]).args([&image, &mount]))?;
        Ok(Self { mount, _directory: directory })
    }

    /// Returns the mount point.
    pub fn path(&self) -> &Path {
        &self.mount
    }

    /// Returns the number of flushes that the device has completed. The device is not shared, so
    /// all come from the test, except for one from the journal every five seconds.
    pub fn flushes(&self) -> u64 {
        let mounts = fs::read_to_string("/proc/self/mounts").unwrap();
        let mount = self.mount.to_str().unwrap();
        let is_ours = |line: &&str| line.split(' ').nth(1) == Some(mount);
        let device = mounts.lines().find(is_ours).unwrap().split(' ').next().unwrap();
        let name = device.strip_prefix("/dev/").unwrap();
        let stat = fs::read_to_string(format!("/sys/block/{name}/stat")).unwrap();
        // Field 16 (Documentation/block/stat.rst in the Linux sources).
        stat.split_whitespace().nth(15).unwrap().parse().unwrap()
    }

    /// Blocks all writes until the returned guard is dropped. Returns the reason if that is not
    /// possible.
    pub fn freeze(&self) -> Result<Frozen, String> {
        run(Command::new("fsfreeze").arg("--freeze").arg(&self.mount))?;
        Ok(Frozen(self.mount.clone()))
    }

    /// Fills all free space with one file and returns its path. Removing the file frees the space.
    pub fn fill(&self) -> PathBuf {
        let path = self.mount.join("filler");
        let file = File::create(&path).unwrap();
        let (mut length, mut step) = (0, 1_u64 << 30);
        while step >= 4096 {
            match allocate(&file, length + step) {
                Ok(()) => length += step,
                Err(_) => step /= 2,
            }
        }
        path
    }

    /// Like [`SmallDisk::fill`], but leaves `room` bytes free throughout.
    pub fn fill_except(&self, room: u64) -> PathBuf {
        let (path, stats) = (self.mount.join("filler"), rustix::fs::statvfs(&self.mount).unwrap());
        allocate(&File::create(&path).unwrap(), stats.f_bavail * stats.f_frsize - room).unwrap();
        path
    }
}

/// A guard that keeps a file system frozen.
#[derive(Debug)]
pub struct Frozen(PathBuf);

impl Drop for Frozen {
    fn drop(&mut self) {
        run(Command::new("fsfreeze").arg("--unfreeze").arg(&self.0)).unwrap();
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        // Unmount lazily, once the last process that uses the file system has exited.
        let _ = run(Command::new("umount").arg("--lazy").arg(&self.mount));
    }
}

fn allocate(file: &File, length: u64) -> std::io::Result<()> {
    use std::os::fd::AsRawFd as _;
    let length = libc::off_t::try_from(length).unwrap();
    // SAFETY: a plain system call on a descriptor that stays open during the call.
    match unsafe { libc::posix_fallocate(file.as_raw_fd(), 0, length) } {
        0 => Ok(()),
        code => Err(std::io::Error::from_raw_os_error(code)),
    }
}

fn run(command: &mut Command) -> Result<(), String> {
    let output = command.stdin(Stdio::null()).output();
    let output = output.map_err(|error| format!("{command:?}: {error}"))?;
    if output.status.success() {
        return Ok(());
    }
    let reason = String::from_utf8_lossy(&output.stderr);
    Err(format!("{command:?}: {}", reason.trim()))
}
