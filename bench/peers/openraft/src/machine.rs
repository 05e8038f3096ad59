//! The state machine. Like the one in `coracle-bench embedded`, it counts the commands and reads
//! the first byte of each.

use std::cell::RefCell;
use std::io;
use std::rc::Rc;

use futures_util::{Stream, TryStreamExt};
use openraft::storage::{EntryResponder, RaftStateMachine};
use openraft::type_config::alias::{SnapshotMetaOf, SnapshotOf, StoredMembershipOf};
use openraft::{EntryPayload, RaftSnapshotBuilder, SnapshotMeta, StoredMembership};

use crate::types::{LogId, Types};

pub type Raft = openraft::Raft<Types, Machine>;
pub type Snapshot = SnapshotOf<Types, Tally>;

/// The application's state, which is also the content of a snapshot.
#[derive(Clone, Copy, Debug, Default)]
pub struct Tally {
    /// Applied commands.
    pub applied: u64,
    /// The sum of the first byte of every applied command.
    pub sum: u64,
}

#[derive(Default)]
struct State {
    tally: Tally,
    last_applied: Option<LogId>,
    membership: StoredMembershipOf<Types>,
    snapshot: Option<Snapshot>,
}

/// A handle to the state of one replica.
#[derive(Clone, Default)]
pub struct Machine(Rc<RefCell<State>>);

impl Machine {
    /// Returns the number of applied commands.
    pub fn applied(&self) -> u64 {
        self.0.borrow().tally.applied
    }
}

impl RaftStateMachine<Types> for Machine {
    type SnapshotData = Tally;
    type SnapshotBuilder = Self;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, StoredMembershipOf<Types>)> {
        let state = self.0.borrow();
        Ok((state.last_applied, state.membership.clone()))
    }

    async fn apply<S>(&mut self, mut entries: S) -> io::Result<()>
    where
        S: Stream<Item = io::Result<EntryResponder<Types>>> + Unpin,
    {
        while let Some((entry, responder)) = entries.try_next().await? {
            let mut state = self.0.borrow_mut();
            state.last_applied = Some(entry.log_id);
            match entry.payload {
                EntryPayload::Blank => {}
                EntryPayload::Normal(command) => {
                    state.tally.sum += u64::from(command.0.first().copied().unwrap_or(0));
                    state.tally.applied += 1;
                }
                EntryPayload::Membership(membership) => {
                    state.membership = StoredMembership::new(Some(entry.log_id), membership);
                }
            }
            if let Some(responder) = responder {
                responder.send(());
            }
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> Self {
        self.clone()
    }

    async fn install_snapshot(
        &mut self,
        meta: &SnapshotMetaOf<Types>,
        tally: Tally,
    ) -> io::Result<()> {
        *self.0.borrow_mut() = State {
            tally,
            last_applied: meta.last_log_id,
            membership: meta.last_membership.clone(),
            snapshot: Some(Snapshot { meta: meta.clone(), snapshot: tally }),
        };
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<Snapshot>> {
        Ok(self.0.borrow().snapshot.clone())
    }
}

impl RaftSnapshotBuilder<Types> for Machine {
    type SnapshotData = Tally;

    async fn build_snapshot(&mut self) -> io::Result<Snapshot> {
        let mut state = self.0.borrow_mut();
        let (last_log_id, last_membership) = (state.last_applied, state.membership.clone());
        let meta = SnapshotMeta { last_log_id, last_membership };
        let snapshot = Snapshot { meta, snapshot: state.tally };
        Ok(state.snapshot.insert(snapshot).clone())
    }
}
