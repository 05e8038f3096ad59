//! openraft's network traits on top of [`Link`].

use std::rc::Rc;
use std::task::{Poll, ready};

use futures_util::{Stream, StreamExt, stream};
use openraft::base::{BoxFuture, BoxStream};
use openraft::errors::{RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::{
    Backoff, NetBackoff, NetSnapshot, NetStreamAppend, NetTransferLeader, NetVote, RPCOption,
};
use openraft::raft::{
    AppendEntriesRequest, AppendResult, SnapshotResponse, TransferLeaderRequest,
    TransferLeaderResponse, VoteRequest, VoteResponse,
};
use openraft::{AnyError, EmptyNode, RaftNetworkFactory};

use crate::codec::Wire;
use crate::link::{Kind, Link};
use crate::machine::{Snapshot, Tally};
use crate::types::{Types, Vote};

type RpcResult<T> = Result<T, RPCError<Types>>;

/// The network of one replica.
pub struct Network {
    pub group: u32,
    /// The node's links, by the id of the other node.
    pub links: Rc<[Rc<Link>]>,
    /// Maximum number of unacknowledged appends per follower.
    pub pipeline: usize,
}

impl RaftNetworkFactory<Types> for Network {
    type Network = Peer;

    async fn new_client(&mut self, target: u64, _: &EmptyNode) -> Peer {
        let link = Rc::clone(&self.links[target as usize]);
        Peer { group: self.group, link, pipeline: self.pipeline }
    }
}

/// Another replica of the group.
pub struct Peer {
    group: u32,
    link: Rc<Link>,
    pipeline: usize,
}

impl Peer {
    async fn request<R: Wire>(&self, kind: Kind, request: &impl Wire) -> R {
        let mut call = self.link.call(self.group);
        call.send(kind, request);
        R::get(&mut call.replies.recv().await.expect("the call is open"))
    }
}

impl NetStreamAppend<Types> for Peer {
    fn stream_append<'s, S>(
        &'s mut self,
        requests: S,
        _: RPCOption,
    ) -> BoxFuture<'s, RpcResult<BoxStream<'s, RpcResult<AppendResult<Types>>>>>
    where
        S: Stream<Item = AppendEntriesRequest<Types>> + Unpin + 'static,
    {
        let (mut call, mut requests) = (self.link.call(self.group), requests.fuse());
        let (mut unanswered, pipeline) = (0, self.pipeline);
        let results: BoxStream<'s, _> = Box::pin(stream::poll_fn(move |cx| {
            while unanswered < pipeline
                && let Poll::Ready(Some(request)) = requests.poll_next_unpin(cx)
            {
                call.send(Kind::Append, &request);
                unanswered += 1;
            }
            if unanswered == 0 && requests.is_done() {
                return Poll::Ready(None);
            }
            let reply = ready!(call.replies.poll_recv(cx));
            unanswered -= 1;
            Poll::Ready(reply.map(|mut reply| Ok(Wire::get(&mut reply))))
        }));
        Box::pin(std::future::ready(Ok(results)))
    }
}

impl NetVote<Types> for Peer {
    async fn vote(
        &mut self,
        request: VoteRequest<Types>,
        _: RPCOption,
    ) -> RpcResult<VoteResponse<Types>> {
        Ok(self.request(Kind::Vote, &request).await)
    }
}

impl NetSnapshot<Types> for Peer {
    type SnapshotData = Tally;

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot,
        _: impl Future<Output = ReplicationClosed> + 'static,
        _: RPCOption,
    ) -> Result<SnapshotResponse<Types>, StreamingError<Types>> {
        eprintln!("group {}: a follower fell behind and skips entries with a snapshot", self.group);
        Ok(self.request(Kind::Snapshot, &(vote, snapshot)).await)
    }
}

impl NetTransferLeader<Types> for Peer {
    async fn transfer_leader(
        &mut self,
        _: TransferLeaderRequest<Types>,
        _: RPCOption,
    ) -> RpcResult<TransferLeaderResponse<Types>> {
        Err(Unreachable::new(&AnyError::error("leaders do not move in this benchmark")).into())
    }
}

impl NetBackoff<Types> for Peer {
    fn backoff(&self) -> Option<Backoff> {
        None
    }
}
