//! Generates a [`Setup`] and a log from a seed, without running a machine.

use std::cell::Cell;
use std::time::Duration;

use bytes::Bytes;
use coracle_base::{HistoryId, LogIndex, Payloads, Term};
use coracle_raft::{Entry, EntryKind};
use coracle_shard::feed::{Change, Retention};
use coracle_shard::limits::SESSIONS_SWEPT_MAX;
use coracle_shard::machine::layers::session::{
    Cancellation, KnownIndexes, OrderedEntry, Owner, RequestId, RoundHeader, SessionId,
    SessionLimits,
};
use coracle_shard::machine::layers::timers::TimerId;
use coracle_shard::machine::layers::{Layer, session, timers};
use coracle_shard::machine::versions::Marker;

use super::mixer::OPERATIONS;
use super::{SHARD, saw};

/// The wall clock before the first entry.
pub(super) const START_MS: u64 = 1_000_000;

/// Payloads that are malformed, stray or unreadable in some setups.
const ODD_PAYLOADS: &[&[u8]] = &[
    b"",
    b"!",
    b"e1",
    b"\xd3",
    b"\xe0",
    b"\xe0!",
    b"\xe0\xdf",
    b"\xe1",
    b"\xe2",
    b"\xe8\x01",
    b"\xec\x01",
    b"\xede1",
    b"\xeee1",
    b"\xef",
];

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Storage {
    Memory,
    Disk,
    KeptLog,
}

/// Whether the schema has a check, and where it is repeated for committed commands.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Check {
    Never,
    BeforeApply,
    InApply,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Setup {
    pub(super) storage: Storage,
    pub(super) sessions: Option<Layer>,
    /// The version that starts the sessions.
    pub(super) since: Option<u32>,
    /// Whether the user has wrapped the machine in the sessions.
    pub(super) is_wrapped: bool,
    /// The timers that clients set.
    pub(super) timers: Option<Layer>,
    pub(super) check: Check,
    /// Whether the shard has a clock and a feed.
    pub(super) uses_services: bool,
    pub(super) retention: Retention,
    /// Whether the machine has a hook or, on disk, data that expires.
    pub(super) has_deadline: bool,
    pub(super) runs_on_core: bool,
    pub(super) has_small_batches: bool,
}

impl Setup {
    fn draw(dice: &Dice) -> Self {
        let storage =
            dice.pick(&[Storage::Memory, Storage::Memory, Storage::Disk, Storage::KeptLog]);
        let is_on_disk = storage != Storage::Memory;
        let (sessions, since, is_wrapped) = match dice.below(8) {
            0 => (None, None, false),
            1 => (Some(Layer::Sessions), None, !is_on_disk),
            2 => (Some(Layer::SessionsOverOldLog), None, !is_on_disk),
            3 | 4 => (Some(Layer::SessionsOverOldLog), Some(2), false),
            _ => (Some(Layer::Sessions), None, false),
        };
        Self {
            storage,
            sessions,
            since,
            is_wrapped,
            timers: dice.one_in(3).then(|| dice.pick(&[Layer::Timers, Layer::TimersOverOldLog])),
            check: dice.pick(&[Check::Never, Check::BeforeApply, Check::InApply]),
            uses_services: !dice.one_in(5),
            retention: dice.retention(),
            has_deadline: dice.one_in(2),
            runs_on_core: is_on_disk && dice.one_in(if storage == Storage::Disk { 5 } else { 2 }),
            has_small_batches: is_on_disk && dice.one_in(3),
        }
    }

    pub(super) fn layers(&self) -> Vec<Layer> {
        self.sessions.into_iter().chain(self.timers).collect()
    }
}

/// The steps after an entry. Each includes the earlier ones.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Then {
    Nothing,
    EndRun,
    EndJob,
    Observe,
    Restart,
}

/// The situation that an entry is meant to cause.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Role {
    Other,
    InsideRound,
    SentAgain,
    TooLate,
}

/// An entry, and how it is replayed.
pub(super) struct Logged {
    pub(super) entry: Entry,
    pub(super) now_ms: u64,
    pub(super) is_answered: bool,
    pub(super) role: Role,
    pub(super) then: Then,
    /// The payloads to ask the machine about, if it is observed here.
    pub(super) probes: Vec<Bytes>,
}

pub(super) fn runs_of(entries: &[Logged]) -> impl Iterator<Item = &[Logged]> {
    entries.chunk_by(|one, next| {
        one.then == Then::Nothing
            && one.entry.kind == EntryKind::Normal
            && next.entry.kind == EntryKind::Normal
    })
}

pub(super) fn payloads_of(run: &[Logged]) -> Payloads {
    run.iter().map(|it| &it.entry.payload).collect()
}

pub(super) fn generate(seed: u64) -> (Setup, Vec<Logged>) {
    let dice = &Dice(Cell::new(seed));
    let (setup, length) = (Setup::draw(dice), 100 + dice.below(40));
    let mut generator = Generator {
        dice,
        setup,
        log: Vec::new(),
        term: Term(0),
        now_ms: START_MS,
        version: 1,
        is_checked: false,
        is_answered: true,
        has_feed: false,
        clients: Vec::new(),
        sent: Vec::new(),
        last_timer: Cell::new(TimerId(1)),
    };
    generator.begin_term();
    while generator.next_index() <= length {
        generator.step();
    }
    let mut log = generator.log;
    log.last_mut().unwrap().then = Then::Observe;
    let payloads: Vec<_> = log.iter().map(|it| it.entry.payload.clone()).collect();
    for (at, logged) in log.iter_mut().enumerate().filter(|(_, it)| it.then >= Then::Observe) {
        logged.probes = vec![dice.pick(&payloads), Bytes::from_static(dice.pick(ODD_PAYLOADS))];
        logged.probes.extend(payloads[at..].iter().take(2).cloned());
    }
    (setup, log)
}

/// SplitMix64. The numbers of a library could change with its version.
struct Dice(Cell<u64>);

impl Dice {
    fn below(&self, bound: u64) -> u64 {
        let mut bits = self.0.get().wrapping_add(0x9e37_79b9_7f4a_7c15);
        self.0.set(bits);
        bits = (bits ^ (bits >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        bits = (bits ^ (bits >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        (bits ^ (bits >> 31)) % bound
    }

    fn one_in(&self, count: u64) -> bool {
        self.below(count) == 0
    }

    fn pick<T: Clone>(&self, choices: &[T]) -> T {
        choices[self.below(choices.len() as u64) as usize].clone()
    }

    fn retention(&self) -> Retention {
        let all = Retention::new();
        self.pick(&[all, all, all.max_bytes(400), all.max_age(Duration::from_secs(3))])
    }
}

/// The entries that a client sends.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Style {
    Unordered,
    Calls,
    Commands,
}

#[derive(Clone, Copy)]
struct Sender {
    session: SessionId,
    style: Style,
    /// The number of its next request, and that of the first one that it has not acknowledged.
    next: u64,
    first: RequestId,
}

struct Generator<'a> {
    dice: &'a Dice,
    setup: Setup,
    log: Vec<Logged>,
    term: Term,
    now_ms: u64,
    version: u32,
    /// Whether a marker says that the leader checks commands.
    is_checked: bool,
    is_answered: bool,
    /// Whether the log has a [`Marker::Feed`].
    has_feed: bool,
    clients: Vec<Sender>,
    /// The entries that clients may send again.
    sent: Vec<Bytes>,
    /// The last timer that a client has tried to set.
    last_timer: Cell<TimerId>,
}

impl Generator<'_> {
    fn step(&mut self) {
        let dice = self.dice;
        match dice.below(40) {
            0 => self.begin_term(),
            1 => self.switch(),
            2 | 3 => self.odd_entry(),
            4..=11 if self.setup.uses_services => self.service_entry(),
            12 | 13 if self.awaits_sessions() => self.switch(),
            16..=39 if self.has_sessions() => self.session_entries(),
            _ => (0..=dice.below(3)).for_each(|_| self.plain(self.payload())),
        }
    }

    fn next_index(&self) -> u64 {
        self.log.len() as u64 + 1
    }

    fn awaits_sessions(&self) -> bool {
        self.setup.since.is_some_and(|since| self.version < since)
    }

    fn has_sessions(&self) -> bool {
        self.setup.sessions.is_some() && !self.awaits_sessions()
    }

    fn append(&mut self, kind: EntryKind, payload: Bytes) -> &mut Logged {
        let entry = Entry { term: self.term, index: LogIndex(self.next_index()), kind, payload };
        self.now_ms += 1 + self.dice.below(200);
        self.is_answered ^= self.dice.one_in(if self.is_answered { 10 } else { 6 });
        let then = match self.dice.below(80) {
            0 => Then::Restart,
            1 => Then::Observe,
            2..=6 => Then::EndJob,
            7..=12 => Then::EndRun,
            _ => Then::Nothing,
        };
        let (now_ms, is_answered) = (self.now_ms, self.is_answered && kind == EntryKind::Normal);
        let (role, probes) = (Role::Other, Vec::new());
        self.log.push(Logged { entry, now_ms, is_answered, role, then, probes });
        self.log.last_mut().unwrap()
    }

    fn push(&mut self, payload: Bytes) {
        self.append(EntryKind::Normal, payload);
    }

    fn mark(&mut self, marker: Marker) {
        self.append(EntryKind::Noop, marker.encode());
    }

    fn begin_term(&mut self) {
        self.term.0 += 1;
        let marker = self.dice.pick(&[None, None, Some(Marker::Checked), Some(Marker::Text)]);
        self.is_checked = marker.is_some();
        self.append(EntryKind::Noop, marker.map(Marker::encode).unwrap_or_default());
    }

    /// Adds a switch, which may skip a version or name an earlier one.
    fn switch(&mut self) {
        let version = self.dice.pick(&[2, 2, 3, 4]);
        self.version = self.version.max(version);
        self.mark(Marker::Switch(version));
    }

    fn odd_entry(&mut self) {
        let suspends = self.is_checked && self.setup.check == Check::BeforeApply;
        // The journal would keep an entry that the timers drop, and replay it as one of a session.
        let is_ambiguous = self.awaits_sessions() && self.setup.timers == Some(Layer::Timers);
        if !suspends && !is_ambiguous {
            self.push(Bytes::from_static(self.dice.pick(ODD_PAYLOADS)));
        }
    }

    fn service_entry(&mut self) {
        let (dice, now_ms) = (self.dice, self.now_ms);
        let (history, index) = (HistoryId(1 + dice.below(3)), LogIndex(dice.below(30)));
        match dice.below(20) {
            0 => self.mark(Marker::Verify),
            1 => self.mark(Marker::History(history, SHARD)),
            2 => self.mark(Marker::Name(history, SHARD)),
            3 | 4 if self.setup.storage != Storage::Memory => self.mark(Marker::Expire(now_ms)),
            3..=6 => self.mark(Marker::Time(now_ms - dice.pick(&[0_u64, 0, 2000, 30_000]))),
            7..=12 => self.mark(Marker::Fire(now_ms)),
            13..=18 if self.has_feed => {
                let change = match dice.below(6) {
                    0 => Change::Trim(index),
                    1 => Change::SetRetention(dice.one_in(2).then(|| dice.retention())),
                    2 => Change::SetPosition("reader".to_owned(), dice.one_in(2).then_some(index)),
                    _ => Change::Tick(now_ms, self.setup.retention),
                };
                self.push(change.encode());
            }
            _ => {
                self.has_feed = true;
                self.mark(Marker::Feed);
            }
        }
    }

    /// Returns a command for the machine, or an entry for the timers around it.
    fn payload(&self) -> Bytes {
        let (dice, now_ms, timer) = (self.dice, self.now_ms, self.last_timer.get());
        let mut command = vec![dice.pick(OPERATIONS), dice.below(256) as u8];
        command.resize(dice.pick(&[0, 2, 2, 2, 2, 2, 3, 5, 9, 20]), b'.');
        let payload = Bytes::from(command);
        match self.setup.timers.map(|_| dice.below(12)) {
            Some(0 | 1) => {
                self.last_timer.set(TimerId(self.next_index()));
                timers::Entry::Set { at_ms: now_ms + dice.below(400), payload }.encode()
            }
            Some(2 | 3) => timers::Entry::Fire { timer, now_ms }.encode(),
            Some(4) => timers::Entry::Cancel { timer }.encode(),
            _ => self.through_timers(payload),
        }
    }

    fn through_timers(&self, command: Bytes) -> Bytes {
        let is_framed =
            self.setup.timers.is_some_and(|it| it == Layer::Timers || self.dice.one_in(2));
        if is_framed { timers::Entry::Plain(command).encode() } else { command }
    }

    /// Adds `payload` outside of any session.
    fn plain(&mut self, payload: Bytes) {
        let is_strict = self.setup.sessions == Some(Layer::Sessions);
        let is_framed = self.has_sessions() && (is_strict || self.dice.one_in(2));
        self.push(if is_framed { session::Entry::Plain(payload).encode() } else { payload });
    }

    fn session_entries(&mut self) {
        let dice = self.dice;
        match dice.below(24) {
            _ if self.clients.is_empty() => self.open(),
            0..=2 => self.open(),
            3 | 4 => self.tick(),
            5 => self.configure(SessionLimits {
                sessions: dice.pick(&[2, 4, 100]),
                window: dice.pick(&[2, 8]),
                reply_bytes: dice.pick(&[4, 400, 20_000]),
                session_bytes: dice.pick(&[150, 1000]),
                shard_bytes: dice.pick(&[300, 100_000]),
                idle_timeout_ms: dice.pick(&[2, 2000, 20_000]),
            }),
            6..=9 if !self.sent.is_empty() => {
                self.push(dice.pick(&self.sent[self.sent.len().saturating_sub(6)..]));
            }
            10 if dice.one_in(5) => self.expire_many(),
            _ => self.use_session(),
        }
    }

    fn tick(&mut self) {
        self.push(session::Entry::Tick { now_ms: self.now_ms }.encode());
    }

    fn configure(&mut self, limits: SessionLimits) {
        self.push(session::Entry::Configure(limits).encode());
    }

    fn open(&mut self) {
        let style = self.dice.pick(&[Style::Unordered, Style::Calls, Style::Commands]);
        let session = match style == Style::Unordered && self.dice.one_in(2) {
            true => SessionId::owned(self.dice.below(3)),
            false => SessionId(self.next_index()),
        };
        self.push(session::Entry::Open.encode_as(Owner::new(0), session));
        self.clients.insert(0, Sender { session, style, next: 1, first: RequestId(1) });
        self.clients.truncate(3);
    }

    fn use_session(&mut self) {
        let dice = self.dice;
        let at = dice.below(self.clients.len() as u64) as usize;
        let mut client = self.clients[at];
        if dice.one_in(2) {
            client.first.0 = client.first.0.max(client.next - dice.below(2));
        }
        if client.style != Style::Unordered && dice.one_in(2) {
            self.round(&mut client);
        } else {
            for _ in 0..=dice.below(4) {
                let entry = self.request(&mut client);
                self.sent.push(entry.clone());
                self.push(entry);
            }
        }
        self.clients[at] = client;
    }

    /// Returns a client's next entry outside of a round.
    fn request(&self, client: &mut Sender) -> Bytes {
        let (dice, Sender { session, first, style, next }) = (self.dice, *client);
        let owner = Owner::new(dice.one_in(10).into());
        let encode = |entry: session::Entry| entry.encode_as(owner, session);
        let request = match dice.below(40) {
            0 => return encode(session::Entry::Close { session }),
            1 | 2 => return encode(session::Entry::KeepAlive { session, first }),
            3..=6 => return KnownIndexes::request(session),
            7 | 8 => RequestId(next + 2), // it overtakes others
            _ => {
                client.next += 1;
                RequestId(next)
            }
        };
        let payload = self.payload();
        match (style, dice.below(6)) {
            (Style::Unordered, 0..=2) => {
                encode(session::Entry::Request { session, request, first, payload })
            }
            (Style::Unordered, _) => {
                encode(session::Entry::RequestInTurn { session, request, first, payload })
            }
            (Style::Calls, 0) => {
                if dice.one_in(2) && first < request {
                    // It comes too late for a call that was sent.
                    client.next = next;
                    return Cancellation::encode(session, first, first, [1; 8]);
                }
                Cancellation::encode(session, request, first, [2; 8])
            }
            (Style::Calls, 1 | 2) => {
                OrderedEntry::Request { session, request, first, payload }.encode()
            }
            (Style::Calls, _) => OrderedEntry::Call { session, request, first, payload }.encode(),
            (Style::Commands, _) => {
                OrderedEntry::Command { session, sequence: request.0, payload }.encode()
            }
        }
    }

    /// Adds a round. A change of leader may cut it, and the client then sends all of it again.
    fn round(&mut self, client: &mut Sender) {
        let (dice, count) = (self.dice, 1 + self.dice.below(8));
        let kind =
            if client.style == Style::Calls { RoundHeader::CALL } else { RoundHeader::COMMAND };
        let mut header =
            RoundHeader::new(count as u32, client.session, client.next, client.first).encode();
        client.next += count;
        let (mut members, mut role) = (Vec::new(), Role::InsideRound);
        for _ in 0..count {
            let mut member = std::mem::take(&mut header);
            member.push(kind);
            member.extend_from_slice(&self.payload());
            members.push(Bytes::from(member));
        }
        while count > 1 && dice.one_in(3) {
            let committed = 1 + dice.below(count - 1) as usize;
            self.push_members(&members[..committed], role);
            self.begin_term();
            if dice.one_in(3) {
                self.push(members[committed].clone()); // a stray member
            }
            role = Role::SentAgain;
        }
        self.push_members(&members, role);
        self.log.last_mut().unwrap().role = Role::Other;
        self.sent.push(dice.pick(&members));
    }

    fn push_members(&mut self, members: &[Bytes], role: Role) {
        for member in members {
            self.append(EntryKind::Normal, member.clone()).role = role;
        }
    }

    /// Lets more sessions expire than one sweep frees, and goes on while the others wait.
    fn expire_many(&mut self) {
        let dice = self.dice;
        // With this timeout, a session expires at the second tick after its last use.
        self.configure(SessionLimits { idle_timeout_ms: 2, ..SessionLimits::default() });
        self.tick();
        for _ in 0..SESSIONS_SWEPT_MAX * dice.pick(&[1_usize, 1, 2]) + 2 {
            self.append(EntryKind::Normal, session::Entry::Open.encode()).then = Then::Nothing;
        }
        let session = SessionId(self.next_index() - 1);
        self.tick();
        self.clients.clear();
        self.open();
        if self.setup.uses_services && dice.one_in(2) {
            saw("a timer before a sweep");
            self.mark(Marker::Time(self.now_ms));
            self.plain(self.through_timers(Bytes::from_static(b"t\0")));
            self.tick();
            self.mark(Marker::Fire(self.now_ms));
        } else {
            self.tick();
            self.step();
        }
        self.log.last_mut().unwrap().then = dice.pick(&[Then::Observe, Then::Restart]);
        let late = session::Entry::KeepAlive { session, first: RequestId(1) }.encode();
        self.append(EntryKind::Normal, late).role = Role::TooLate;
        self.configure(SessionLimits::default());
    }
}
