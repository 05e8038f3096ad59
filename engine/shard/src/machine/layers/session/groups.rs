//! [`EntryGroup`]: consecutive entries that need one lookup of their session, or none.

use bytes::BytesMut;
use coracle_base::LogIndex;

use super::RoundHeader;
use super::admit::{ShardSessions, refusal};
use super::ordered::{CommandHeader, Header, RequestHeader};
use super::table::{Admission, InUse};
use crate::limits::SESSION_RUN_ENTRIES_MAX;
use crate::machine::run::ApplyRun;
use crate::machine::versions::scope::{self, Source};

/// How the next entries of a run are applied.
pub(crate) enum EntryGroup<'a> {
    Calls(CallGroup<'a>),
    Commands(CommandGroup),
    /// The next entry is applied alone.
    Single,
}

/// Ordered requests of one session. Whether each is applied depends on those before it.
pub(crate) struct CallGroup<'a> {
    session: InUse<'a>,
    header: RequestHeader,
    /// How many entries of the open round are left, including the current one.
    pub(crate) members: usize,
    /// Whether the previous entry was a member of the same round, and was applied.
    is_next_in_turn: bool,
}

/// Entries that all go to the machine, and whose replies no session keeps.
#[derive(Clone, Copy)]
pub(crate) struct CommandGroup {
    pub(crate) count: usize,
    pub(crate) header_bytes: usize,
    /// For a producer, the header of the first entry, and how many the open round has left.
    producer: Option<(CommandHeader, usize)>,
}

impl CommandGroup {
    /// All entries, as they are.
    pub(crate) const UNCHANGED: Self = Self { count: usize::MAX, header_bytes: 0, producer: None };

    pub(crate) fn source(&self) -> Source {
        self.producer.map_or_else(scope::source, |(header, _)| Source::Producer(header.session.0))
    }
}

impl ShardSessions {
    /// Returns the group that starts with `head`, the next entry of `run`. Unless that is a group of
    /// commands, the caller must apply at least this entry.
    #[inline]
    pub(crate) fn group(
        &mut self,
        head: &[u8],
        run: &ApplyRun,
        is_answered: bool,
    ) -> EntryGroup<'_> {
        if self.is_off() {
            return EntryGroup::Commands(CommandGroup::UNCHANGED);
        }
        let (index, entries) = (run.next_index(), run.peek().take(SESSION_RUN_ENTRIES_MAX));
        let in_round = self.table.round.enter(index, head);
        match in_round.or_else(|| Some((Header::decode(head)?, 0))) {
            // A sweep makes room for replies, so every replica must sweep between the same entries.
            Some((Header::Request(header), members)) if self.table.next_expired().is_none() => {
                let calls = |session| {
                    EntryGroup::Calls(CallGroup {
                        session,
                        header,
                        members,
                        is_next_in_turn: false,
                    })
                };
                self.table.use_ordered(index, header.session).map_or(EntryGroup::Single, calls)
            }
            // The first entry of a round has a longer header than the others.
            Some((Header::Command(first), members))
                if !is_answered
                    && (members == 0 || first.bytes == 1)
                    && self.table.check_command(first.session, first.sequence)
                        == Admission::Apply =>
            {
                let is_member = |entry: &&[u8]| entry.first() == Some(&RoundHeader::COMMAND);
                let count = match members {
                    0 => first.count_consecutive(entries),
                    _ => entries.take(members).take_while(is_member).count(),
                };
                let producer = Some((first, members));
                EntryGroup::Commands(CommandGroup { count, header_bytes: first.bytes, producer })
            }
            // The reply to an entry with a header needs a status byte.
            _ => match self.framing.header_bytes(head).filter(|it| *it == 0 || !is_answered) {
                same @ Some(header_bytes) => {
                    let count =
                        entries.take_while(|it| self.framing.header_bytes(it) == same).count();
                    EntryGroup::Commands(CommandGroup { count, header_bytes, producer: None })
                }
                None => EntryGroup::Single,
            },
        }
    }

    /// Records that the machine has applied `count` entries of `group`, from `first` on.
    pub(crate) fn record_commands(&mut self, group: CommandGroup, first: LogIndex, count: usize) {
        if let Some((header, members)) = group.producer.filter(|_| count > 0) {
            self.table.applied_commands(first, header, count as u64);
            self.advance_round(members.min(count));
        }
        self.table.sweep_after(count);
    }

    /// Moves past `count` members of the open round.
    pub(crate) fn advance_round(&mut self, count: usize) {
        self.table.round.advance(count);
    }
}

impl CallGroup<'_> {
    /// Returns the length of the current entry's header, or writes the reason why it is not applied.
    #[inline(always)]
    pub(crate) fn admit(&mut self, index: LogIndex, reply: &mut BytesMut) -> Option<usize> {
        if std::mem::take(&mut self.is_next_in_turn)
            && self.session.admits_next(index, self.header.request)
        {
            return Some(self.header.bytes);
        }
        match self.session.admit(index, self.header) {
            Admission::Apply => return Some(self.header.bytes),
            refused => refusal(index, refused).encode(reply),
        }
        None
    }

    /// Keeps the machine's reply to the current entry.
    #[inline(always)]
    pub(crate) fn record(&mut self, reply: &[u8]) {
        self.session.applied(self.header.request, reply);
        self.is_next_in_turn = self.members > 0;
    }

    /// Makes `next` the current entry. Returns false if it does not belong to the group.
    #[inline(always)]
    pub(crate) fn advance(&mut self, next: &[u8]) -> bool {
        if self.members > 1 && next.first() == Some(&RoundHeader::CALL) {
            self.members -= 1;
            self.header.request.0 += 1;
            self.header.bytes = 1;
            return true;
        }
        let is_next = |it: &RequestHeader| self.members == 0 && it.session == self.header.session;
        RequestHeader::decode(next).filter(is_next).map(|next| self.header = next).is_some()
    }
}
