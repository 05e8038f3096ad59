//! Finds the error that a start would return, without changing anything on disk.
//!
//! The steps follow those of [`NodeBuilder::start`](super::NodeBuilder::start) in the same order,
//! so that both report the same problem if there are several. A new way for a start to fail needs a
//! step here, and a row in `tools/server/tests/check.rs`. The engine's checks of its settings need none,
//! because [`Config::validate`] is stricter.

use std::fs::{self, File};
use std::io;
use std::net::{SocketAddr, TcpListener};
use std::path::Path;

use coracle_base::CoreId;
use coracle_engine::core::OpenError;
use coracle_io::runtime;
use coracle_io::uring::disk_error;
use coracle_wal::OpenError as WalError;

use super::config::Config;
use super::data_dir::lock_file::Holder;
use super::data_dir::{self, Inspected, access, kind_record};
use super::ports::{self, CorePorts};
use super::{StartError, members};

/// Checks the machine, the data directory and the ports for a validated configuration. Blocking.
pub(super) fn run(
    config: &Config,
    admin: Option<&str>,
    has_service: bool,
) -> Result<(), StartError> {
    runtime::preflight::prepare(usize::from(config.cores), runtime::IO_MEMORY_BYTES)?;
    let dir = data_dir::inspect(config)?;
    let holder = dir.holder.as_ref();
    if holder.is_some() {
        tracing::info!("{} is in use: checking for a restart of its node", dir.path.display());
    }
    ports::listen_beside_cores(config, admin, |addresses| try_bind(addresses, holder))?;
    members::check(config, &dir)?;
    let ports = CorePorts::resolve(config, has_service)?;
    kind_record::read_layers(&dir.path)?;
    for core in (0..config.cores).map(CoreId) {
        let log = data_dir::core_dir(&dir.path, core);
        if log.is_dir() {
            check_log_dir(&log).map_err(|source| StartError::LogDirectory {
                core,
                dir: log.clone(),
                source,
            })?;
        }
        if has_service {
            let address = ports.client(core);
            try_core_port(address, holder).map_err(|source| StartError::Listen {
                core,
                address: address.to_string(),
                source,
            })?;
        }
        check_segments(&dir, core).map_err(|source| OpenError::Wal { core, source })?;
        let address = ports.peer(core);
        try_core_port(address, holder).map_err(|source| OpenError::Listen {
            core,
            address: address.to_string(),
            source,
        })?;
    }
    Ok(())
}

/// Listens for a moment on the first of `addresses` that works. A port that `holder` uses counts as
/// free, because a restart releases it.
fn try_bind(addresses: &[SocketAddr], holder: Option<&Holder>) -> io::Result<()> {
    let Err(error) = TcpListener::bind(addresses) else { return Ok(()) };
    let is_in_use = |address: &&SocketAddr| {
        TcpListener::bind(address).is_err_and(|error| error.kind() == io::ErrorKind::AddrInUse)
    };
    let Some(Holder { addresses: held }) = holder else { return Err(error) };
    for address in addresses.iter().filter(is_in_use) {
        if held.is_empty() {
            coracle_wal::log_warn!("{address} is in use; assuming that the running node uses it");
            return Ok(());
        }
        if held.iter().any(|held| ports::collide(*held, *address)) {
            return Ok(());
        }
    }
    Err(error)
}

/// Like [`try_bind`], but waits for the port of a killed process as long as a core does.
fn try_core_port(address: SocketAddr, holder: Option<&Holder>) -> io::Result<()> {
    ports::when_released(|| try_bind(&[address], holder))
        .map_err(|error| runtime::listen_error(address, &error))
}

/// Checks that this user may read and write the directory of a core's log.
fn check_log_dir(dir: &Path) -> io::Result<()> {
    let fail = |what| move |error| disk_error(error, what, dir.display());
    File::open(dir).map_err(fail("open the directory"))?;
    access::may_write_in(dir).map_err(fail("write to the directory"))
}

/// Checks that this user may write the segments of a core's log, which a start as another user
/// prevents, and that they belong to this data directory.
fn check_segments(dir: &Inspected, core: CoreId) -> Result<(), WalError> {
    let log = data_dir::core_dir(&dir.path, core);
    let entries = fs::read_dir(&log).into_iter().flatten().filter_map(Result::ok);
    let names = entries.filter_map(|entry| entry.file_name().into_string().ok());
    let mut segments: Vec<_> = names.filter(|name| is_segment(name)).collect();
    segments.sort();
    let expected = data_dir::log_id(dir.incarnation, core);
    for file in segments {
        let path = log.join(&file);
        match File::options().read(true).write(true).open(&path).map(data_dir::log_id_in) {
            Ok(Some(found)) if found != expected && file.starts_with("seg-") => {
                return Err(WalError::Foreign { file, found, expected });
            }
            // A running node may have recycled the segment since it was listed.
            Err(error) if error.kind() != io::ErrorKind::NotFound => {
                let source = disk_error(error, "open", path.display());
                return Err(WalError::Io { action: "opening", file, source });
            }
            _ => {}
        }
    }
    Ok(())
}

/// Returns true for the name of a segment or a spare one, and false for others such as `seg-1.bak`.
fn is_segment(name: &str) -> bool {
    let is_number = |text: &str| text.len() == 16 && text.bytes().all(|b| b.is_ascii_hexdigit());
    name.strip_prefix("seg-").or(name.strip_prefix("spare-")).is_some_and(is_number)
}
