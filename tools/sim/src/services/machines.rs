//! The state machines of the built-in application.

use std::collections::BTreeMap;
use std::time::{Duration, UNIX_EPOCH};

use bytes::{Bytes, BytesMut};
use coracle::digests::Digest;
use coracle::snapshot::{BufferedSnapshot, Restore, SnapshotBuffer, SnapshotError, SnapshotStream};
use coracle::{
    Apply, Context, Emits, Machine, Prefetch, StateMachine, Table, TableList, Tables, Timer, tables,
};
use serde::{Deserialize, Serialize};

/// The timer and the deadline of each pending alarm, by the id of the write that set it.
const PENDING: Table<u64, (Timer, u64)> = Table::new("pending");

/// Sets, cancels and rings alarms. Each command that succeeds emits one event.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct Alarms {
    events: u64,
}

#[derive(Serialize, Deserialize)]
pub(super) enum Command {
    /// Sets an alarm, perhaps in place of the newest one. A refusal comes after all these effects.
    Set {
        id: u64,
        delay_ms: u64,
        replaces: bool,
        is_refused: bool,
    },
    Ring(u64),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Change {
    Set { id: u64, due_ms: u64, cancelled: Option<u64> },
    Rang { id: u64, at_ms: u64 },
}

/// The number of events, and the deadlines of the pending alarms.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct State {
    pub(super) events: u64,
    pub(super) pending: BTreeMap<u64, u64>,
}

impl Emits for Alarms {
    type Event = Change;
}

impl Machine for Alarms {
    const TABLES: TableList = tables![PENDING];
    type Command = Command;
    type Query = ();
    type Reply = State;
    type Error = String;

    fn apply(&mut self, cx: &mut Context<Self>, command: Command) -> Result<State, String> {
        let now_ms = cx.now().duration_since(UNIX_EPOCH).unwrap_or_default().as_millis() as u64;
        match command {
            Command::Set { id, delay_ms, replaces, is_refused } => {
                let newest = cx.range(PENDING, ..).last().filter(|_| replaces);
                // The row goes in any case, so a timer that is missing shows in the state.
                let cancelled = newest.filter(|(_, (timer, _))| cx.cancel(*timer)).map(|it| it.0);
                newest.map(|(id, _)| cx.remove(PENDING, &id)).transpose()?;
                let timer = cx.after(Duration::from_millis(delay_ms), &Command::Ring(id))?;
                let due_ms = now_ms + delay_ms;
                cx.insert(PENDING, &id, &(timer, due_ms))?;
                cx.emit(&Change::Set { id, due_ms, cancelled })?;
                if is_refused {
                    return Err("as requested".to_owned());
                }
            }
            Command::Ring(id) => {
                cx.remove(PENDING, &id)?;
                cx.emit(&Change::Rang { id, at_ms: now_ms })?;
            }
        }
        self.events += 1;
        self.query(cx, ())
    }

    fn query(&self, tables: &Tables, (): ()) -> Result<State, String> {
        let pending = tables.range(PENDING, ..).map(|(id, (_, due_ms))| (id, due_ms)).collect();
        Ok(State { events: self.events, pending })
    }

    fn prefetch(command: &Command, rows: &mut Prefetch) {
        match command {
            // Unlike `panic!`, this prints nothing.
            Command::Set { is_refused: true, .. } => std::panic::resume_unwind(Box::new(())),
            Command::Set { id, .. } | Command::Ring(id) => rows.row(PENDING, id),
        }
    }
}

/// Concatenates its commands, and emits each.
#[derive(Default)]
pub(super) struct Tape(Vec<u8>, SnapshotBuffer);

impl StateMachine for Tape {
    fn apply(&mut self, entry: Apply<'_>, _: &mut BytesMut) {
        self.0.extend_from_slice(entry.payload);
        coracle::effects::emit(&entry.payload[..]).expect("the event is small");
    }

    fn query(&self, _: &Bytes, reply: &mut BytesMut) {
        reply.extend_from_slice(&self.0);
    }

    fn digest(&self) -> Option<Digest> {
        Some(Digest::of(&self.0))
    }

    fn snapshot(&mut self) -> Result<Box<dyn SnapshotStream>, SnapshotError> {
        Ok(Box::new(BufferedSnapshot::new(self.0.clone())))
    }

    fn restore(&mut self, part: Restore<'_>) -> Result<(), SnapshotError> {
        self.0 = self.1.take(part)?.unwrap_or_default();
        Ok(())
    }
}
