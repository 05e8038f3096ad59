//! `backup`, `export`, `restore` and `import`: copy all keys out of or into a running cluster.
//! `embedded.rs` has the commands for all clusters other than the Redis server.
//!
//! `export` fetches a new snapshot of each shard from its leader's admin port and writes the keys
//! to one RDB file. `import` validates a whole source and then writes its keys as a client, so
//! the target may have any number of nodes, cores and shards. A backup is an export plus a
//! [`Manifest`], which is written last.
//!
//! | failure | result |
//! |---|---|
//! | a leader is lost, or a chunk is damaged, while a shard is fetched | that shard is fetched again, unless a part of it has gone to standard output |
//! | a backup is interrupted | it has no manifest, and `restore` refuses it |
//! | a file is damaged, or has keys that the target cannot store | nothing is written |
//! | a leader is lost while keys are written | the writes are repeated, which is harmless |
//! | a restore is interrupted | the target has some of the keys; `--merge` completes it |

mod embedded;
mod export;
mod import;
mod redis;
mod scan;
mod source;
mod target;

use std::fs::File;
use std::io::BufReader;
use std::path::{Path, PathBuf};

use coracle::internals::backup::{Fetcher, Meter, create_dir};
use serde::{Deserialize, Serialize};
use serde_json::json;

use self::embedded::EmbeddedArgs;
pub(super) use self::embedded::{list, prune};
pub use self::import::ImportArgs;
pub(super) use self::import::import;
use self::source::Source;
use self::target::Target;
pub use self::target::TargetArgs;
use super::date::utc;
use super::new_file::NewFile;
use super::session::Session;
use super::show::count_of;
use super::stdio::{Output, directory};
use super::{CtlError, Done};

const FORMAT: u32 = 1;
const KEYS: &str = "keys.rdb";
const MANIFEST: &str = "backup.json";

/// The description of a backup.
#[derive(Debug, Default, Deserialize, Serialize)]
struct Manifest {
    format: u32,
    cluster: String,
    /// Backups of the first release lack it.
    cluster_uuid: Option<String>,
    began_unix_ms: u64,
    keys: usize,
    /// Checksum of the RDB file, in hexadecimal.
    checksum: String,
    /// The stored users, as lines of an ACL file.
    users: Vec<String>,
    /// CRC-32 of the lines in `users`, joined by line feeds.
    users_checksum: u32,
    /// For each shard, the last log entry that the backup includes.
    indices: Vec<u64>,
}

impl Manifest {
    fn read(dir: &Path) -> Result<Self, CtlError> {
        let path = dir.join(MANIFEST);
        let file = File::open(&path).map_err(|error| {
            CtlError::file(
                &path,
                format!(
                    "{error}; this is not a finished backup. For an RDB file, use coraclectl import"
                ),
            )
        })?;
        let manifest: Self = serde_json::from_reader(BufReader::new(file))
            .map_err(|error| CtlError::file(&path, error))?;
        if manifest.format != FORMAT {
            return Err(CtlError::file(
                &path,
                format!("format {} needs a newer coraclectl", manifest.format),
            ));
        }
        if manifest.users_checksum != checksum_of(&manifest.users) {
            return Err(CtlError::file(&path, "the user definitions are damaged"));
        }
        Ok(manifest)
    }
}

fn checksum_of(users: &[String]) -> u32 {
    crc32fast::hash(users.join("\n").as_bytes())
}

pub(super) fn export(session: &mut Session, path: &Path) -> Result<Done, CtlError> {
    let output = Output::binary(path)?;
    let name = output.name().to_owned();
    let (found, meter) = (session.backup_nodes()?, Meter::new(&embedded::open(path, None)));
    let Manifest { keys, .. } = export::write(found, &meter, output)?;
    Ok(Done::new(
        format!("exported {} to {}", count_of(keys, "key"), name.display()),
        json!({"keys": keys}),
    ))
}

pub(super) fn backup(
    session: &mut Session,
    dir: &Path,
    (rate_mib, is_full): (Option<u32>, bool),
) -> Result<Done, CtlError> {
    let ((cluster, nodes), backups) = (session.backup_nodes()?, embedded::open(dir, rate_mib));
    let meter = Meter::new(&backups);
    if !Fetcher::new(nodes.clone(), &meter).is_redis_server()? {
        if dir.join(MANIFEST).exists() {
            return Err(CtlError::file(
                dir,
                "it has a backup of a Redis server: use a new directory",
            ));
        }
        return embedded::backup(nodes, &backups.full(is_full));
    }
    create_dir(dir).map_err(|error| CtlError::file(dir, error))?;
    let file = NewFile::create(&dir.join(MANIFEST))?;
    let manifest = export::write((cluster, nodes), &meter, Output::binary(&dir.join(KEYS))?)?;
    file.finish(format!("{:#}\n", json!(manifest)).as_bytes())?;
    Ok(summary("backed up", &manifest, 0))
}

/// The arguments of `restore`.
#[derive(Debug, clap::Args)]
pub struct RestoreArgs {
    /// The directory of the backup.
    #[arg(value_parser = directory())]
    dir: PathBuf,
    /// Only verify that the backup is intact, and show when and from which cluster it was taken;
    /// no cluster is needed.
    #[arg(long)]
    check: bool,
    /// Restore the keys only.
    #[arg(long)]
    skip_users: bool,
    #[command(flatten)]
    target: TargetArgs,
    #[command(flatten)]
    embedded: EmbeddedArgs,
}

pub(super) fn restore(session: &mut Session, args: &RestoreArgs) -> Result<Done, CtlError> {
    if ![MANIFEST, KEYS].iter().any(|name| args.dir.join(name).exists())
        && embedded::is_in(&args.dir)
    {
        return embedded::restore(session, &args.dir, args.check, &args.embedded);
    } else if args.embedded != EmbeddedArgs::default() {
        return Err(CtlError::file(&args.dir, "it has no backups of embedded state machines"));
    }
    let (mut manifest, path) = (Manifest::read(&args.dir)?, args.dir.join(KEYS));
    let source = Source::open(&path).map_err(|error| {
        // Drop the advice after the cause, which is meant for files from Redis.
        // The advice that follows the cause is for another command.
        let message = error.to_string();
        let cause = message.split_once("; ").map_or(&*message, |(cause, _)| cause);
        CtlError::Unfit(format!("{cause}; the backup cannot be used"))
    })?;
    if format!("{:016x}", source.checksum) != manifest.checksum {
        return Err(CtlError::file(
            &path,
            format!("this is not the file that {MANIFEST} describes"),
        ));
    }
    if args.check {
        return Ok(with_provenance(summary("the backup is intact:", &manifest, 0), &manifest));
    }
    let mut target = Target::open(session, &args.target)?;
    target.check_value_size(source.longest_value)?;
    let expired = source.write_to(&mut target)?.expired;
    if args.skip_users {
        manifest.users.clear();
    }
    manifest.users.iter().try_for_each(|line| target.set_user(line)).map_err(|error| {
        CtlError::Refused(format!(
            "all keys were restored, but some of the users listed in {MANIFEST} were not: {error}"
        ))
    })?;
    Ok(summary("restored", &manifest, expired))
}

fn summary(verb: &str, manifest: &Manifest, expired: usize) -> Done {
    let (keys, users) = (manifest.keys.saturating_sub(expired), manifest.users.len());
    let text = format!(
        "{verb} {} and {}{}",
        count_of(keys, "key"),
        count_of(users, "user"),
        note_on(expired)
    );
    Done::new(text, json!({"keys": keys, "users": users, "expired": expired}))
}

/// Adds when and from which cluster a backup was taken.
fn with_provenance(Done { mut text, mut json }: Done, manifest: &Manifest) -> Done {
    let Manifest { cluster, cluster_uuid, began_unix_ms, .. } = manifest;
    let uuid = cluster_uuid.as_ref().map_or(String::new(), |uuid| format!(" (uuid {uuid})"));
    text += &format!("taken at {} UTC from cluster {cluster:?}{uuid}\n", utc(*began_unix_ms));
    json["cluster"] = json!(cluster);
    json["cluster_uuid"] = json!(cluster_uuid);
    json["began_unix_ms"] = json!(began_unix_ms);
    Done { text, json }
}

fn note_on(expired: usize) -> String {
    if expired == 0 { String::new() } else { format!("; {} had expired", count_of(expired, "key")) }
}
