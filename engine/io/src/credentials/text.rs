//! Reads text files in the encodings that editors and shells produce.

use std::fs::{self, File};
use std::io::{self, Read as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;

use super::CredentialsError;
use crate::limits::CREDENTIALS_FILE_BYTES_MAX;

/// Reads a file in UTF-8, or in UTF-16 with a byte-order mark, and strips the mark.
///
/// # Errors
/// Fails if the file is unreadable, is no text, or is too large for a file of credentials.
pub fn read_text(path: &Path) -> Result<String, CredentialsError> {
    let mut bytes = Vec::new();
    let read = File::open(path)
        .and_then(|file| file.take(CREDENTIALS_FILE_BYTES_MAX + 1).read_to_end(&mut bytes));
    match read {
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
            Err(format!("{error}; {}", access_needed(path)))
        }
        Err(error) => Err(error.to_string()),
        Ok(count) if count as u64 > CREDENTIALS_FILE_BYTES_MAX => {
            Err(format!("larger than {CREDENTIALS_FILE_BYTES_MAX} bytes"))
        }
        Ok(_) => decode_text(&bytes).map_err(|flaw| {
            format!("{flaw}; save the file as UTF-8, and certificates and keys as PEM")
        }),
    }
    .map_err(|reason| CredentialsError::new(path, reason))
}

/// Decodes UTF-8, or UTF-16 with a byte-order mark, and strips the mark.
///
/// # Errors
/// Says what is wrong with the encoding.
pub fn decode_text(bytes: &[u8]) -> Result<String, String> {
    let not_utf16 = |_| "not valid UTF-16";
    let text = match bytes {
        [0xff, 0xfe, ..] => String::from_utf16le(bytes).map_err(not_utf16)?,
        [0xfe, 0xff, ..] => String::from_utf16be(bytes).map_err(not_utf16)?,
        _ => str::from_utf8(bytes).map(str::to_owned).map_err(|error| {
            let line = bytes[..error.valid_up_to()].split(|byte| *byte == b'\n').count();
            format!("line {line} is not UTF-8 text")
        })?,
    };
    if text.contains('\0') {
        return Err("contains zero bytes, as in UTF-16 without a byte-order mark".to_owned());
    }
    Ok(text.trim_start_matches('\u{feff}').to_owned())
}

/// Says which user needs access to `path`, and which file or directory denies it.
fn access_needed(path: &Path) -> String {
    let user = user_name(rustix::process::geteuid().as_raw());
    let visible = path.ancestors().find_map(|part| Some((part, fs::metadata(part).ok()?)));
    let Some((part, metadata)) = visible else {
        return format!("the user {user} needs read access to the file");
    };
    let obstacle = match part == path {
        true => "read access to the file".to_owned(),
        false => format!("access to the file through {}", part.display()),
    };
    format!(
        "the user {user} needs {obstacle}, which has owner {}, group {} and mode {:03o}",
        user_name(metadata.uid()),
        group_name(metadata.gid()),
        metadata.mode() & 0o777
    )
}

/// Returns the name of a user, or the id if it has none.
fn user_name(id: u32) -> String {
    match uzers::get_user_by_uid(id) {
        Some(user) => user.name().display().to_string(),
        None => id.to_string(),
    }
}

/// Returns the name of a group, or the id if it has none.
fn group_name(id: u32) -> String {
    match uzers::get_group_by_gid(id) {
        Some(group) => group.name().display().to_string(),
        None => id.to_string(),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn a_denial_names_the_user_and_the_obstacle() {
        assert_eq!(user_name(0), "root");
        assert_eq!(user_name(4_000_000_123), "4000000123");
        assert_eq!(group_name(0), "root");
        assert_eq!(group_name(4_000_000_123), "4000000123");
        let file = tempfile::NamedTempFile::new().unwrap();
        let user = user_name(fs::metadata(&file).unwrap().uid());
        let direct = access_needed(file.path());
        assert!(direct.starts_with(&format!("the user {user} needs read access")), "{direct}");
        assert!(direct.contains(&format!("owner {user},")) && direct.ends_with("600"), "{direct}");
        let hidden = access_needed(&file.path().join("hidden/key"));
        assert!(hidden.contains(&format!("through {},", file.path().display())), "{hidden}");
    }
}
