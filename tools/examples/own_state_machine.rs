//! Runs a custom state machine in the simulator: a bank with two optional bugs.
//!
//! ```text
//! cargo run --profile sim -p coracle-tools --example own_state_machine
//! cargo run --profile sim -p coracle-tools --example own_state_machine -- --bug applies-twice
//! cargo run --profile sim -p coracle-tools --example own_state_machine -- --seed 7
//! ```
//!
//! Each shard is a bank with a few accounts. Each transfer has an id. A client retries a transfer
//! whose outcome is unknown, and the bank must apply it only once. The total balance never changes.

use std::collections::{BTreeMap, BTreeSet, HashSet};
use std::process::ExitCode;
use std::time::Duration;

use bytes::{Buf, BufMut, Bytes, BytesMut};
use clap::{Parser, ValueEnum};
use coracle_engine::{
    Apply, BufferedSnapshot, Restore, ShardId, SnapshotBuffer, SnapshotError, SnapshotStream,
    StateMachine,
};
use coracle_sim::{Ask, Campaign, Outcome, Plan, Request, Then, Workload, run};

const ACCOUNTS: u8 = 5;
const BALANCE_AT_FIRST: u64 = 100;
const TOTAL: u64 = ACCOUNTS as u64 * BALANCE_AT_FIRST;

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Bug {
    /// The bank does not deduplicate transfers.
    AppliesTwice,
    /// The bank charges a fee to the first account in hash set order, which differs between
    /// replicas.
    HashOrder,
}

/// The state of one shard.
struct Bank {
    balances: [u64; ACCOUNTS as usize],
    /// Ids of the applied transfers, in order.
    done: Vec<u64>,
    seen: BTreeSet<u64>,
    /// The part of a snapshot received so far.
    restoring: SnapshotBuffer,
    bug: Option<Bug>,
}

impl Bank {
    fn new(bug: Option<Bug>) -> Self {
        let (balances, seen) = ([BALANCE_AT_FIRST; ACCOUNTS as usize], BTreeSet::new());
        Self { balances, done: Vec::new(), seen, restoring: SnapshotBuffer::default(), bug }
    }
}

impl StateMachine for Bank {
    /// Applies a transfer, encoded as its id, source account, target account and amount. Replies
    /// with all balances.
    fn apply(&mut self, entry: Apply<'_>, reply: &mut BytesMut) {
        let mut payload = entry.payload.clone();
        let (id, from, to) = (payload.get_u64(), payload.get_u8(), payload.get_u8());
        let amount = payload.get_u64().min(self.balances[usize::from(from)]);
        if self.seen.insert(id) || self.bug == Some(Bug::AppliesTwice) {
            self.done.push(id);
            self.balances[usize::from(from)] -= amount;
            self.balances[usize::from(to)] += amount;
        }
        if self.bug == Some(Bug::HashOrder) {
            let accounts: HashSet<usize> = (0..self.balances.len()).collect();
            let payer = accounts.into_iter().find(|at| self.balances[*at] > 0).unwrap_or(0);
            self.balances[payer] -= 1;
            self.balances[0] += 1;
        }
        self.balances.iter().for_each(|balance| reply.put_u64(*balance));
    }

    /// Replies with all balances and the ids of all applied transfers.
    fn query(&self, _: &Bytes, reply: &mut BytesMut) {
        self.balances.iter().chain(&self.done).for_each(|number| reply.put_u64(*number));
    }

    /// Builds the snapshot in one step, because the state is small. It reuses `query`, whose reply
    /// contains the whole state.
    fn snapshot(&mut self) -> Result<Box<dyn SnapshotStream>, SnapshotError> {
        let mut image = BytesMut::new();
        self.query(&Bytes::new(), &mut image);
        Ok(Box::new(BufferedSnapshot::new(image.to_vec())))
    }

    fn restore(&mut self, part: Restore<'_>) -> Result<(), SnapshotError> {
        let Some(image) = self.restoring.take(part)? else { return Ok(()) };
        let damaged = || SnapshotError::Damaged(format!("a bank in {} bytes", image.len()));
        let (numbers, []) = image.as_chunks::<8>() else { return Err(damaged()) };
        let mut numbers = numbers.iter().map(|number| u64::from_be_bytes(*number));
        for balance in &mut self.balances {
            *balance = numbers.next().ok_or_else(damaged)?;
        }
        self.done = numbers.collect();
        self.seen = self.done.iter().copied().collect();
        Ok(())
    }
}

/// The client workload and the state used to check replies.
#[derive(Default)]
struct Customers {
    bug: Option<Bug>,
    transfers: u64,
    /// Each client's pending request, with the number of transfers that its bank had acknowledged
    /// before the request.
    asked: BTreeMap<u32, (Request, usize)>,
    /// Acknowledged transfers, by shard.
    answered: BTreeMap<ShardId, Vec<u64>>,
}

impl Customers {
    fn ask(&mut self, client: u32, shard: ShardId, payload: Bytes) -> Request {
        let request = Request { shard, write: !payload.is_empty(), payload, staleness: None };
        let before = self.answered.entry(shard).or_default().len();
        self.asked.insert(client, (request.clone(), before));
        request
    }
}

impl Workload for Customers {
    fn machine(&self, _: ShardId) -> Box<dyn StateMachine> {
        Box::new(Bank::new(self.bug))
    }

    fn next(&mut self, ask: Ask<'_>) -> (String, Request) {
        let shard = ShardId(ask.rng.u32(..ask.shards));
        if ask.rng.u8(..4) == 0 {
            return (format!("audit bank {shard}"), self.ask(ask.client, shard, Bytes::new()));
        }
        self.transfers += 1;
        let (id, amount) = (self.transfers, ask.rng.u64(1..50));
        let (from, to) = (ask.rng.u8(..ACCOUNTS), ask.rng.u8(..ACCOUNTS));
        let mut payload = BytesMut::new();
        payload.put_u64(id);
        payload.put_slice(&[from, to]);
        payload.put_u64(amount);
        let words = format!("transfer {id}: {amount} from {from} to {to} in bank {shard}");
        (words, self.ask(ask.client, shard, payload.freeze()))
    }

    fn ended(&mut self, client: u32, _: Duration, outcome: Outcome) -> Result<Then, String> {
        let Some((request, before)) = self.asked.get(&client) else { return Ok(Then::Done) };
        let mut reply = match outcome {
            // The transfer may have been applied, so retry with the same id.
            Outcome::Unknown => return Ok(Then::Ask(request.clone())),
            Outcome::Refused => return Ok(Then::Done),
            Outcome::Replied(reply) => reply,
        };
        let shard = request.shard;
        let answered = self.answered.entry(shard).or_default();
        let sum: u64 = (0..ACCOUNTS).map(|_| reply.get_u64()).sum();
        if sum != TOTAL {
            return Err(format!("bank {shard} has {sum}, not {TOTAL}"));
        }
        if request.write {
            answered.push(request.payload.clone().get_u64());
            return Ok(Then::Done);
        }
        let mut done = BTreeSet::new();
        while reply.has_remaining() {
            let id = reply.get_u64();
            if !done.insert(id) {
                return Err(format!("bank {shard} has done transfer {id} twice"));
            }
        }
        match answered[..*before].iter().find(|id| !done.contains(id)) {
            Some(id) => Err(format!("bank {shard} has lost transfer {id}")),
            None => Ok(Then::Done),
        }
    }

    fn final_read(&mut self, number: usize, ask: Ask<'_>) -> Option<(String, Request)> {
        let shard = ShardId(number as u32);
        let words = format!("audit bank {shard}");
        (shard.0 < ask.shards).then(|| (words, self.ask(ask.client, shard, Bytes::new())))
    }

    fn verdict(&mut self) -> Result<(), String> {
        Ok(()) // every audit was judged when it came
    }
}

/// Simulates a bank under faults.
#[derive(Parser)]
struct Args {
    /// Number of seeds to run.
    #[arg(long, default_value_t = 300)]
    seeds: u64,
    /// Run only this seed and print its event log.
    #[arg(long)]
    seed: Option<u64>,
    /// Inject a bug into the bank.
    #[arg(long, value_enum)]
    bug: Option<Bug>,
}

fn main() -> ExitCode {
    let args = Args::parse();
    let customers = |bug| move |_: &_, _: &_| Customers { bug, ..Customers::default() };
    if let Some(seed) = args.seed {
        let report = run(&Plan::draw(seed), &customers(args.bug), true);
        println!("{}\n{:?}", report.story.join("\n"), report.failure);
        return ExitCode::from(u8::from(report.failure.is_some()));
    }
    match Campaign::of(args.seeds).check(customers(args.bug)) {
        Ok(total) => println!("{total}\nno invariant was violated"),
        Err(found) => println!("{found}"),
    }
    ExitCode::SUCCESS
}

#[cfg(test)]
mod tests {
    use coracle_sim::Report;
    use coracle_sim::shrink::shrink;

    use super::*;

    fn simulate(plan: &Plan, bug: Option<Bug>) -> Report {
        run(plan, &|_: &_, _: &_| Customers { bug, ..Customers::default() }, false)
    }

    /// Returns plans of small clusters with many faults.
    fn small_plans() -> impl Iterator<Item = Plan> {
        (0..10_000).map(Plan::draw).filter(|Plan { settings, faults, .. }| {
            (settings.nodes, settings.joiners, settings.shards) == (3, 0, 1)
                && settings.clients * settings.operations <= 400
                && settings.frame_faults
                && faults.len() >= 15
        })
    }

    #[test]
    fn the_bank_is_sound() {
        for seed in coracle_testkit::seeds::seeds(small_plans().take(2).map(|plan| plan.seed)) {
            assert_eq!(simulate(&Plan::draw(seed), None).failure, None, "seed {seed}");
        }
    }

    #[test]
    fn both_bugs_are_found() {
        for (bug, invariant) in [(Bug::AppliesTwice, "answer"), (Bug::HashOrder, "ApplyResult")] {
            let (plan, failure) = small_plans()
                .find_map(|plan| simulate(&plan, Some(bug)).failure.map(|failure| (plan, failure)))
                .expect("some plan finds the bug");
            let shrunk = shrink(&plan, &failure, &|plan, _| simulate(plan, Some(bug)), 2);
            assert_eq!(shrunk.failure.invariant, invariant, "{}", shrunk.to_toml());
        }
    }
}
