//! The fields, tables, events, timers and sessions of a typed machine.

use coracle::sessions::SessionId;
use coracle::{Client, Error, Shard, Start};

use super::ledger::{Command, Happened, Ledger, Stored, TICKET, list_wanted_rows, row};
use super::{
    Cluster, FAR, LOCAL, Notes, Outcome, Part, eventually, numbers, retention, same, values,
};
use crate::embedding::released::repeat_in;

/// A shard of `Ledger`, whose name is that of its kind.
pub struct Typed(pub &'static str);

impl Typed {
    fn changes(round: u64) -> impl Iterator<Item = (u64, Option<Stored>)> {
        let puts = numbers(round).map(move |i| (i, Some((row(i), round as u32 + 1))));
        puts.chain(numbers(round).step_by(9).map(|i| (i / 2 + 1, None)))
    }

    pub fn read_shard(&self, shard: &Shard<Ledger>, notes: &Notes, rounds: u64) -> Outcome {
        let (name, shard) = (self.0, shard.with_consistency(LOCAL));
        let mut wanted = vec![format!("{rounds} {:?}", [(2, 100), (3, 100 * rounds.min(2))])];
        wanted.extend(values(0..100 * rounds));
        list_wanted_rows(&Vec::from_iter((0..rounds).flat_map(Self::changes)), &mut wanted);
        for timer in ["cancelled", "due", "far", "fired"] {
            wanted
                .extend((0..rounds).map(|it| notes.get::<String>(&format!("{name} {timer} {it}"))));
        }
        eventually(|| same(&format!("state of {name}"), &shard.read(&()).wait()?, &wanted));

        let mut events = Vec::new();
        for round in 0..rounds {
            events.extend(numbers(round).map(|i| Happened::Put(row(i))));
            events.push(Happened::Rang(format!("fired {round}")));
        }
        events.extend((0..rounds).map(|round| Happened::Rang(format!("due {round}"))));
        let events = Vec::from_iter((1u64..).zip(events));
        let mut starts = vec![(Start::First, 10 * rounds)];
        for round in 0..rounds {
            starts.push((Start::Stored(format!("reader {round}")), 100 * round + 50));
            starts
                .push((notes.position(&format!("{name} end {round}"))?.into(), 101 * round + 102));
        }
        for (start, first) in starts {
            let (what, wanted) = (format!("{name} from {start:?}"), &events[first as usize - 1..]);
            eventually(|| same(&what, &feed!(shard, start.clone())[..], wanted));
        }
        let trimmed = shard.read_feed(1u64).wait();
        same("trimmed events are gone", matches!(trimmed, Err(Error::Gone { .. })), true)?;
        same("retention", shard.feed_info().wait()?.retention, retention(rounds - 1))?;

        // Unless this is the original cluster, the end of its round 2 was rolled back.
        let (lost, kept) = (format!("{name} original end"), format!("{name} end 2"));
        if rounds < 3 || notes.position(&lost)? != notes.position(&kept)? {
            let from = match shard.read_feed(notes.position(&lost)?).wait() {
                Err(Error::RolledBack { from, .. }) => Some(from),
                _ => None,
            };
            same("first event that was rolled back", from, Some(101 * rounds.min(2) + 1))?;
        }
        Ok(())
    }
}

impl Part for Typed {
    fn read(&self, client: &Client, notes: &Notes, rounds: u64) -> Outcome {
        self.read_shard(&client.shard(self.0).wait()?, notes, rounds)
    }

    fn write(&self, cluster: &Cluster, notes: &Notes, rounds: u64) -> Outcome {
        let shard = cluster.client().shard::<Ledger>(self.0).wait()?;
        for round in 0..rounds {
            let (session, stored): (_, Vec<u8>) = notes.get(&format!("{} session {round}", self.0));
            assert_eq!(repeat_in(cluster, shard.id(), SessionId(session), TICKET), stored);
            // A new timer must not get the id of an old one.
            shard.write(&Command::Set("new".into(), FAR)).wait()?;
            for timer in ["cancelled", "due", "far", "fired"] {
                let reply = shard.write(&Command::Cancel(format!("{timer} {round}"))).wait()?;
                same(&format!("{timer} timer is pending"), reply[0] == "true", timer == "far")?;
            }
        }
        let reply = shard.write(&Command::Ticket).wait()?;
        same("next ticket and version", reply.join(" "), format!("{} 3", rounds + 1))?;
        eventually(|| same("replicas are equal", shard.verify().wait()?.is_consistent(), true));
        Ok(())
    }
}
