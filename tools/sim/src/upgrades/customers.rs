//! [`Customers`]: the clients of the [bank](super::bank), and the final check of their answers.
//!
//! Some calls use the types of the first release, and the others those of the last. The clients
//! prefer a shard that is between two steps, because that lasts only a moment.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::rc::Rc;

use coracle::error::ClientError;
use coracle::internals::knows_form;
use coracle::{Consistency, Error, Shard, ShardSpec};
use coracle_base::ShardId;
use coracle_engine::core::UpgradeState;
use coracle_shard::machine::layers::session::{Entry, SessionLimits};
use coracle_shard::services::mail;
use futures_util::future::join_all;

use super::bank::{
    Answer, Bank, Change, Command, FirstNote, KINDS, LINK_IS_FULL, Marks, Mode, Note, ODD_ACCOUNT,
    ODD_EUROS, Order, Reply, ThirdNote,
};
use super::model::Model;
use crate::app::{AppWorkload, Stop, User};
use crate::cluster::Cluster;
use crate::releases::{Program, Rollout};
use crate::services::Writes;
use crate::settings::{log_uniform, one_of};
use crate::tenants::Tenants;

/// The fixed shard, and a created one of each kind. They get their rows before the first release.
const FIRST_BRANCHES: usize = 3;

/// Maximum number of shards that are created later.
const LATER_BRANCHES_MAX: usize = 2;

/// Numbers of accounts that a switch can index itself, and that need several steps before it.
const FEW_ACCOUNTS: u16 = 24;
const MANY_ACCOUNTS: u16 = 330;

/// Long enough that some timers outlast a release.
const DELAY_MS_MAX: u64 = 4000;

/// A session's room for replies. It is small, so that few orders fill a client's window.
const SESSION_BYTES: u64 = 8 << 10;

/// The orders that a client sends at once, and the length of their texts. Those of version 1 fill the
/// session's room, and those of later versions exceed it.
const RUSH_ORDERS: usize = 24;
const RUSH_TEXT_BYTES: u16 = 300;

/// The budget of a link. A rush fills it, and the copies of later versions take more of it.
const LINK_UNITS: u64 = 16;

pub(super) struct Customers {
    tenants: Rc<Tenants>,
    cluster: Rc<RefCell<Cluster>>,
    rollout: Rc<Rollout>,
    branches: Vec<Branch>,
    /// The number of branches in use.
    open: Cell<usize>,
    /// The branch for which the faulty release fails.
    odd: usize,
}

/// One shard, and its history.
#[derive(Default)]
struct Branch {
    name: String,
    kind: &'static str,
    replicas: usize,
    id: Cell<Option<ShardId>>,
    accounts: u16,
    /// The orders that must succeed before any other, and whether a client is sending them.
    first_orders: RefCell<Vec<Order>>,
    is_loading: Cell<bool>,
    writes: Writes,
    sent: RefCell<BTreeMap<u64, (Order, Marks)>>,
    /// By the number of events before them.
    answers: RefCell<BTreeMap<u64, Vec<Answer>>>,
}

impl Customers {
    pub(super) fn new(
        tenants: &Rc<Tenants>,
        cluster: &Rc<RefCell<Cluster>>,
        rollout: &Rc<Rollout>,
    ) -> Self {
        let rng = &mut tenants.world.rng_for("branches");
        let [large, odd] = [(); 2].map(|()| rng.usize(1..FIRST_BRANCHES));
        let order = |accounts, euros| Order {
            accounts,
            euros,
            mode: Mode::Now,
            text_bytes: 0,
            copy_to: None,
        };
        let branches = (0..FIRST_BRANCHES + LATER_BRANCHES_MAX).map(|at| {
            let accounts =
                if at == large || rng.u8(..8) == 0 { MANY_ACCOUNTS } else { FEW_ACCOUNTS };
            let mut first_orders = vec![order(0..accounts, 7)];
            if at == odd {
                let (key, euros) = one_of(rng, &[(ODD_ACCOUNT, 1), (ODD_ACCOUNT + 1, ODD_EUROS)]);
                first_orders.push(order(key..key + 1, euros));
            }
            Branch {
                name: match at {
                    0 => format!("fixed/0-of-{}", tenants.settings.shards),
                    _ => format!("branch-{at}"),
                },
                kind: if at < FIRST_BRANCHES { KINDS[at % 2] } else { one_of(rng, &KINDS) },
                replicas: tenants.settings.nodes.min(3) as usize,
                id: (at == 0).then_some(ShardId(0)).into(),
                accounts,
                first_orders: first_orders.into(),
                ..Branch::default()
            }
        });
        let (tenants, cluster, rollout) = (tenants.clone(), cluster.clone(), rollout.clone());
        Self {
            branches: branches.collect(),
            tenants,
            cluster,
            rollout,
            open: FIRST_BRANCHES.into(),
            odd,
        }
    }

    /// Returns the shard for which the faulty release fails, once the first branches have their rows.
    pub(super) fn odd_shard(&self) -> Option<ShardId> {
        let are_loaded = self.branches[..FIRST_BRANCHES].iter().all(Branch::is_loaded);
        self.branches[self.odd].id.get().filter(|_| are_loaded)
    }

    /// Has the clients create another shard, up to the limit.
    pub(super) fn open_branch(&self) {
        self.open.update(|open| self.branches.len().min(open + 1));
    }

    fn in_use(&self) -> &[Branch] {
        &self.branches[..self.open.get()]
    }

    /// Returns the branch that has just taken a step.
    fn busy(&self) -> Option<&Branch> {
        let (_, shard) = self.rollout.busy_leader()?;
        self.in_use().iter().find(|it| it.id.get() == Some(shard))
    }

    /// Names the branch in a violation, unless damage has cost its shard the quorum.
    fn judge(&self, branch: &Branch, result: Result<(), Stop>) -> Result<(), Stop> {
        let shard = branch.id.get().unwrap_or(ShardId::CATALOG);
        let is_excused = self.tenants.replicas.borrow().is_excused(shard);
        result.map_err(|stop| match stop {
            Stop::Violation(text) if !is_excused => {
                Stop::Violation(format!("shard {shard}: {text}"))
            }
            Stop::Violation(text) | Stop::Unfinished(text) => {
                Stop::Unfinished(format!("{}: {text}", branch.name))
            }
        })
    }

    /// Checks that each member of each shard has the newest version, and no steps left.
    async fn check_finished(&self) -> Result<(), Stop> {
        let fixed = (ShardId(0), self.cluster.borrow().checks.configuration(ShardId(0)).members());
        let mut shards = vec![fixed];
        shards.extend(self.tenants.replicas.borrow().held().map(|it| (it.0, it.1.members())));
        for (shard, members) in shards.into_iter().filter(|it| it.0 != ShardId::CATALOG) {
            for node in members.iter() {
                let unfinished =
                    |text| Stop::Unfinished(format!("node {node}, shard {shard}: {text}"));
                let core = self.cluster.borrow().core_of(node.0 as usize - 1, shard);
                let metrics = async { core?.metrics(false).await }.await;
                let metrics = metrics.ok_or_else(|| unfinished("no answer".to_owned()))?;
                let replica = metrics.shards.iter().find(|it| it.shard == shard);
                let state = replica.map(|it| (it.version_in_effect, it.upgrade));
                if state != Some((Program::NEWEST.0, UpgradeState::None)) {
                    return Err(unfinished(format!("{state:?}, {:?}", metrics.upgrade_wait)));
                }
            }
        }
        Ok(())
    }
}

impl AppWorkload for Rc<Customers> {
    async fn step(&self, user: &mut User) -> Result<(), Stop> {
        let all = self.in_use();
        if let Some(branch) = all.iter().find(|it| !it.is_loaded() && !it.is_loading.replace(true))
        {
            let result = branch.load(user).await;
            branch.is_loading.set(false);
            return self.judge(branch, result);
        }
        let any = &all[user.rng.usize(..all.len())];
        let any = (user.rng.u8(..5) == 0).then_some(any);
        for idle in [any, None] {
            if let Some(branch) = self.busy().or(idle).filter(|it| it.is_loaded()) {
                self.judge(branch, branch.step(user).await)?;
            }
        }
        Ok(())
    }

    async fn check(&self, user: &mut User) -> Result<(), Stop> {
        self.check_finished().await?;
        for branch in self.in_use().iter().filter(|it| it.id.get().is_some()) {
            self.judge(branch, branch.check(user).await)?;
        }
        user.world.count("upgrades.finished");
        Ok(())
    }
}

impl Branch {
    fn is_loaded(&self) -> bool {
        self.first_orders.borrow().is_empty()
    }

    async fn open<N: Note>(&self, user: &User) -> Result<Shard<Bank<N>>, Stop> {
        let opened = match self.id.get() {
            Some(id) => user.client.shard(id),
            None => {
                user.client.create(&self.name, ShardSpec::new(self.kind).replicas(self.replicas))
            }
        };
        Ok(opened.await.inspect(|shard| self.id.set(Some(shard.id())))?)
    }

    async fn load(&self, user: &User) -> Result<(), Stop> {
        let shard = self.open::<FirstNote>(user).await?.id();
        let limits = SessionLimits { session_bytes: SESSION_BYTES, ..SessionLimits::default() };
        user.client.propose(shard, Entry::Configure(limits).encode()).await?;
        let next = || self.first_orders.borrow().last().cloned();
        while let Some(order) = next() {
            self.write(user, order, FirstNote { till: 1 }).await?;
            self.first_orders.borrow_mut().pop();
        }
        Ok(())
    }

    async fn step(&self, user: &mut User) -> Result<(), Stop> {
        let rng = &mut user.rng.fork();
        // Steps soon pass the first accounts, and some accounts lie beyond their end.
        let end = one_of(rng, &[FEW_ACCOUNTS, self.accounts + 8]);
        let (first, till) = (rng.u16(..end), rng.u8(..));
        let later = Mode::AfterMs(log_uniform(rng, 20, DELAY_MS_MAX));
        let order = Order {
            accounts: first..first + rng.u16(1..6),
            euros: rng.u32(..6),
            mode: one_of(rng, &[Mode::Now, Mode::Now, Mode::Now, later, Mode::Refused]),
            text_bytes: rng.u16(..20),
            copy_to: None,
        };
        let note = ThirdNote { till, fee: 0, tip: None };
        let consistency = one_of(rng, &[Consistency::Linearizable, Consistency::Stale]);
        match rng.u8(..13) {
            0 => self.read(user, None, consistency).await,
            1 => self.read(user, Some(first), consistency).await,
            2 => self.write(user, order, ThirdNote { fee: 1, ..note }).await,
            3 => self.write(user, order, ThirdNote { tip: Some(1), ..note }).await,
            4..8 => self.write(user, order, note).await,
            8 => self.rush(user, order, FirstNote { till }).await,
            _ => self.write(user, order, FirstNote { till }).await,
        }
    }

    /// Fills the client's window with orders whose replies or errors are long, and a link with their copies.
    async fn rush(&self, user: &User, order: Order, note: FirstNote) -> Result<(), Stop> {
        let mode = if order.mode == Mode::Refused { Mode::Refused } else { Mode::Now };
        let accounts = order.accounts.start..order.accounts.start + 1;
        let copy_to = Some(self.name.clone());
        let order = Order { accounts, mode, text_bytes: RUSH_TEXT_BYTES, copy_to, ..order };
        let shard = self.open::<FirstNote>(user).await?.id();
        user.client.propose(shard, mail::Entry::LinkBudget(LINK_UNITS).to_payload()).await?;
        let writes = (0..RUSH_ORDERS).map(|_| self.write(user, order.clone(), note));
        let mut verdict = Ok(());
        for result in join_all(writes).await {
            match result {
                Ok(()) => {}
                Err(Stop::Violation(_)) => return result,
                Err(Stop::Unfinished(_)) => verdict = result,
            }
        }
        user.world.count("upgrades.rush");
        verdict
    }

    async fn write<N: Note>(&self, user: &User, order: Order, note: N) -> Result<(), Stop> {
        let (shard, mode, least) = (self.open::<N>(user).await?, order.mode, self.events() + 1);
        let write = |id| {
            self.sent.borrow_mut().insert(id, (order.clone(), note.marks()));
            shard.write(&Command { id, order, note, text: String::new() })
        };
        let (has_new_field, knows_form) = (note.marks()[1..] != [0, 0], knows_form(&shard));
        match self.writes.make(write).await {
            Err(Error::Refused(reason)) if reason == LINK_IS_FULL => {
                user.world.count("upgrades.link_full");
            }
            Err(Error::Refused(_)) if mode == Mode::Refused => user.world.count("upgrades.undone"),
            Err(Error::NotApplied(ClientError::Rejected(_))) if has_new_field => {
                user.world.count("upgrades.new_field_refused");
            }
            Err(Error::NotApplied(ClientError::Rejected(reason))) if knows_form => {
                return Err(Stop::Violation(format!(
                    "an order of version 1 is rejected: {reason}"
                )));
            }
            reply => self.record(reply?, least)?,
        }
        Ok(())
    }

    async fn read(&self, user: &User, query: Option<u16>, how: Consistency) -> Result<(), Stop> {
        let least = if how == Consistency::Linearizable { self.events() } else { 0 };
        let shard = self.open::<ThirdNote>(user).await?.with_consistency(how);
        match shard.read(&query).await {
            Err(Error::NotApplied(ClientError::Undecodable(reason))) => {
                Err(Stop::Violation(reason))
            }
            reply => self.record(reply?, least),
        }
    }

    /// Returns the highest number of events in any answer.
    fn events(&self) -> u64 {
        self.answers.borrow().last_key_value().map_or(0, |(events, _)| *events)
    }

    fn record(&self, (events, answer, _): Reply, least: u64) -> Result<(), Stop> {
        Stop::unless(events >= least, || format!("{answer:?} has {events} of {least} events"))?;
        self.answers.borrow_mut().entry(events).or_default().push(answer);
        Ok(())
    }

    /// Takes the model through the feed, and compares it with all answers.
    async fn check(&self, user: &User) -> Result<(), Stop> {
        self.read(user, None, Consistency::Linearizable).await?;
        let (shard, mut feed) = (self.open::<ThirdNote>(user).await?, Vec::new());
        while (feed.len() as u64) < self.events() {
            let next = shard.read_feed(feed.len() as u64 + 1).await?;
            Stop::unless(!next.is_empty(), || format!("the feed ends at event {}", feed.len()))?;
            feed.extend(next.into_iter().map(|event| event.value));
        }
        let (mut model, answers, mut ids) = (Model::default(), self.answers.borrow(), Vec::new());
        for (number, change) in (1..).zip(&feed) {
            model.apply(change, &self.sent.borrow())?;
            answers.get(&number).into_iter().flatten().try_for_each(|it| model.check(it))?;
            match change {
                Change::Accepted(id, _) => ids.push(*id),
                Change::Migrated(_) if !model.pending.is_empty() => {
                    user.world.count("upgrades.timer_across_switch");
                }
                _ => {}
            }
        }
        self.writes.check(ids)?;
        if let Some(id) = model.copies.front() {
            return Err(Stop::Unfinished(format!("the copy of order {id} has not arrived")));
        }
        let late = model.pending.first();
        late.map_or(Ok(()), |id| Err(Stop::Unfinished(format!("order {id} waits for its timer"))))
    }
}
