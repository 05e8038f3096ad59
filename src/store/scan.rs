//! A client's scan, which reads shards page by page and merges their keys.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use futures_util::future;

use super::codec::{self, Query};
use super::error::Error;
use super::keys::KeyRange;
use super::limits::SCAN_SHARDS_AT_ONCE;
use crate::{Client, Consistency, ShardId};

pub(super) struct Scan {
    pub client: Client,
    pub consistency: Consistency,
    pub shards: Vec<ShardId>,
    pub range: KeyRange,
    pub limit: usize,
}

/// The pairs of one reply that have not been merged yet.
struct Page {
    shard: ShardId,
    pairs: VecDeque<(Bytes, Bytes)>,
    has_more: bool,
}

impl Scan {
    pub async fn run(self) -> Result<Vec<(Bytes, Bytes)>, Error> {
        // The next key of each shard, with its value and the rest of its page.
        let mut heads = BTreeMap::new();
        let add = |heads: &mut BTreeMap<_, _>, mut page: Page| {
            if let Some((key, value)) = page.pairs.pop_front() {
                heads.insert((key, page.shard), (value, page));
            }
        };
        for shards in self.shards.chunks(SCAN_SHARDS_AT_ONCE) {
            let reads =
                shards.iter().map(|shard| self.read(*shard, self.range.clone(), self.limit));
            for page in future::try_join_all(reads).await? {
                add(&mut heads, page);
            }
        }
        let mut pairs = Vec::new();
        while let Some(((key, shard), (value, mut page))) = heads.pop_first() {
            let missing = self.limit.saturating_sub(pairs.len() + 1);
            if missing > 0 && page.pairs.is_empty() && page.has_more {
                page = self.read(shard, self.range.clone().after(&key), missing).await?;
            }
            pairs.push((key, value));
            if missing == 0 {
                break;
            }
            add(&mut heads, page);
        }
        Ok(pairs)
    }

    async fn read(&self, shard: ShardId, range: KeyRange, missing: usize) -> Result<Page, Error> {
        // Keys are spread evenly, so twice a shard's share rarely needs a second request.
        let limit = (missing / self.shards.len()).saturating_add(2).saturating_mul(2).min(missing);
        let request = Query::Scan(range, limit.try_into().unwrap_or(u32::MAX)).encode();
        let call = self.client.call(shard, &request).grouped(codec::QUERY_GROUPING);
        let reply = self.client.call_query(call, self.consistency).await?;
        let (has_more, body) = codec::decode_reply(reply)?;
        let pairs = codec::decode_pairs(&body).map_err(|_| Error::UnknownReply)?;
        let pairs = pairs.iter().map(|(key, value)| (body.slice_ref(key), body.slice_ref(value)));
        Ok(Page { shard, pairs: pairs.collect(), has_more })
    }
}
