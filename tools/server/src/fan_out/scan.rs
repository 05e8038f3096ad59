//! `SCAN` over the shards of a core, tolerating leader changes.
//!
//! A client scans the cluster one node at a time, and each node covers the shards that it leads, in
//! shard order. When a node dies, the others take over its shards, which their cursors may have
//! already passed. A scan therefore has a **second part**, which covers the shards whose leader
//! changes began after the scan did, in the order of those changes. A shard whose changes begin
//! during the second part is appended to it. A scan may return the keys of such shards twice. See
//! [`leadership`](crate::leadership) for the remaining rules.
//!
//! ```text
//! cursor = position, 32 bits | shard, 14 | period, 6 | 0             0 begins and ends a scan; the lowest bits first
//!        | position, 32 bits | number of the change, 20 | 1          in the second part
//! ```
//! Cursors stay below 2^53, because some clients store them as floating-point numbers. Cursors from
//! earlier versions have no period, and their scans have no second part.

use std::time::Duration;

use bytes::{Bytes, BytesMut};
use coracle::error::QueryError;
use coracle::service::Env;
use coracle::{Consistency, ShardId};

use super::shards::Shards;
use crate::commands::ScanRequest;
use crate::kv::op::Read;
use crate::kv::{ScanPage, check_pattern};
use crate::limits::{LEADERS_PAUSE, SCAN_MOVED_MAX, SCAN_SHARDS_MAX};
use crate::refusal;

/// Granularity of the scan start time in a cursor. At its end, a scan revisits the shards whose
/// leader has changed since the start of that period.
const PERIOD: Duration = Duration::from_secs(20);
/// Number of start time periods that a cursor can encode. They are numbered from 1, and 0 means no
/// period.
const PERIODS: u64 = 63;

const _: () = assert!(PERIODS * PERIOD.as_secs() > 2 * SCAN_MOVED_MAX.as_secs());

/// The position from which a whole shard is scanned.
const ALL: u32 = u32::MAX;

/// An interval of the core's clock, which identifies approximately when a scan began.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Period(u64);

impl Period {
    fn at(time: Duration) -> Self {
        Self(1 + time.as_secs() / PERIOD.as_secs() % PERIODS)
    }

    /// Returns the start of the most recent period with this number, or `None` for period 0.
    fn began(self, now: Duration) -> Option<Duration> {
        let age = (Self::at(now).0 + PERIODS - self.0) % PERIODS;
        let began = (now.as_secs() / PERIOD.as_secs()).saturating_sub(age) * PERIOD.as_secs();
        (self.0 != 0).then_some(Duration::from_secs(began))
    }
}

/// A shard's place in a scan.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Place {
    /// A shard in the first pass, which goes in shard order, of a scan that began in the given
    /// period.
    First(ShardId, Period),
    /// A shard in the second pass, which goes in the order of leader changes. Holds the sequence
    /// number of the change, truncated to fit in a cursor.
    Second(u64),
}

/// Number of distinct leader change sequence numbers that a cursor can encode.
const NUMBERS: u64 = 1 << 20;

/// The point at which a scan resumes: the keys of a shard below a position.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Cursor {
    below: u32,
    place: Place,
}

impl Cursor {
    fn decode(cursor: u64, now: Duration) -> Self {
        if cursor == 0 {
            return Self { below: ALL, place: Place::First(ShardId(0), Period::at(now)) };
        }
        let place = match cursor >> 52 & 1 {
            0 => Place::First(ShardId((cursor >> 32) as u32 & 0x3fff), Period(cursor >> 46 & 0x3f)),
            _ => Place::Second(cursor >> 32 & (NUMBERS - 1)),
        };
        Self { below: cursor as u32, place }
    }

    fn encode(self) -> u64 {
        let place = match self.place {
            Place::First(shard, period) => u64::from(shard.0) | period.0 << 14,
            Place::Second(number) => NUMBERS + number % NUMBERS,
        };
        u64::from(self.below) | place << 32
    }
}

/// Handles `SCAN`.
pub(super) async fn run<E: Env>(
    shards: &Shards<'_, E>,
    request: &ScanRequest,
) -> Result<Bytes, Bytes> {
    check_pattern(&request.pattern).map_err(refusal::error)?;
    // A core that has just started does not know yet which shards it leads.
    while shards.server.is_finding_leaders() {
        shards.server.env.sleep(LEADERS_PAUSE).await;
    }
    let cursor = Cursor::decode(request.cursor, shards.server.env.now());
    let mut ahead = remaining(shards, cursor);
    let is_there = ahead.first().is_some_and(|(place, _)| *place == cursor.place);
    let mut below = cursor.below;
    if !is_there && request.cursor != 0 {
        if let Place::First(shard, _) = cursor.place
            && shard.0 < shards.server.core.view().shards
        {
            return Err(refusal::error(
                "ERR the keys of this cursor have moved to another node, and too long ago: begin the scan again",
            ));
        }
        // The cursor's shard changed leader again after a long stable period, and will be rescanned
        // later. Start the next shard from the beginning.
        below = ALL;
    }
    ahead.retain(|_| request.strings);
    let (mut found, mut keys, mut next) = (BytesMut::new(), 0, 0);
    let mut ahead = ahead.into_iter().peekable();
    for _ in 0..SCAN_SHARDS_MAX {
        let Some((place, shard)) = ahead.next() else { break };
        let (count, pattern) = (request.count, &request.pattern);
        let read = Read::Scan { below: page_below(below), count, pattern };
        let answer = scan_one(shards, shard, &read).await?;
        let Some(page) = ScanPage::decode(answer) else { break };
        found.extend_from_slice(&page.encoded);
        keys += page.keys;
        below = ALL;
        next = match page.below {
            0 => ahead.peek().map_or(0, |(place, _)| Cursor { below: ALL, place: *place }.encode()),
            position => {
                let below = u32::try_from(position).unwrap_or(ALL);
                Cursor { below, place }.encode()
            }
        };
        if page.below != 0 || keys >= request.count {
            break;
        }
    }
    Ok(shards.reply(|out| {
        out.array(2);
        out.text(&next.to_string());
        out.array(usize::try_from(keys).unwrap_or(0));
        out.raw(&found);
    }))
}

/// Returns the shards that remain to be scanned from `cursor`, with their places.
fn remaining<E: Env>(shards: &Shards<'_, E>, cursor: Cursor) -> Vec<(Place, ShardId)> {
    let (view, now) = (shards.server.core.view(), shards.server.env.now());
    let leaderships = &shards.server.leaderships;
    leaderships.note(&view, now);
    let is_here = |shard: &ShardId| view.is_local(*shard) && view.may_hold(view.node, *shard);
    let covered = |shard: &ShardId| match view.leader(*shard) {
        Some(leader) if leader == view.node => true,
        _ if shards.stale => is_here(shard),
        // This node may have been the last leader. The client gets an error if the shard cannot
        // be read.
        None => is_here(shard),
        // Clients stop asking a dead master before its shards have another leader, so the other
        // replicas must scan those shards.
        Some(leader) if view.member(leader).is_some_and(|member| !member.up) => is_here(shard),
        Some(_) => is_here(shard) && leaderships.changed_lately(*shard, now),
    };
    let (mut ahead, changes) = match cursor.place {
        Place::First(first, period) => {
            let ids = (first.0..view.shards).map(ShardId);
            let ids = ids.filter(|shard| view.is_local(*shard)).filter(covered);
            let ahead = ids.map(|shard| (Place::First(shard, period), shard)).collect();
            // A `READONLY` scan visits all local replicas, so it can ignore leader changes.
            let since = period.began(now).filter(|_| !shards.stale);
            let is_later = |time| since.is_some_and(|since| time >= since);
            (ahead, leaderships.covered(|time, _| is_later(time)))
        }
        Place::Second(number) => {
            let latest = leaderships.changes();
            let from = latest.saturating_sub(latest.wrapping_sub(number) % NUMBERS);
            (Vec::new(), leaderships.covered(|_, number| number >= from))
        }
    };
    let changes = changes.into_iter().filter(|(_, shard)| is_here(shard));
    ahead.extend(changes.map(|(number, shard)| (Place::Second(number % NUMBERS), shard)));
    ahead
}

/// Scans one page of the local replica, even if it is not the leader, because the cursor is
/// useless elsewhere.
async fn scan_one<E: Env>(
    shards: &Shards<'_, E>,
    shard: ShardId,
    read: &Read<'_>,
) -> Result<Bytes, Bytes> {
    // Mark the read as stale, so that expired keys are omitted without advancing the log time.
    let payload = shards.server.encode(shards.client.protocol.get(), true, |out| out.read(read));
    let leads = {
        let view = shards.server.core.view();
        view.leader(shard) == Some(view.node)
    };
    let as_of_now = Consistency::Bounded { staleness: Duration::ZERO };
    // A bounded read gives up after two election timeouts, and an election may take longer.
    let attempts: &[Consistency] = match (shards.stale, leads) {
        (true, _) => &[shards.consistency()],
        (false, true) => &[Consistency::Linearizable, as_of_now],
        (false, false) => &[as_of_now, as_of_now],
    };
    let mut refused = None;
    for &consistency in attempts {
        match shards.server.core.query(shard, payload.clone(), consistency).await {
            Ok(answer) => return Ok(answer),
            Err(why) => refused = Some(why),
        }
    }
    if matches!(refused, Some(QueryError::ShuttingDown)) {
        // The node is stopping. Close the connection, which clients handle better than an error.
        shards.client.kill();
    }
    let why = refused.map_or_else(String::new, |why| why.to_string());
    Err(refusal::error(&format!("TRYAGAIN shard {shard} can't be scanned now: {why}")))
}

/// Converts a cursor position for the state machine, where `u64::MAX` selects all keys.
fn page_below(below: u32) -> u64 {
    if below == ALL { u64::MAX } else { below.into() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cursors_come_back_and_stay_exact_in_floating_point() {
        let places = [
            Place::First(ShardId(0), Period(0)),
            Place::First(ShardId(16_383), Period(63)),
            Place::Second(0),
            Place::Second(NUMBERS - 1),
        ];
        for place in places {
            let cursor = Cursor { below: ALL, place };
            let number = cursor.encode();
            assert_eq!(Cursor::decode(number, Duration::ZERO), cursor);
            assert!(number < 1 << 53);
            assert_eq!((number as f64) as u64, number);
        }
    }

    #[test]
    fn a_period_tells_when_it_began() {
        for seconds in [0, 19, 20, 21, 1259, 1260, 1261, 5000] {
            let then = Duration::from_secs(seconds);
            for later in [0, 1, 20, 599, 1200] {
                let now = then + Duration::from_secs(later);
                let began = Period::at(then).began(now).expect("it is a period");
                assert!(began <= then && then - began < PERIOD, "{then:?}, {now:?}: {began:?}");
            }
        }
        assert_eq!(Period(0).began(Duration::from_secs(5000)), None);
    }
}
