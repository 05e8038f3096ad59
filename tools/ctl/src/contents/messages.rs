//! `coraclectl messages`: shows the outbox of a shard, and carries out an operator's decisions on it.

use coracle::Consistency;
use coracle_shard::limits::MAIL_PAGE;
use coracle_shard::services::mail::{ActiveLink, Decision, Entry, Outbox, Question, Summary, Wire};
use serde_json::json;

use super::Contents;
use crate::show::{escape, table};
use crate::{CtlError, Done};

#[derive(Debug, clap::Args)]
pub(crate) struct MessagesArgs {
    /// The sender, by number or name.
    #[arg(value_name = "SHARD")]
    pub(super) shard: u32,
    /// Go on with the stopped link to this shard, and send the messages in its outbox again. Some may be
    /// applied twice.
    #[arg(long, value_name = "TARGET", group = "decision", requires = "yes")]
    resend: Option<String>,
    /// Return the doubtful messages of the stopped link to this shard to their machine. If the link is not
    /// stopped, withdraw its first message.
    #[arg(long = "return", value_name = "TARGET", group = "decision", requires = "yes")]
    give_back: Option<String>,
    /// Go on with the stopped link to this shard, and drop its doubtful messages.
    #[arg(long, value_name = "TARGET", group = "decision", requires = "yes")]
    discard: Option<String>,
    /// Drop the returned messages that the machine has refused.
    #[arg(long, group = "decision", requires = "yes")]
    discard_held: bool,
    /// Let a shard that was restored alone send new messages.
    #[arg(long, group = "decision", requires = "yes")]
    adopt: bool,
    /// Confirm that messages may be lost or applied twice.
    #[arg(long, requires = "decision")]
    yes: bool,
}

impl Contents<'_> {
    pub(super) fn messages(&self, args: &MessagesArgs) -> Result<Done, CtlError> {
        let decisions = [
            (&args.resend, Decision::Resend),
            (&args.give_back, Decision::Return),
            (&args.discard, Decision::Discard),
        ];
        // This also shows whether the leader knows the entries below.
        let before = self.outbox()?;
        if let Some((name, decision)) =
            decisions.into_iter().find_map(|(name, it)| Some((name.clone()?, it)))
        {
            if !self.decide::<bool>(&Entry::Decide(name.clone(), decision))? {
                let stopped = if decision == Decision::Return { "" } else { " on a stopped link" };
                return Err(self.fail(format!("it has no messages for {name:?}{stopped}")));
            }
        } else if args.discard_held {
            while before.summary.held > 0 && self.decide::<u64>(&Entry::DiscardHeld)? > 0 {}
        } else if args.adopt {
            self.client
                .propose(self.shard, Entry::Adopt.to_payload())
                .wait()
                .map_err(|it| self.fail(it))?;
        } else {
            return Ok(self.show(&before));
        }
        Ok(self.show(&self.outbox()?))
    }

    fn decide<T: Wire>(&self, entry: &Entry) -> Result<T, CtlError> {
        let committed = self.client.propose(self.shard, entry.to_payload()).wait();
        let reply = committed.map_err(|error| self.fail(error))?.reply;
        T::decode(&reply).ok_or_else(|| self.fail("it has no outbox"))
    }

    fn outbox(&self) -> Result<Outbox, CtlError> {
        let page = |after| {
            let query = Question::Outbox(after).to_payload();
            let reply = self.client.query(self.shard, query, Consistency::Linearizable).wait();
            let page = Outbox::decode(&reply.map_err(|error| self.fail(error))?);
            page.ok_or_else(|| {
                self.fail("its leader runs an older release: finish the upgrade first")
            })
        };
        let mut outbox = page(0)?;
        let mut last = outbox.links.get(MAIL_PAGE - 1).map(|it| it.link.turn);
        // A busy link gets new turns all the time.
        while let Some(after) = last.filter(|turn| *turn < outbox.summary.turns) {
            let links = page(after)?.links;
            last = links.get(MAIL_PAGE - 1).map(|it| it.link.turn);
            outbox
                .links
                .extend(links.into_iter().filter(|it| it.link.turn <= outbox.summary.turns));
        }
        outbox.links.sort_by(|first, second| first.name.cmp(&second.name));
        Ok(outbox)
    }

    fn show(&self, Outbox { summary, links }: &Outbox) -> Done {
        let Summary { messages, held, is_copy, .. } = *summary;
        let (mut rows, mut each) = (Vec::new(), Vec::new());
        for ActiveLink { name, link, .. } in links {
            let (first, stop) = (link.stage.settled + 1, link.why_stopped());
            let waiting = link.last - link.stage.settled;
            let state = stop.as_ref().map_or_else(String::new, |why| format!("stopped: {why}"));
            rows.push(vec![escape(name), waiting.to_string(), first.to_string(), state]);
            each.push(json!({"target": name, "waiting": waiting, "first": first, "stopped": stop}));
        }
        let mut text = format!("messages in the outbox: {messages}\n");
        if held > 0 {
            text += &format!("of those, returned and refused by the machine: {held}\n");
        }
        if is_copy {
            text += "the shard is a copy from a backup, so it sends nothing until --adopt\n";
        }
        if !rows.is_empty() {
            text += &table(&["target", "waiting", "first", ""], &[1, 2], &rows);
        }
        let json = json!({
            "shard": self.shard.0, "messages": messages, "held": held, "is_copy": is_copy, "links": each
        });
        Done { text, json }
    }
}
