//! Sends requests to the balancers of the other members, through the peer port of their first core.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use coracle_base::env::{Env, StreamReader as _, StreamWriter as _};
use coracle_base::limits::RECEIVE_CHUNK_BYTES;
use coracle_base::task::race::within;
use coracle_base::{NodeId, join_all};

use super::wire::{Body, Request, Shared};
use super::{Balancer, Host};
use crate::error::AdminError;
use crate::identity::ClusterUuid;
use crate::transport::wire::client::{self, Response};

impl<E: Env, H: Host> Balancer<E, H> {
    /// Returns the cluster's UUID, once this node has found its cluster.
    pub(super) fn cluster_uuid(&self) -> Result<ClusterUuid, AdminError> {
        let identity = self.first.commands().cluster.identity.get();
        identity.map(|identity| identity.uuid).ok_or(AdminError::BalancerUnavailable)
    }

    /// Exchanges directives with all members. Returns the members, and the replies of those that
    /// responded.
    pub(super) async fn share(
        &self,
        wants_report: bool,
    ) -> Result<(Vec<NodeId>, BTreeMap<NodeId, Shared>), AdminError> {
        self.cluster_uuid()?;
        let (members, mut directives) = (self.members(), self.directives.borrow().clone());
        let ask = |&node: &NodeId| {
            let reply =
                self.ask(node, Body::Share { directives: directives.clone(), wants_report });
            async move { Some((node, Shared::decode(node, reply.await?)?)) }
        };
        let replies: BTreeMap<_, _> =
            join_all(members.iter().map(ask)).await.into_iter().flatten().collect();
        replies.values().for_each(|reply| directives.merge(&reply.directives));
        self.learn(&directives).await;
        Ok((members, replies))
    }

    /// Sends a request to a member, which may be this node. Returns its reply, if one arrives in
    /// time.
    pub(super) async fn ask(&self, to: NodeId, body: Body) -> Option<Bytes> {
        if to == self.node {
            return self.handle(to, body).await;
        }
        // Do not wait for a member that is known to be down. A removed node cannot know that.
        let is_removed = !self.members().contains(&self.node);
        let address = {
            let view = self.first.view();
            let member = view.member(to).filter(|member| member.up || is_removed)?;
            format!("{}:{}", member.peer_host, member.peer_port)
        };
        let request = Request { cluster: self.cluster_uuid().ok()?, from: self.node, to, body };
        let timeout = self.pace().timeout();
        within(&self.env, timeout, call(&self.env, &address, request.encode(), timeout)).await?
    }
}

async fn call(env: &impl Env, address: &str, request: Bytes, timeout: Duration) -> Option<Bytes> {
    let (mut reader, mut writer) = env.connect(address, timeout).await.ok()?;
    let mut buffer = BytesMut::new();
    client::Request::Balancer(request).encode(1, &mut buffer);
    writer.write_all(&mut vec![buffer.split().freeze()]).await.ok()?;
    loop {
        match Response::decode(&mut buffer).ok()? {
            Some((_, Response::Answer(reply))) => return Some(reply),
            Some(_) => return None,
            None => buffer.reserve(RECEIVE_CHUNK_BYTES),
        }
        reader.read(&mut buffer).await.ok().filter(|bytes| *bytes > 0)?;
    }
}
