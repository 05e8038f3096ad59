//! The [record file](super::record_file) `fixed-kinds`, which says as text which fixed shards have
//! which kind. It keeps a program that lists them in another order from mixing up their data.

use std::path::Path;

use super::{DataDirError, io_error, record_file};
use crate::app::App;

const FILE: &str = "fixed-kinds";
const MAGIC: &[u8] = b"CRCLKNDS";

/// The text is part of the format.
fn describe(app: &App) -> String {
    let kinds = app.fixed_kinds().into_iter();
    let all = kinds.map(|(ids, kind)| format!("{} to {} of \"{kind}\"", ids.start, ids.end - 1));
    all.collect::<Vec<_>>().join(" and ")
}

/// Compares `app` with the record. Returns false if the record is missing or damaged, and needed.
pub(crate) fn check(dir: &Path, app: &App) -> Result<bool, DataDirError> {
    let (ours, mut theirs) = (describe(app), None);
    let take = |body: &[u8]| str::from_utf8(body).ok().map(|text| theirs = Some(text.to_owned()));
    record_file::read(&dir.join(FILE), MAGIC, take).map_err(io_error(dir, "read its kinds"))?;
    match theirs {
        _ if ours.is_empty() => Ok(true),
        Some(theirs) if theirs != ours => {
            let what = "an application with the fixed shards";
            Err(DataDirError::Foreign { path: dir.to_owned(), what, theirs, ours })
        }
        theirs => Ok(theirs.is_some()),
    }
}

/// Writes the record, durably, unless it exists.
pub(crate) fn record(dir: &Path, app: &App) -> Result<(), DataDirError> {
    if !check(dir, app)? {
        record_file::replace(&dir.join(FILE), MAGIC, describe(app).as_bytes())
            .map_err(io_error(dir, "record its kinds"))?;
    }
    Ok(())
}
