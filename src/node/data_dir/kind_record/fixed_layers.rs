//! `layers.toml` in a data directory, which records the layers (wrappers of the state machine, such
//! as sessions and timers) that each shard was last started with.
//!
//! `docs/snapshot-format.md` has the format. The file is sealed and stored in two copies
//! (`sealed.rs`). All functions here block.

use std::path::Path;

use coracle_shard::machine::layers::{Layer, LayerMap};
use serde::{Deserialize, Serialize};

use super::unless_full;
use crate::node::data_dir::DataDirError;
use crate::node::data_dir::sealed::{self, Found, Identity, Seal};

const FILE: &str = "layers.toml";
const FORMAT: u32 = 1;
/// Maximum file size, enough for the maximum number of shards with different layers each.
const BYTES_MAX: u64 = 16 << 20;

#[derive(Serialize, Deserialize)]
struct Record {
    format: u32,
    #[serde(default)]
    shards: Vec<Run>,
}

#[derive(Serialize, Deserialize)]
struct Run {
    first: u32,
    last: u32,
    layers: Vec<String>,
}

/// Reads the record in `dir`, and reports whether both copies are intact. A missing or damaged
/// record reads as empty, so that the layers are checked against the shards' stored data instead.
pub(crate) fn read(dir: &Path) -> Result<(LayerMap, bool), DataDirError> {
    match sealed::read(dir, FILE, BYTES_MAX, |text| parse(&text.body)) {
        Ok(Some(Found { value: Ok(map), whole, .. })) => Ok((map, whole)),
        Ok(Some(Found { value: Err(found), .. })) => {
            Err(DataDirError::Newer { path: dir.to_owned(), found })
        }
        Ok(None) => Ok((LayerMap::default(), false)),
        Err(DataDirError::Damaged { path, reason }) => {
            coracle_wal::log_warn!(
                "{} is damaged ({reason}) and will be rewritten",
                path.display()
            );
            Ok((LayerMap::default(), false))
        }
        Err(error) => Err(error),
    }
}

/// Replaces the record in `dir`, durably, unless the disk is full.
pub(crate) fn write(dir: &Path, owner: &Identity, map: &LayerMap) -> Result<(), DataDirError> {
    let seal = Seal { owner: owner.clone(), voters: None, cluster: None };
    unless_full(dir, sealed::write(dir, FILE, &seal, "", &record_of(map)))
}

/// Parses the record. The inner error is the format number if that is too new.
fn parse(text: &str) -> Result<Result<LayerMap, u32>, String> {
    let record: Record = match sealed::parse_toml(text, FORMAT)? {
        Ok(record) => record,
        Err(format) => return Ok(Err(format)),
    };
    let runs = record.shards.into_iter().map(|run| {
        let layers = run.layers.iter().map(|name| name.parse::<Layer>().or(Err("unknown name")));
        Ok((run.first..=run.last, layers.collect::<Result<_, _>>()?))
    });
    let map = LayerMap::new(runs.collect::<Result<Vec<_>, &str>>()?);
    Ok(Ok(map.ok_or("its shard ranges overlap or are empty")?))
}

fn record_of(map: &LayerMap) -> Record {
    let shards = map.runs().iter().map(|(shards, layers)| Run {
        first: *shards.start(),
        last: *shards.end(),
        layers: layers.iter().map(Layer::to_string).collect(),
    });
    Record { format: FORMAT, shards: shards.collect() }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]

    use super::*;

    const GOLDEN: &str = r#"format = 1

[[shards]]
first = 0
last = 2
layers = ["register", "long-entries", "sessions-over-old-log", "timers-over-old-log"]

[[shards]]
first = 3
last = 3
layers = ["sessions", "timers"]
"#;

    #[test]
    fn the_format_is_stable() {
        let map = parse(GOLDEN).unwrap().unwrap();
        assert_eq!(map.get(coracle_base::ShardId(3)).unwrap(), [Layer::Sessions, Layer::Timers]);
        assert_eq!(toml::to_string(&record_of(&map)).unwrap(), GOLDEN);
        assert_eq!(parse("format = 2\nshards = 1"), Ok(Err(2)));
        assert!(parse(&GOLDEN.replace("first = 3", "first = 2")).is_err());
    }
}
