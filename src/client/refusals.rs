//! [`RefusalCheck`]: asks a shard which commands of a producer its machine has refused.
//!
//! A producer gets no replies. The shard keeps a summary of the refusals of each session instead.

use std::task::{Context, Poll, ready};

use bytes::Bytes;
use coracle_base::ShardId;
use coracle_engine::core::{Consistency, Pending};
use coracle_shard::machine::layers::session::SessionId;
use coracle_shard::services::mail::{Question, Refused, Wire};
use futures_util::FutureExt;

use super::route::MISMATCH;
use super::{Client, ClientError};

/// Turns a machine's reply to a refused command into text.
pub(crate) type Describe = fn(&[u8]) -> Option<String>;

pub(super) struct RefusalCheck {
    client: Client,
    shard: ShardId,
    describe: Describe,
    /// The refusals among the first `checked_commands`.
    known: Refused,
    checked_commands: u64,
    /// The number of the producer's sessions that have ended and were asked about since, and their refusals.
    ended_sessions: usize,
    of_ended: Refused,
    /// The number of refusals that the caller has been told of.
    reported: u64,
    inquiry: Option<Inquiry>,
}

coracle_base::opaque_debug!(RefusalCheck, shard);

/// The questions about the sessions that may have new refusals. A producer has a new one after each eviction.
struct Inquiry {
    /// The number of commands that were applied before the first question.
    commands: u64,
    unasked: std::vec::IntoIter<SessionId>,
    answer: Option<Pending<Bytes, ClientError>>,
    answers: Vec<Refused>,
}

impl RefusalCheck {
    pub(super) fn new(client: Client, shard: ShardId, describe: Describe) -> Self {
        Self {
            client,
            shard,
            describe,
            known: Refused::default(),
            checked_commands: 0,
            ended_sessions: 0,
            of_ended: Refused::default(),
            reported: 0,
            inquiry: None,
        }
    }

    /// Learns the refusals among the first `commands`, which must all be applied.
    pub(super) fn poll_update(
        &mut self,
        cx: &mut Context<'_>,
        commands: u64,
        mut sessions: Vec<SessionId>,
    ) -> Poll<Result<(), ClientError>> {
        if commands == self.checked_commands {
            return Poll::Ready(Ok(()));
        }
        // The answers for a flush that was cancelled would miss the commands since then.
        self.inquiry.take_if(|inquiry| inquiry.commands != commands);
        let inquiry = self.inquiry.get_or_insert_with(|| Inquiry {
            commands,
            unasked: sessions.split_off(self.ended_sessions).into_iter(),
            answer: None,
            answers: Vec::new(),
        });
        let result = ready!(inquiry.poll(cx, &self.client, self.shard));
        self.inquiry = None;
        let mut answers = result?;
        let of_newest = answers.pop().unwrap_or_default();
        self.ended_sessions += answers.len();
        self.of_ended = answers.into_iter().fold(self.of_ended.clone(), sum);
        self.known = sum(self.of_ended.clone(), of_newest);
        self.checked_commands = commands;
        Poll::Ready(Ok(()))
    }

    /// Returns all known refusals. They count as reported from now on.
    pub(super) fn report_all(&mut self) -> &Refused {
        self.reported = self.known.count;
        &self.known
    }

    /// Fails, once, if there are refusals that were not reported yet.
    pub(super) fn report_new(&mut self) -> Result<(), ClientError> {
        if self.known.count == self.reported {
            return Ok(());
        }
        let describe = self.describe;
        let Refused { count, index, reply, .. } = self.report_all();
        let first_error =
            describe(reply).unwrap_or_else(|| "an error that is too large".to_owned());
        Err(ClientError::CommandsRefused { count: *count, first_index: *index, first_error })
    }
}

impl Inquiry {
    fn poll(
        &mut self,
        cx: &mut Context<'_>,
        client: &Client,
        shard: ShardId,
    ) -> Poll<Result<Vec<Refused>, ClientError>> {
        loop {
            if let Some(answer) = &mut self.answer {
                let reply = ready!(answer.poll_unpin(cx))?;
                self.add(&reply)?;
            }
            let Some(session) = self.unasked.next() else {
                return Poll::Ready(Ok(std::mem::take(&mut self.answers)));
            };
            let question = Question::Refusals(session.0).to_payload();
            self.answer = Some(client.query(shard, question, Consistency::Linearizable));
        }
    }

    fn add(&mut self, reply: &[u8]) -> Result<(), ClientError> {
        const FORGOTTEN: &str = "the shard no longer knows whether it has refused commands of this \
            producer: check the state, and go on with a new producer";
        match Option::<Refused>::decode(reply) {
            Some(Some(refused)) => self.answers.push(refused),
            Some(None) => return Err(ClientError::UnreadableReply(FORGOTTEN.to_owned())),
            None => return Err(ClientError::Unavailable(MISMATCH.into())),
        }
        Ok(())
    }
}

fn sum(mut earlier: Refused, later: Refused) -> Refused {
    if earlier.count == 0 {
        return later;
    }
    earlier.count += later.count;
    earlier
}
