//! Runs any workload through client sessions, which retry requests with unknown outcomes and apply
//! them once.
//!
//! [`WithSessions`] sits between the simulator and a [`Workload`]. In half of the seeds it sends
//! the workload's writes through the sessions of the shard's kind, with one session per client and
//! shard. Instead of reporting an unknown outcome, it resends the request and eventually passes the
//! reply to the workload, whose checker sees one longer operation. A duplicated or lost write then
//! shows up like any other wrong reply.
//!
//! Clients also exercise the cases that sessions must handle. They lose replies and retry, resend
//! requests that were answered long ago, abandon requests and resume them, acknowledge requests
//! whose replies they never received, let sessions expire, close sessions, and change the limits.
//!
//! These errors are reported immediately: an answered request is applied again or gets a different
//! reply when it is resent, or a request that was sent once is reported as a duplicate or as
//! acknowledged.

mod client;

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use coracle::Kind;
use coracle_base::ShardId;
use coracle_shard::StateMachine;
use coracle_shard::machine::layers::session::{Entry, RequestId, SessionLimits, SessionReply};
use fastrand::Rng;

use self::client::Session;
use super::settings::{Settings, log_uniform, one_of};
use super::workload::{Ask, Outcome, Request, Then, Workload};
use super::world::World;

/// Maximum answered requests per shard that are kept for resending.
const OLD_MAX: usize = 16;

/// A workload whose writes go through sessions.
pub struct WithSessions<W> {
    inner: W,
    world: World,
    /// `None` if the clients of this seed open no sessions.
    habits: Option<Habits>,
    /// The pending step of each client.
    doing: BTreeMap<u32, Doing>,
    /// The session that each client has with a shard.
    sessions: BTreeMap<(u32, ShardId), Session>,
    /// Answered requests that are kept for resending.
    old: BTreeMap<ShardId, Vec<Old>>,
    /// Whether the final reads have started. Any writes that they need bypass sessions.
    is_over: bool,
}

/// The session behavior of a seed.
struct Habits {
    rng: Rng,
    /// Fraction of writes that go through a session.
    share: f64,
    /// Maximum retries of a request.
    tries: u32,
    /// Fraction of replies that are lost on the way to the client.
    lost: f64,
    /// Fraction of abandoned requests that may be resumed later.
    resumed: f64,
    /// Fraction of writes that are preceded by an extra proposal.
    aside: f64,
    idle_timeout_ms: u64,
}

impl Habits {
    fn draw(mut rng: Rng, settings: &Settings) -> Option<Self> {
        if rng.bool() {
            return None;
        }
        let idle_timeout_ms = log_uniform(&mut rng, 10, 40 * settings.think_ms_max + 1000);
        Some(Self {
            share: one_of(&mut rng, &[0.3, 0.9, 1.0]),
            tries: one_of(&mut rng, &[1, 5, 20]),
            lost: one_of(&mut rng, &[0.0, 0.05, 0.3]),
            resumed: one_of(&mut rng, &[0.0, 0.5, 1.0]),
            aside: one_of(&mut rng, &[0.05, 0.3]),
            idle_timeout_ms,
            rng,
        })
    }

    fn limits(&mut self) -> SessionLimits {
        let rng = &mut self.rng;
        SessionLimits {
            sessions: one_of(rng, &[2, 8, 30]),
            window: one_of(rng, &[1, 2, 8]),
            reply_bytes: one_of(rng, &[3, 1000]),
            session_bytes: one_of(rng, &[70, 1000]),
            shard_bytes: one_of(rng, &[500, 10_000]),
            idle_timeout_ms: self.idle_timeout_ms,
        }
    }
}

/// A request that was answered.
struct Old {
    payload: Bytes,
    reply: Option<Bytes>,
}

/// The request that a client is waiting on.
enum Doing {
    /// A read, or any request of a seed without sessions.
    Read,
    /// A write outside of sessions.
    Plain,
    /// An extra proposal that precedes this write.
    Aside(Aside, Request),
    /// The opening of a session for this write.
    Opening { write: Request, tries: u32 },
    /// A write in a session, which has been sent `tries` times before.
    Asking { shard: ShardId, request: RequestId, tries: u32 },
}

/// An extra proposal that is not part of the workload.
enum Aside {
    /// A clock tick, a change of limits, a keep-alive or the closing of a session.
    Small,
    /// A copy of a request that was answered.
    Copy { reply: Option<Bytes> },
    /// A resumed request whose outcome was already reported to the workload as unknown.
    Resumed(RequestId),
}

impl<W: Workload> WithSessions<W> {
    /// Wraps a workload so that its clients use sessions in half of the seeds.
    pub fn over(inner: W, settings: &Settings, world: &World) -> Self {
        Self {
            inner,
            world: world.clone(),
            habits: Habits::draw(world.rng_for("sessions"), settings),
            doing: BTreeMap::new(),
            sessions: BTreeMap::new(),
            old: BTreeMap::new(),
            is_over: false,
        }
    }

    /// Wraps a request of the workload for sending.
    fn send(&mut self, client: u32, request: Request) -> Request {
        if !self.has_sessions() {
            return request;
        }
        if !request.write {
            self.doing.insert(client, Doing::Read);
            return request;
        }
        let is_plain = self.is_over || self.inner.changes_nothing(&request.payload);
        if is_plain || self.habits.as_mut().is_none_or(|it| it.rng.f64() >= it.share) {
            self.doing.insert(client, Doing::Plain);
            let payload = Entry::Plain(request.payload).encode();
            return Request { payload, ..request };
        }
        self.send_in_session(client, request)
    }

    fn send_in_session(&mut self, client: u32, write: Request) -> Request {
        let shard = write.shard;
        let Some(session) = self.sessions.get_mut(&(client, shard)) else {
            self.doing.insert(client, Doing::Opening { write, tries: 0 });
            return Request::write(shard, Entry::Open.encode());
        };
        let (request, payload) = session.begin(write.payload);
        self.doing.insert(client, Doing::Asking { shard, request, tries: 0 });
        Request::write(shard, payload)
    }

    /// Occasionally draws an extra proposal to send before a write.
    fn aside(&mut self, client: u32, shard: ShardId, unix_ms: u64) -> Option<(Aside, Bytes)> {
        let habits = self.habits.as_mut()?;
        if habits.rng.f64() >= habits.aside {
            return None;
        }
        let kind = habits.rng.u8(..16);
        let session = self.sessions.get_mut(&(client, shard));
        Some(match kind {
            0 => (Aside::Small, Entry::Configure(habits.limits()).encode()),
            1..5 => (Aside::Small, Entry::Tick { now_ms: unix_ms }.encode()),
            5 => (Aside::Small, session?.keep_alive()),
            6 => {
                let closed = self.sessions.remove(&(client, shard))?;
                (Aside::Small, closed.close())
            }
            7..10 => {
                let session = session?;
                let request = session.oldest()?;
                self.world.count("session.resumed");
                (Aside::Resumed(request), session.entry(request)?)
            }
            _ => {
                let old = self.old.get(&shard)?;
                let Old { payload, reply } = &old[habits.rng.usize(..old.len())];
                self.world.count("session.late_copy");
                (Aside::Copy { reply: reply.clone() }, payload.clone())
            }
        })
    }

    /// Checks the reply to an extra proposal.
    fn aside_answered(
        &mut self,
        client: u32,
        shard: ShardId,
        aside: Aside,
        reply: &Bytes,
    ) -> Result<(), String> {
        let answer = SessionReply::decode(reply).map_err(|error| error.to_string())?;
        let is_right = match (&aside, &answer) {
            (Aside::Small, SessionReply::Done | SessionReply::UnknownSession) => true,
            (Aside::Copy { reply: Some(first) }, SessionReply::Duplicate(again)) => first == again,
            (
                Aside::Copy { .. },
                SessionReply::Duplicate(_)
                | SessionReply::ReplyGone
                | SessionReply::Acknowledged
                | SessionReply::UnknownSession,
            ) => true,
            (Aside::Resumed(request), _) => {
                let Some(session) = self.sessions.get_mut(&(client, shard)) else { return Ok(()) };
                match answer {
                    SessionReply::Applied(_)
                    | SessionReply::Duplicate(_)
                    | SessionReply::ReplyGone => {
                        session.forget(*request);
                        true
                    }
                    SessionReply::WindowFull | SessionReply::RepliesFull => true,
                    SessionReply::UnknownSession => {
                        self.sessions.remove(&(client, shard));
                        true
                    }
                    _ => false,
                }
            }
            _ => false,
        };
        match (is_right, aside) {
            (true, _) => Ok(()),
            (false, Aside::Copy { reply }) => {
                Err(format!("a request that was answered {reply:?} came again: {answer:?}"))
            }
            (false, _) => Err(format!("an entry of sessions is answered {answer:?}")),
        }
    }

    /// Handles the end of a request in a session. The inner result is the outcome for the workload,
    /// or `Err` with the request to resend.
    fn asked(
        &mut self,
        client: u32,
        shard: ShardId,
        request: RequestId,
        tries: u32,
        outcome: Outcome,
    ) -> Result<Result<Outcome, Request>, String> {
        let Some(habits) = &mut self.habits else { return Ok(Ok(outcome)) };
        let key = (client, shard);
        let Some(session) = self.sessions.get_mut(&key) else {
            return Err(format!("client {client} has lost its session with shard {shard}"));
        };
        // A refusal is definitive only if the request was sent once.
        let not_done = if tries == 0 { Outcome::Refused } else { Outcome::Unknown };
        let payload = session.entry(request).unwrap_or_default();
        let outcome = match outcome {
            Outcome::Replied(_) if tries < habits.tries && habits.rng.f64() < habits.lost => {
                self.world.count("session.answer_lost");
                Outcome::Unknown
            }
            outcome => outcome,
        };
        match outcome {
            Outcome::Unknown if tries < habits.tries => {
                self.world.count("session.sent_again");
                self.doing.insert(client, Doing::Asking { shard, request, tries: tries + 1 });
                Ok(Err(Request::write(shard, payload)))
            }
            Outcome::Unknown => {
                if habits.rng.f64() >= habits.resumed {
                    session.forget(request);
                }
                Ok(Ok(Outcome::Unknown))
            }
            Outcome::Refused => {
                session.forget(request);
                Ok(Ok(not_done))
            }
            Outcome::Replied(reply) => {
                session.forget(request);
                let (reply, is_duplicate) = match SessionReply::decode(&reply) {
                    Ok(SessionReply::Applied(reply)) => (Some(reply), false),
                    Ok(SessionReply::Duplicate(reply)) => (Some(reply), true),
                    Ok(SessionReply::ReplyGone) => (None, true),
                    Ok(SessionReply::WindowFull | SessionReply::RepliesFull) => {
                        return Ok(Ok(not_done));
                    }
                    Ok(SessionReply::UnknownSession) => {
                        self.world.count("session.lost");
                        self.sessions.remove(&key);
                        return Ok(Ok(not_done));
                    }
                    other => return Err(format!("request {request} is answered {other:?}")),
                };
                if is_duplicate && tries == 0 {
                    return Err(format!("request {request} was sent once, and is a duplicate"));
                }
                if is_duplicate {
                    self.world.count("session.duplicate");
                }
                let old = self.old.entry(shard).or_default();
                if old.len() == OLD_MAX {
                    old.remove(habits.rng.usize(..OLD_MAX));
                }
                old.push(Old { payload, reply: reply.clone() });
                // If the session no longer has the reply, report an unknown outcome: the write was
                // applied at an unknown time.
                Ok(Ok(reply.map_or(Outcome::Unknown, Outcome::Replied)))
            }
        }
    }

    /// Reports the outcome of a request to the workload.
    fn tell(&mut self, client: u32, now: Duration, outcome: Outcome) -> Result<Then, String> {
        Ok(match self.inner.ended(client, now, outcome)? {
            Then::Done => Then::Done,
            Then::Ask(next) => Then::Ask(self.send(client, next)),
        })
    }
}

impl<W: Workload> Workload for WithSessions<W> {
    fn machine(&self, shard: ShardId) -> Box<dyn StateMachine> {
        self.inner.machine(shard)
    }

    fn kind(&self) -> Option<Kind> {
        self.inner.kind()
    }

    fn has_sessions(&self) -> bool {
        self.habits.is_some() || self.inner.has_sessions()
    }

    fn observe(&self, machine: Box<dyn StateMachine>) -> Box<dyn StateMachine> {
        self.inner.observe(machine)
    }

    fn next(&mut self, ask: Ask<'_>) -> (String, Request) {
        let (client, unix_ms) = (ask.client, ask.unix_ms);
        let (words, request) = self.inner.next(ask);
        if request.write
            && let Some((aside, payload)) = self.aside(client, request.shard, unix_ms)
        {
            let shard = request.shard;
            self.doing.insert(client, Doing::Aside(aside, request));
            return (words, Request::write(shard, payload));
        }
        (words, self.send(client, request))
    }

    fn ended(&mut self, client: u32, now: Duration, outcome: Outcome) -> Result<Then, String> {
        match self.doing.remove(&client).unwrap_or(Doing::Read) {
            Doing::Read => self.tell(client, now, outcome),
            Doing::Plain => {
                let Outcome::Replied(reply) = outcome else {
                    return self.tell(client, now, outcome);
                };
                match SessionReply::decode(&reply) {
                    Ok(SessionReply::Applied(reply)) => {
                        self.tell(client, now, Outcome::Replied(reply))
                    }
                    other => Err(format!("a plain entry is answered {other:?}")),
                }
            }
            Doing::Aside(aside, write) => {
                if let Outcome::Replied(reply) = outcome {
                    self.aside_answered(client, write.shard, aside, &reply)?;
                }
                Ok(Then::Ask(self.send(client, write)))
            }
            Doing::Opening { write, tries } => match outcome {
                Outcome::Replied(reply) => {
                    let session = Session::opened(&reply)?;
                    self.sessions.insert((client, write.shard), session);
                    Ok(Then::Ask(self.send_in_session(client, write)))
                }
                Outcome::Unknown
                    if tries < self.habits.as_ref().map_or(0, |habits| habits.tries) =>
                {
                    let shard = write.shard;
                    self.doing.insert(client, Doing::Opening { write, tries: tries + 1 });
                    Ok(Then::Ask(Request::write(shard, Entry::Open.encode())))
                }
                // The write itself was never sent.
                Outcome::Unknown | Outcome::Refused => self.tell(client, now, Outcome::Refused),
            },
            Doing::Asking { shard, request, tries } => {
                match self.asked(client, shard, request, tries, outcome)? {
                    Ok(outcome) => self.tell(client, now, outcome),
                    Err(again) => Ok(Then::Ask(again)),
                }
            }
        }
    }

    fn final_read(&mut self, number: usize, ask: Ask<'_>) -> Option<(String, Request)> {
        self.is_over = true;
        let client = ask.client;
        let (words, request) = self.inner.final_read(number, ask)?;
        Some((words, self.send(client, request)))
    }

    fn free_space(&mut self, number: usize, ask: Ask<'_>) -> Option<(String, Request)> {
        let client = ask.client;
        let (words, request) = self.inner.free_space(number, ask)?;
        Some((words, self.send(client, request)))
    }

    fn changes_nothing(&self, payload: &Bytes) -> bool {
        match Entry::decode(payload) {
            _ if !self.has_sessions() => self.inner.changes_nothing(payload),
            Ok(Entry::Plain(command)) => self.inner.changes_nothing(&command),
            _ => false,
        }
    }

    fn frees_space(&self, shard: ShardId, payload: &Bytes) -> bool {
        match Entry::decode(payload) {
            _ if !self.has_sessions() => self.inner.frees_space(shard, payload),
            Ok(Entry::Plain(command) | Entry::Request { payload: command, .. }) => {
                self.inner.frees_space(shard, &command)
            }
            Ok(Entry::Configure(_)) | Err(_) => false,
            // A client needs a session in order to delete data.
            Ok(_) => true,
        }
    }

    fn is_done(&self) -> bool {
        self.inner.is_done()
    }

    fn verdict(&mut self) -> Result<(), String> {
        self.inner.verdict()
    }
}
