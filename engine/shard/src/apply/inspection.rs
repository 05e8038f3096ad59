//! An operator's questions about the contents of a shard. They are queries with the feed's reserved
//! prefix, so an older release answers them with nothing. `docs/feed-format.md` specifies them.

use bytes::{Buf, BufMut, Bytes, BytesMut};

use super::{Applier, Journal, MachineState};
use crate::feed::INSPECTION;
use crate::limits::INSPECTED_BYTES_MAX;
use crate::machine::durable::MachineError;
use crate::machine::layers::timers::TimerId;
use crate::machine::versions::schema::Encoding;

const TIMERS: u8 = 0;
const ROWS: u8 = 1;

/// A question about a shard.
#[derive(Clone, Copy, Debug)]
pub enum Inspection<'a> {
    /// Asks for a page of [`Timers`], after this many in the order of their deadlines.
    Timers(u64),
    /// Is passed to a machine with a known [`Encoding`], which defines these bytes and the reply.
    Rows(&'a [u8]),
}

impl<'a> Inspection<'a> {
    /// Returns the query.
    #[must_use]
    pub fn encode(self) -> Bytes {
        match self {
            Self::Timers(skipped) => {
                [INSPECTION, &[TIMERS], &skipped.to_le_bytes()].concat().into()
            }
            Self::Rows(request) => [INSPECTION, &[ROWS], request].concat().into(),
        }
    }

    /// Returns `None` for any other query.
    #[inline]
    #[must_use]
    pub fn decode(query: &'a [u8]) -> Option<Self> {
        match query.strip_prefix(INSPECTION)?.split_first()? {
            (&TIMERS, skipped) => Some(Self::Timers(u64::from_le_bytes(skipped.try_into().ok()?))),
            (&ROWS, request) => Some(Self::Rows(request)),
            _ => None,
        }
    }
}

/// The reply to [`Inspection::Timers`].
#[derive(Clone, Debug)]
pub struct Timers {
    /// The encoding of the machine.
    pub encoding: Encoding,
    /// The number of all timers.
    pub count: u64,
    /// The id, the deadline in milliseconds since the Unix epoch, and the command of each timer.
    pub page: Vec<(u64, u64, Bytes)>,
}

impl Timers {
    /// Decodes a reply.
    #[must_use]
    pub fn decode(mut reply: Bytes) -> Option<Self> {
        let encodings = [Encoding::Unknown, Encoding::Typed, Encoding::Store];
        let encoding = *encodings.get(usize::from(reply.try_get_u8().ok()?))?;
        let (count, mut page) = (reply.try_get_u64_le().ok()?, Vec::new());
        while !reply.is_empty() {
            let (id, at_ms) = (reply.try_get_u64_le().ok()?, reply.try_get_u64_le().ok()?);
            let len =
                Some(reply.try_get_u32_le().ok()? as usize).filter(|it| *it <= reply.len())?;
            page.push((id, at_ms, reply.split_to(len)));
        }
        Some(Self { encoding, count, page })
    }
}

impl<S: MachineState, J: Journal> Applier<S, J> {
    #[cold]
    pub(super) fn inspect(&self, query: &Bytes, reply: &mut BytesMut) -> Result<(), MachineError> {
        let encoding = self.schema.encoding();
        match Inspection::decode(query) {
            Some(Inspection::Timers(skipped)) => self.put_timers(encoding, skipped, reply)?,
            Some(Inspection::Rows(_)) if encoding != Encoding::Unknown => {
                self.state.query(query, reply)?;
            }
            _ => {}
        }
        Ok(())
    }

    fn put_timers(
        &self,
        encoding: Encoding,
        mut skipped: u64,
        reply: &mut BytesMut,
    ) -> Result<(), MachineError> {
        let (services, of_clients) = (self.services.as_deref(), self.client_timers.as_deref());
        let count = services.map_or(0, |it| it.timer_counts().0)
            + of_clients.map_or(0, |it| it.table.len() as u64);
        reply.put_u8(encoding as u8);
        reply.put_u64_le(count);
        let has_any = skipped < count;
        let mut put = |id: TimerId, at_ms, command: &[u8]| {
            let has_room = reply.len() < INSPECTED_BYTES_MAX;
            if skipped == 0 && has_room {
                [id.0, at_ms].into_iter().for_each(|number| reply.put_u64_le(number));
                reply.put_u32_le(command.len() as u32);
                reply.put_slice(command);
            }
            skipped = skipped.saturating_sub(1);
            has_room
        };
        if has_any {
            services
                .and_then(|it| it.clock())
                .inspect(|it| it.visit_timers((0, TimerId(0)), &mut put));
            of_clients.inspect(|it| it.table.visit((0, TimerId(0)), &mut put));
        }
        services.map_or(Ok(()), |it| it.check())
    }
}
