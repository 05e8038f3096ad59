//! Storage for the small files of a data directory. Each file is stored twice and starts with a
//! *seal*, which holds a checksum and identifies the owner.
//!
//! ```text
//! # seal 5f3a01c2 {"owner":{...},"voters":[1,2,3],"cluster":"0f3a...-..."}
//! # To change this file by hand, stop the node and remove the line above.
//! ...
//! ```
//!
//! The checksum is the CRC-32 of all text after it. It ignores the line ending style, a byte order
//! mark and trailing whitespace, because editors change these silently. The seal is a TOML comment,
//! so versions without seals can still read the files.
//!
//! | `NAME.toml` | `NAME.copy` | file used |
//! |---|---|---|
//! | intact, or unsealed (edited by hand or written by an older version) | any | `NAME.toml` |
//! | damaged, missing, or from another directory | intact | `NAME.copy` |
//! | damaged or from another directory | damaged, missing, or from another directory | neither; the caller may have a fallback |
//!
//! The copy is written first, so both files hold the contents of any completed write. All functions
//! here block.

use std::fs::File;
use std::io::{self, Read, Write};
use std::path::Path;

use coracle_io::directory::if_found;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::{DataDirError, io_error};

const MARK: &str = "# seal ";
const HINT: &str = "# To change this file by hand, stop the node and remove the line above.\n";

/// The contents of the identity file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Identity {
    pub(crate) format: u32,
    pub(crate) cluster_id: String,
    pub(crate) node: u64,
    pub(crate) cores: u16,
    pub(crate) shards: u32,
    /// The directory's random number in hexadecimal, which distinguishes the logs of different
    /// directories.
    pub(crate) incarnation: String,
}

impl Identity {
    /// Parses the incarnation number.
    pub(crate) fn number(&self) -> Result<u128, String> {
        u128::from_str_radix(&self.incarnation, 16).map_err(|error| format!("incarnation: {error}"))
    }

    /// Returns a human-readable description of the identity.
    pub(crate) fn name(&self) -> String {
        format!("node {} of cluster {}, directory {}", self.node, self.cluster_id, self.incarnation)
    }
}

/// The contents of a seal. Besides the owner, it holds the facts needed to recover if another file
/// is permanently lost.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Seal {
    /// The identity of the data directory that the file belongs to.
    pub(crate) owner: Identity,
    /// Voters of every shard before its first entry, once they are known.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) voters: Option<Vec<u64>>,
    /// The UUID of the node's cluster, if the node belongs to one.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub(crate) cluster: Option<String>,
}

/// A file's text, split into its seal, if it has one, and the rest.
#[derive(Debug, PartialEq)]
pub(crate) struct Text {
    pub(crate) seal: Option<Seal>,
    pub(crate) body: String,
}

/// The parsed contents of a file.
#[derive(Debug)]
pub(crate) struct Found<T> {
    pub(crate) value: T,
    pub(crate) seal: Option<Seal>,
    /// Whether both copies exist and match.
    pub(crate) whole: bool,
}

/// Returns the name of the second copy of the file `name`.
fn copy_of(name: &str) -> String {
    format!("{}.copy", name.trim_end_matches(".toml"))
}

/// Reads the first copy of the file `name` in `dir` that `parse` accepts. Returns `None` if neither
/// copy exists.
///
/// # Errors
/// If no copy is usable, returns the problem with the first one that exists.
pub(crate) fn read<T>(
    dir: &Path,
    name: &str,
    bytes_max: u64,
    parse: impl Fn(&Text) -> Result<T, String>,
) -> Result<Option<Found<T>>, DataDirError> {
    let load = |path: &Path| {
        let text = read_text(path, bytes_max).map_err(io_error(path, "read it"))?;
        let parsed = text.map(|text| text.and_then(|text| Ok((parse(&text)?, text))));
        parsed.transpose().map_err(|reason| DataDirError::Damaged { path: path.into(), reason })
    };
    let path = dir.join(name);
    match (load(&path), load(&dir.join(copy_of(name)))) {
        (Ok(Some((value, text))), copy) => {
            let whole = text.seal.is_some() && matches!(copy, Ok(Some((_, copy))) if copy == text);
            Ok(Some(Found { value, seal: text.seal, whole }))
        }
        (_, Ok(Some((value, text)))) => {
            coracle_wal::log_warn!(
                "{} is missing, damaged or from another node: restoring it from its second copy",
                path.display()
            );
            Ok(Some(Found { value, seal: text.seal, whole: false }))
        }
        (Err(error), _) | (_, Err(error)) => Err(error),
        (Ok(None), Ok(None)) => Ok(None),
    }
}

/// Like [`read`], for the directory of another node, and without reporting any problem. That node
/// may be between writing the two copies, so a missing file does not imply damage.
pub(crate) fn peek<T>(
    dir: &Path,
    name: &str,
    bytes_max: u64,
    parse: impl Fn(&Text) -> Option<T>,
) -> Option<T> {
    let load = |name: &str| parse(&read_text(&dir.join(name), bytes_max).ok()??.ok()?);
    load(name).or_else(|| load(&copy_of(name)))
}

/// Parses TOML that has a `format` key. The inner error is the format number if that exceeds
/// `format_max`.
pub(crate) fn parse_toml<T: DeserializeOwned>(
    text: &str,
    format_max: u32,
) -> Result<Result<T, u32>, String> {
    // Check the format first, because a newer one may have unknown keys.
    #[derive(Deserialize)]
    struct Format {
        format: u32,
    }
    let describe = |error: toml::de::Error| error.message().to_owned();
    let Format { format } = toml::from_str(text).map_err(describe)?;
    if format > format_max {
        Ok(Err(format))
    } else {
        toml::from_str(text).map(Ok).map_err(describe)
    }
}

/// Reads a file and verifies its seal. Returns `None` if the file does not exist, and an inner
/// error if it is damaged.
fn read_text(path: &Path, bytes_max: u64) -> io::Result<Option<Result<Text, String>>> {
    let Some(file) = if_found(File::open(path))? else { return Ok(None) };
    let mut bytes = Vec::new();
    file.take(bytes_max + 1).read_to_end(&mut bytes)?;
    if bytes.len() as u64 > bytes_max {
        return Ok(Some(Err(format!("it has more than {bytes_max} bytes"))));
    }
    Ok(Some(String::from_utf8(bytes).map_err(|e| e.to_string()).and_then(|text| unseal(&text))))
}

/// Normalizes text for the checksum by removing the differences that editors introduce.
fn plain(text: &str) -> String {
    text.trim_start_matches('\u{feff}').replace("\r\n", "\n").trim_end().to_owned()
}

fn unseal(text: &str) -> Result<Text, String> {
    let text = plain(text);
    if text.is_empty() || text.contains('\0') {
        return Err("it is empty".to_owned());
    }
    let Some(sealed) = text.strip_prefix(MARK) else {
        return Ok(Text { seal: None, body: text });
    };
    let changed =
        || "its checksum is wrong. If it was changed by hand, remove its first line".to_owned();
    let (checksum, rest) = sealed.split_once(' ').ok_or_else(changed)?;
    if u32::from_str_radix(checksum, 16) != Ok(crc32fast::hash(rest.as_bytes())) {
        return Err(changed());
    }
    let (seal, body) = rest.split_once('\n').ok_or_else(changed)?;
    let seal = serde_json::from_str(seal).map_err(|error| format!("its seal: {error}"))?;
    Ok(Text { seal: Some(seal), body: body.strip_prefix(HINT).unwrap_or(body).to_owned() })
}

/// Replaces both copies of the file `name` in `dir` in turn, each atomically and durably.
///
/// # Errors
/// Returns the I/O error. The file then has either its old or its new contents.
pub(crate) fn write(
    dir: &Path,
    name: &str,
    seal: &Seal,
    comment: &str,
    content: &impl Serialize,
) -> io::Result<()> {
    let (seal, body) =
        (serde_json::to_string(seal)?, toml::to_string(content).map_err(io::Error::other)?);
    let rest = plain(&format!("{seal}\n{HINT}{comment}{body}"));
    let text = format!("{MARK}{:08x} {rest}\n", crc32fast::hash(rest.as_bytes()));
    replace(dir, &copy_of(name), &text)?;
    replace(dir, name, &text)
}

fn replace(dir: &Path, name: &str, text: &str) -> io::Result<()> {
    let mut file = tempfile::Builder::new().prefix(".tmp").tempfile_in(dir)?;
    file.write_all(text.as_bytes())?;
    file.as_file().sync_all()?;
    file.persist(dir.join(name))?;
    File::open(dir)?.sync_all()
}

/// Returns all readable seals from both copies of the files `names` in `dir`.
pub(crate) fn seals(dir: &Path, names: &[&str], bytes_max: u64) -> Vec<Seal> {
    let files = names.iter().flat_map(|name| [(*name).to_owned(), copy_of(name)]);
    let seal = |name: String| read_text(&dir.join(name), bytes_max).ok()??.ok()?.seal;
    files.filter_map(seal).collect()
}
