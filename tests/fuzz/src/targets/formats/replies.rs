//! The replies that clients decode, and the positions that they save.

use bytes::Bytes;
use coracle::internals::store::{is_change, is_page};
use coracle::store::WatchPosition;
use coracle_shard::feed::{Located, Question, Read, Reply, decode_info};
use coracle_shard::machine::layers::{Layer, LayerMap};

use super::{Format, numbers};
use crate::targets::store_shard::{Shard, field, watched_writes};

pub(super) const FEED: Format = Format {
    name: "feed-reply",
    parse: |data| decode_info(data).is_some() | Located::with_lineage(data).is_some() | read(data),
    examples: || {
        let info = Shard::after(&watched_writes()).applier.query(&Question::Info.encode());
        vec![
            [&info.expect("a feed describes itself")[..], &numbers(&[2]), b"\x01r"].concat(),
            numbers(&[2, 1, 4, 9, 0, 3]),
            // A command of eight bytes, a mark, and an empty command.
            numbers(&[8 << 32, 1, 7, u64::MAX << 32, 1000, 0, 2]),
        ]
    },
};

fn read(data: &[u8]) -> bool {
    let reply = Reply::decode(Bytes::copy_from_slice(data), Read::FIRST);
    let Some(Reply::Entries(mut rest)) = reply else { return false };
    let all = Vec::from_iter(rest.iter());
    let first = rest.split_to(data.len() / 2);
    assert_eq!(first.len() + rest.len(), all.len());
    assert_eq!(Vec::from_iter(first.into_iter().chain(rest)), all);
    true
}

pub(super) const LAYER_MAP: Format = Format {
    name: "layer-map",
    parse: |data| {
        let Some(map) = LayerMap::decode(data) else { return false };
        assert_eq!(LayerMap::decode(&map.encode()), Some(map));
        true
    },
    examples: || {
        let map = LayerMap::new([(0..=3, vec![Layer::Durable]), (4..=4, vec![])]);
        vec![map.expect("the ranges are disjoint").encode().into()]
    },
};

pub(super) const STORE: Format = Format {
    name: "store-reply",
    parse: |data| {
        let bytes = Bytes::copy_from_slice(data);
        is_change(&bytes) | is_page(bytes)
    },
    examples: || {
        vec![
            [vec![1], field(b"key"), field(b"value")].concat(),
            [b"\x01\x06KV\x01", &numbers(&[7])[..], &field(b"key"), b"value"].concat(),
        ]
    },
};

pub(super) const WATCH_POSITION: Format = Format {
    name: "watch-position",
    parse: |data| {
        let Ok(position) = WatchPosition::from_bytes(data) else { return false };
        assert_eq!(WatchPosition::from_bytes(&position.to_bytes()), Ok(position));
        true
    },
    examples: || {
        let range = field(&[field(b"a"), field(b"z")].concat());
        vec![[vec![1], range, vec![3, 0, 0, 0], numbers(&[9, 5])].concat()]
    },
};
