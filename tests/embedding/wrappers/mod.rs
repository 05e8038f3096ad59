//! Kinds whose machines the application itself wraps in `Sessions` or `Timers`.

mod changed_kinds;
mod timers;

use bytes::{Bytes, BytesMut};
use coracle::sessions::Sessions;
use coracle::snapshot::{Restore, SnapshotError, SnapshotStream};
use coracle::timers::Timers;
use coracle::{Apply, Kind, StateMachine};

use crate::embedding::machines::Counter;

/// Returns an `M` inside `Timers`.
pub fn timed<M: StateMachine + Default>() -> Kind {
    Kind::bytes(|_| Timers::new(M::default()))
}

/// Returns a counter whose sessions were added to an existing log.
pub fn migrated() -> Kind {
    Kind::bytes(|_| Sessions::over_old_log(Counter::default())).without_sessions()
}

/// An application's wrapper that is unaware of layers. It skips the first `N` bytes of each
/// payload.
struct Wrapper<const N: usize>(Sessions<Counter>);

impl<const N: usize> StateMachine for Wrapper<N> {
    fn apply(&mut self, entry: Apply<'_>, reply: &mut BytesMut) {
        self.0.apply(Apply { payload: &entry.payload.slice(N..), ..entry }, reply);
    }

    fn query(&self, request: &Bytes, reply: &mut BytesMut) {
        self.0.query(request, reply);
    }

    fn snapshot(&mut self) -> Result<Box<dyn SnapshotStream>, SnapshotError> {
        self.0.snapshot()
    }

    fn restore(&mut self, part: Restore<'_>) -> Result<(), SnapshotError> {
        self.0.restore(part)
    }
}

/// Returns a counter whose sessions are inside a [`Wrapper`].
pub fn wrapped<const N: usize>() -> Kind {
    Kind::bytes(|_| Wrapper::<N>(Sessions::new(Counter::default()))).without_sessions()
}
