//! `SCAN` over the shards of a core, while their leaders move.
//!
//! A client that scans the cluster asks each node for itself, and each covers the shards that it leads, in their order. When
//! a node dies, the others take over its shards, perhaps behind cursors that they have given out. So a scan has a **second
//! part**: the shards that have begun to change their leaders since the scan began, in the order of the changes. A shard that
//! begins during the second part is added to its end. A scan may find the keys of such shards twice;
//! [`leadership`](super::leadership) has the rest of the rules.
//!
//! ```text
//! cursor = position, 32 bits | shard, 14 | period, 6 | 0             0 begins and ends a scan; the lowest bits first
//!        | position, 32 bits | number of the change, 20 | 1          in the second part
//! ```
//! Cursors stay below 2^53, because some clients keep them in floating-point numbers. Those of earlier versions have no
//! period, and no second part follows them.

use std::time::Duration;

use bytes::{Bytes, BytesMut};
use coracle_engine::core::Consistency;
use coracle_engine::env::Env;
use coracle_engine::{QueryError, ShardId};

use super::commands::ScanRequest;
use super::fan::Asking;
use super::kv::op::Read;
use super::kv::{ScanPage, check_pattern};
use super::limits::{LEADERS_PAUSE, SCAN_MOVED_MAX, SCAN_SHARDS_MAX};
use super::refusal;

/// Cursors have the time at which a scan began in steps of this length. The second part begins with the whole step.
const PERIOD: Duration = Duration::from_secs(20);
/// Periods that are told from each other. 0 is none of them.
const PERIODS: u64 = 63;

const _: () = assert!(PERIODS * PERIOD.as_secs() > 2 * SCAN_MOVED_MAX.as_secs());

/// The position from which a whole shard is scanned.
const ALL: u32 = u32::MAX;

/// A period of the core's clock.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Period(u64);

impl Period {
    fn at(time: Duration) -> Self {
        Self(1 + time.as_secs() / PERIOD.as_secs() % PERIODS)
    }

    /// When it began, if it is one of the latest.
    fn began(self, now: Duration) -> Option<Duration> {
        let age = (Self::at(now).0 + PERIODS - self.0) % PERIODS;
        let began = (now.as_secs() / PERIOD.as_secs()).saturating_sub(age) * PERIOD.as_secs();
        (self.0 != 0).then_some(Duration::from_secs(began))
    }
}

/// A shard's place in a scan.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Place {
    /// In the order of the shards, in a scan that began in this period.
    First(ShardId, Period),
    /// In the order of the changes: the number of one, as far as cursors have it.
    Second(u64),
}

/// Numbers of changes that cursors tell from each other.
const NUMBERS: u64 = 1 << 20;

/// Where a scan goes on: with the keys of a shard that lie below a position.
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

impl<E: Env> Asking<'_, E> {
    /// `SCAN`.
    pub(super) async fn scan(&self, request: &ScanRequest) -> Result<Bytes, Bytes> {
        check_pattern(&request.pattern).map_err(refusal::error)?;
        // A core that has just started could not say which shards are its own.
        while self.server.is_finding_leaders() {
            self.server.env.sleep(LEADERS_PAUSE).await;
        }
        let cursor = Cursor::decode(request.cursor, self.server.env.now());
        let mut ahead = self.ahead(cursor);
        let is_there = ahead.first().is_some_and(|(place, _)| *place == cursor.place);
        let mut below = cursor.below;
        if !is_there && request.cursor != 0 {
            if let Place::First(shard, _) = cursor.place
                && shard.0 < self.server.core.view().shards
            {
                return Err(refusal::error(
                    "ERR the keys of this cursor have moved to another node, and too long ago: begin the scan again",
                ));
            }
            below = ALL; // The shard was at rest for long, has changed again, and comes later as a whole.
        }
        ahead.retain(|_| request.strings);
        let (mut found, mut keys, mut next) = (BytesMut::new(), 0, 0);
        let mut ahead = ahead.into_iter().peekable();
        for _ in 0..SCAN_SHARDS_MAX {
            let Some((place, shard)) = ahead.next() else { break };
            let (count, pattern) = (request.count, &request.pattern);
            let read = Read::Scan { below: page_below(below), count, pattern };
            let answer = self.scan_one(shard, &read).await?;
            let Some(page) = ScanPage::decode(answer) else { break };
            found.extend_from_slice(&page.encoded);
            keys += page.keys;
            below = ALL;
            next = match page.below {
                0 => ahead
                    .peek()
                    .map_or(0, |(place, _)| Cursor { below: ALL, place: *place }.encode()),
                position => {
                    let below = u32::try_from(position).unwrap_or(ALL);
                    Cursor { below, place }.encode()
                }
            };
            if page.below != 0 || keys >= request.count {
                break;
            }
        }
        Ok(self.reply(|out| {
            out.array(2);
            out.text(&next.to_string());
            out.array(usize::try_from(keys).unwrap_or(0));
            out.raw(&found);
        }))
    }

    /// The shards that a scan covers from here on, and their places.
    fn ahead(&self, cursor: Cursor) -> Vec<(Place, ShardId)> {
        let (view, now) = (self.server.core.view(), self.server.env.now());
        let leaderships = &self.server.leaderships;
        leaderships.note(&view, now);
        let is_here = |shard: &ShardId| view.is_local(*shard) && view.may_hold(view.node, *shard);
        let covered = |shard: &ShardId| match view.leader(*shard) {
            _ if self.stale => true,
            Some(leader) if leader == view.node => true,
            // Without a leader it may have been this one; the client is told if the shard can't be read.
            None => is_here(shard),
            // Clients drop a dead master from their list before its shards have another leader.
            Some(leader) if view.member(leader).is_some_and(|member| !member.up) => is_here(shard),
            Some(_) => is_here(shard) && leaderships.changed_lately(*shard, now),
        };
        let (mut ahead, changes) = match cursor.place {
            Place::First(first, period) => {
                let shards = (first.0..view.shards).map(ShardId);
                let shards = shards.filter(|shard| view.is_local(*shard)).filter(covered);
                let ahead = shards.map(|shard| (Place::First(shard, period), shard)).collect();
                // All copies are covered anyway if they may be stale.
                let since = period.began(now).filter(|_| !self.stale);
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

    /// A step of a scan, from this node's copy whoever leads: the cursor is of no use elsewhere.
    async fn scan_one(&self, shard: ShardId, read: &Read<'_>) -> Result<Bytes, Bytes> {
        // Keys that are due by this clock are left out; no time has to pass in the log for that.
        let payload = self.server.encode(self.client.protocol.get(), true, |out| out.read(read));
        let leads = {
            let view = self.server.core.view();
            view.leader(shard) == Some(view.node)
        };
        let as_of_now = Consistency::Bounded { staleness: Duration::ZERO };
        // A bounded read gives up after two election timeouts, and an election may take longer.
        let ways: &[Consistency] = match (self.stale, leads) {
            (true, _) => &[self.consistency()],
            (false, true) => &[Consistency::Linearizable, as_of_now],
            (false, false) => &[as_of_now, as_of_now],
        };
        let mut refused = None;
        for &way in ways {
            match self.server.core.query(shard, payload.clone(), way).await {
                Ok(answer) => return Ok(answer),
                Err(why) => refused = Some(why),
            }
        }
        if matches!(refused, Some(QueryError::ShuttingDown)) {
            // Clients know what to do when a connection ends.
            self.client.kill();
        }
        let why = refused.map_or_else(String::new, |why| why.to_string());
        Err(refusal::error(&format!("TRYAGAIN shard {shard} can't be scanned now: {why}")))
    }
}

/// As state machines have it: all keys lie below the largest number.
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
