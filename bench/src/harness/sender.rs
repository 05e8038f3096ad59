//! Loads a [`Site`] with the requests that a closure sends.

use std::cell::RefCell;
use std::fmt::Debug;

use bytes::Bytes;
use coracle::{Call, Error, NodeId, Protocol, Shard, ShardId};

use super::drive::{Plan, Target, drive_with_marks};
use super::error::HarnessError;
use super::failure::Failure;
use super::measure::OnMark;
use super::meter::Driven;
use super::site::Site;

/// One load of a site, in requests of `commands` commands.
pub struct Load<'a, 'b> {
    /// The cluster.
    pub site: &'a Site,
    /// The size and the timing of the load.
    pub plan: Plan,
    /// The receiver of the marks.
    pub mark: OnMark<'b>,
    /// Commands in each request.
    pub commands: u64,
}

impl Load<'_, '_> {
    /// Runs the load. `send` gets the index of a node, a shard and a number of commands.
    ///
    /// # Errors
    /// [`HarnessError::Drive`].
    pub fn drive<A, T, E>(
        self,
        send: impl FnMut(usize, ShardId, usize) -> A,
    ) -> Result<Driven, HarnessError>
    where
        A: Future<Output = Result<T, E>> + Unpin,
        E: Into<Failure> + ToString,
    {
        let shards = (0..self.site.shards() as usize).map(|it| self.site.shard(it)).collect();
        let target = Sender { site: self.site, shards, commands: self.commands, send: send.into() };
        Ok(drive_with_marks(&target, self.plan, self.mark)?)
    }

    /// Like [`Load::drive`], through `handles`, which are ordered by their ids.
    pub fn drive_handles<K: Protocol<Refusal: Debug>, T>(
        self,
        handles: &[Shard<K>],
        mut call: impl FnMut(&Shard<K>) -> Call<T, Error<K::Refusal>>,
    ) -> Result<Driven, HarnessError> {
        let send =
            RefCell::new(|_, id, _| call(&handles[handles.partition_point(|it| it.id() < id)]));
        let shards = handles.iter().map(Shard::id).collect();
        let target = Sender { site: self.site, shards, commands: self.commands, send };
        Ok(drive_with_marks(&target, self.plan, self.mark)?)
    }
}

/// A [`Target`] that generates its own commands, and so ignores the driver's payloads.
struct Sender<'a, S> {
    site: &'a Site,
    shards: Vec<ShardId>,
    commands: u64,
    send: RefCell<S>,
}

impl<S, A, T, E> Target for Sender<'_, S>
where
    S: FnMut(usize, ShardId, usize) -> A,
    A: Future<Output = Result<T, E>> + Unpin,
    E: Into<Failure> + ToString,
{
    type Reply = T;
    type Error = E;
    type Answer = A;

    fn request(&self, node: usize, shard: ShardId, _: Bytes) -> A {
        self.send.borrow_mut()(node, shard, self.commands as usize)
    }

    fn shard(&self, index: usize) -> ShardId {
        self.shards[index]
    }

    fn place(&self, id: NodeId) -> Option<usize> {
        if let Site::InProcess(cluster) = self.site { cluster.place(id) } else { None }
    }

    fn nodes(&self) -> usize {
        if let Site::InProcess(cluster) = self.site { cluster.nodes() } else { 1 }
    }

    fn commands(&self) -> u64 {
        self.commands
    }

    fn probe(&self, node: usize, shard: ShardId) -> A {
        self.send.borrow_mut()(node, shard, 1)
    }
}
