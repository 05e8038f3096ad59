//! `SESSION` and `ONCE`: client sessions over RESP, which apply a write once no matter how often it
//! is sent.
//!
//! ```text
//! SESSION OPEN key                         an id and its limits, as names and values
//! ONCE id request first command ...        [reply, 0], or [reply, 1] for a duplicate request
//! SESSION KEEPALIVE key id [first]         OK
//! SESSION CLOSE key id                     OK
//! ```
//! A session belongs to the shard of the key that it was opened with, and serves all keys of that
//! shard. Its ID has the form `shard-number`. The number is random, so that a restored cluster does
//! not issue it again. Only the user who opened the session can use it. The client numbers its
//! requests from 1, and sends with each the `first` request whose reply it is still waiting for.
//! See [`sessions`](coracle::sessions) for the possible outcomes of a request.
//!
//! A duplicate request gets the original reply, byte for byte, in the protocol (RESP2 or RESP3) of
//! the original connection.

use bytes::{Bytes, BytesMut};
use coracle::ShardId;
use coracle::service::Env;
use coracle::sessions::{Entry, Owner, RequestId, SessionId, SessionLimits, SessionReply};

use crate::commands::{self, CommandError, Handler, ParseFn, Spec, Sub, quoted};
use crate::refusal;
use crate::resp::{Args, Protocol, Writer, encode, parse_i64};
use crate::state::Shared;

/// A session ID in the form that clients use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Name {
    shard: ShardId,
    session: SessionId,
}

impl Name {
    fn parse(text: &[u8]) -> Result<Self, CommandError> {
        let parts = text.iter().position(|byte| *byte == b'-').map(|at| text.split_at(at));
        let named = parts.and_then(|(shard, number)| {
            let shard = u32::try_from(parse_i64(shard)?).ok().map(ShardId)?;
            let session = u64::try_from(parse_i64(&number[1..])?).ok().filter(|id| *id > 0)?;
            Some(Self { shard, session: SessionId(session) })
        });
        named.ok_or(CommandError::InvalidSession)
    }

    /// Returns the session if it belongs to `shard`.
    fn of(self, shard: ShardId) -> Result<SessionId, CommandError> {
        let here = self.shard == shard;
        here.then_some(self.session).ok_or(CommandError::OtherShard)
    }
}

fn request_id(text: &[u8]) -> Result<RequestId, CommandError> {
    let id = parse_i64(text).and_then(|id| u64::try_from(id).ok()).filter(|id| *id > 0);
    id.map(RequestId).ok_or(CommandError::InvalidRequest)
}

/// A write to be applied at most once.
#[derive(Clone, Copy, Debug)]
pub(super) struct Once {
    name: Name,
    request: RequestId,
    first: RequestId,
}

impl Once {
    /// Parses `ONCE`. Also returns the wrapped write's specification, parser and arguments.
    pub(super) fn parse(
        args: Args<'_>,
    ) -> Result<(Self, &'static Spec, ParseFn, Args<'_>), CommandError> {
        let name = Name::parse(&args[1])?;
        let (request, first) = (request_id(&args[2])?, request_id(&args[3])?);
        if first > request {
            return Err(CommandError::InvalidRequest);
        }
        let wrapped = args.from(4);
        let spec = commands::find(&wrapped[0]).ok_or_else(|| commands::unknown(wrapped))?;
        let Handler::Write(parse) = spec.handler else {
            return Err(CommandError::NotOnce(quoted(&wrapped[0])));
        };
        if !spec.takes(wrapped.len()) {
            return Err(CommandError::WrongArity(spec.name.to_owned()));
        }
        Ok((Self { name, request, first }, spec, parse, wrapped))
    }

    /// Wraps the write's payload in the session entry to propose to `shard`.
    pub(super) fn entry(
        self,
        shard: ShardId,
        payload: Bytes,
        owner: Owner,
    ) -> Result<Bytes, CommandError> {
        let Self { name, request, first } = self;
        let session = name.of(shard)?;
        let entry = Entry::RequestInTurn { session, request, first, payload };
        Ok(entry.encode_as(owner, session))
    }
}

/// A `SESSION OPEN`, `KEEPALIVE` or `CLOSE` command.
pub(super) struct SessionCommand {
    sub: Sub,
    name: Option<Name>,
    first: RequestId,
}

impl SessionCommand {
    pub(super) fn parse(sub: Sub, args: Args<'_>) -> Result<Self, CommandError> {
        let name = args.get(3).map(Name::parse).transpose()?;
        let first = args.get(4).map(request_id).transpose()?.unwrap_or(RequestId(1));
        if args.len() > 5 {
            return Err(CommandError::Syntax);
        }
        Ok(Self { sub, name, first })
    }

    /// Returns the session entry to propose to `shard`.
    pub(super) fn entry<E: Env>(
        self,
        server: &Shared<E>,
        shard: ShardId,
        owner: Owner,
    ) -> Result<Bytes, CommandError> {
        let Self { sub, name, first } = self;
        Ok(match (sub, name.map(|name| name.of(shard)).transpose()?) {
            (Sub::SessionKeepalive, Some(session)) => {
                Entry::KeepAlive { session, first }.encode_as(owner, session)
            }
            (Sub::SessionClose, Some(session)) => {
                Entry::Close { session }.encode_as(owner, session)
            }
            _ => Entry::Open.encode_as(owner, SessionId::owned(server.env.random())),
        })
    }
}

/// Converts the result of a session entry that `shard` has applied to a RESP reply.
pub(super) fn reply(shard: ShardId, applied: &Bytes) -> Bytes {
    let Ok(answer) = SessionReply::decode(applied) else {
        return refusal::error("ERR this node does not know sessions");
    };
    let done = |reply: &Bytes, is_duplicate: i64| {
        let mut out = BytesMut::with_capacity(reply.len() + 16);
        let mut writer = Writer::new(&mut out, Protocol::Resp2);
        writer.array(2);
        writer.raw(reply);
        writer.integer(is_duplicate);
        out.freeze()
    };
    match answer {
        SessionReply::Applied(reply) => done(&reply, 0),
        SessionReply::Duplicate(reply) => done(&reply, 1),
        SessionReply::ReplyGone => refusal::error(
            "REPLYGONE the request was applied before, and its reply was too large to be kept",
        ),
        SessionReply::Opened { session, limits } => opened(shard, session, limits),
        SessionReply::Done => Bytes::from_static(b"+OK\r\n"),
        SessionReply::UnknownSession => refusal::error(
            "NOSESSION there is no such session: it was idle for too long, evicted or closed, or it belongs to another user; nothing was done now, \
             and no copy of its requests will be done any more",
        ),
        SessionReply::Acknowledged => refusal::error(
            "SESSIONACK the session has said that it does not need the reply of this request; nothing was done now",
        ),
        SessionReply::WindowFull => refusal::error(
            "SESSIONWINDOW the request is too far from the first one that waits; nothing was done",
        ),
        SessionReply::RepliesFull => refusal::error(
            "SESSIONFULL the session keeps too many bytes of replies; nothing was done, acknowledge older ones",
        ),
        SessionReply::Malformed => refusal::error("ERR malformed log entry"),
    }
}

fn opened(shard: ShardId, session: SessionId, limits: SessionLimits) -> Bytes {
    let numbers = [
        ("window", limits.window),
        ("reply-bytes", limits.reply_bytes),
        ("session-bytes", limits.session_bytes),
        ("idle-timeout-ms", limits.idle_timeout_ms),
    ];
    encode(Protocol::Resp2, |writer| {
        writer.array(2 + 2 * numbers.len());
        writer.text("session");
        writer.text(&format!("{shard}-{session}"));
        for (name, number) in numbers {
            writer.text(name);
            writer.integer(i64::try_from(number).unwrap_or(i64::MAX));
        }
    })
}
