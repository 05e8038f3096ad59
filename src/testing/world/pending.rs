//! Runs the cluster until its due timers have fired, or its messages have arrived.

use std::collections::BTreeMap;
use std::time::Duration;

use coracle_base::ShardId;
use coracle_base::env::Env;
use coracle_engine::core::{CoreMetrics, MachineIssue, next_timer};
use coracle_io::memory::network::Host;

use super::{Error, SETTLE_TIME, WAIT_MAX, World};

impl World {
    pub(in crate::testing) fn advance(&mut self, duration: Duration) -> Result<(), Error> {
        // Only the timers that exist now count, because one may set itself again without a delay.
        let mut before = self.next_timers()?;
        let newest =
            BTreeMap::from_iter(before.iter().map(|(shard, [.., newest])| (*shard, *newest)));
        self.executor.clock.wall_offset.update(|offset| offset.saturating_add(duration));
        let now_ms = self.env(Host::Client, &self.clients).unix_ms();
        loop {
            self.skip(SETTLE_TIME);
            let mut due = self.next_timers()?;
            due.retain(|shard, [at_ms, id, _]| *at_ms <= now_ms && newest.get(shard) >= Some(id));
            // A shard that is full does not fire any.
            if due.is_empty() || due == std::mem::replace(&mut before, due.clone()) {
                return Ok(());
            }
        }
    }

    /// Returns the deadline and the id of each leader's next timer, and the id of its newest one.
    fn next_timers(&mut self) -> Result<BTreeMap<ShardId, [u64; 3]>, Error> {
        let mut all = BTreeMap::new();
        for node in self.running() {
            let led = self.metrics(node)?.shards.into_iter().filter(|it| it.leader == Some(node));
            all.extend(led.filter_map(|it| Some((it.shard, next_timer(&it)?))));
        }
        Ok(all)
    }

    pub(in crate::testing) fn deliver(&mut self) -> Result<(), Error> {
        let (mut before, mut since) = (None, self.executor.clock.now());
        loop {
            self.skip(SETTLE_TIME);
            let nodes = self.running().into_iter().map(|node| self.metrics(node));
            let nodes: Vec<CoreMetrics> = nodes.collect::<Result<_, _>>()?;
            let kinds = nodes.iter().flat_map(|it| it.kinds.values());
            let waiting = kinds.map(|it| it.messages).sum();
            let mut issues = nodes.iter().flat_map(|it| &it.machine_issues);
            let reason = issues.find_map(|issue| match issue {
                MachineIssue::MessagesStuck { shard, reason, .. } => {
                    Some(format!("in shard {shard}, {reason}"))
                }
                _ => None,
            });
            // The nodes answer one after another, so a single answer could miss a message.
            if before.replace(waiting) != Some(waiting) {
                since = self.executor.clock.now();
            } else if waiting == 0 && reason.is_none() {
                return Ok(());
            } else if self.executor.clock.now() >= since + WAIT_MAX {
                let unknown =
                    || "a target has no leader, or the machines never stop sending".into();
                return Err(Error::Undelivered { waiting, reason: reason.unwrap_or_else(unknown) });
            }
        }
    }
}
