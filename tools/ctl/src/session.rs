//! Discovers and contacts all nodes, starting from the addresses that the user gave.
//!
//! The starting node may be any node, including one that has not yet seen its own removal, or one
//! that is waiting to be added and lists only itself. The session therefore merges the member
//! tables of all nodes, keeping the newest record for each member. Nodes that are not members
//! according to the merged table are not asked about the cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::thread;
use std::time::{Duration, Instant};

use coracle::NodeId;
use coracle::admin::limits::ADMIN_PORT_OFFSET;
use coracle::admin::protocol::{Answer, FailureKind, MemberInfo, NodeStatus, ReplicaInfo, Request};
use coracle::internals::backup::{Nodes, Port};

use super::CtlError;
use super::client::{AdminClient, CallError, Credentials, Recipient, unexpected};
use super::cluster::{Cluster, Heard, Node};

/// Time allowed for a node to answer a status request.
const LOOK_WAIT: Duration = Duration::from_secs(3);

/// Maximum number of times that a poll restarts because the replies changed the member list.
const LOOK_ROUNDS: usize = 3;

/// Time after the deadline in which nodes can still report what is left to do.
const OVERTIME: Duration = Duration::from_secs(2);

/// Pause before unresponsive nodes are polled again.
const RETRY_PAUSE: Duration = Duration::from_millis(200);

/// The replicas that a poll lists. Each takes some hundred bytes, and a node may have 100,000.
#[derive(Clone, Copy, Debug)]
pub(super) enum Listing<'a> {
    Nothing,
    /// The replicas of the fixed shards and of these others.
    FixedAnd(&'a [u32]),
    All,
}

/// The time limit of a poll. Nodes that have not responded by then count as silent.
#[derive(Clone, Copy)]
struct Limit {
    deadline: Instant,
    overtime: Duration,
}

impl Limit {
    fn end(self) -> Instant {
        self.deadline + self.overtime
    }

    /// Returns the deadline of a node's first reply. A hung node must leave time for the others, and
    /// for the command.
    fn first_reply_by(self) -> Instant {
        let now = Instant::now();
        let left = self.deadline.saturating_duration_since(now);
        self.end().min(now + (left / 3).max(self.overtime / 2))
    }
}

/// The admin addresses of a cluster, and the deadline of the current command.
#[derive(Debug)]
pub struct Session {
    /// Addresses to try for the first contact, in order. Discovered members are appended.
    addresses: Vec<String>,
    /// The address at which each node was last reached.
    reached: BTreeMap<NodeId, String>,
    /// The newest member record of each node, including removed nodes.
    member_table: BTreeMap<NodeId, MemberInfo>,
    cluster: Option<String>,
    /// The cluster UUID of each node that has reported one.
    uuids: BTreeMap<NodeId, String>,
    pub(super) credentials: Credentials,
    deadline: Instant,
    timeout: Duration,
}

impl Session {
    /// Creates a session that starts at one of `addresses` and expires after `timeout`.
    #[must_use]
    pub fn new(addresses: Vec<String>, timeout: Duration) -> Self {
        let (reached, member_table, uuids) = (BTreeMap::new(), BTreeMap::new(), BTreeMap::new());
        let deadline = Instant::now() + timeout;
        Self {
            addresses,
            reached,
            member_table,
            cluster: None,
            uuids,
            credentials: Credentials::default(),
            deadline,
            timeout,
        }
    }

    pub(super) fn timeout(&self) -> Duration {
        self.timeout
    }

    /// Restarts the timeout.
    pub(super) fn renew(&mut self) {
        self.deadline = Instant::now() + self.timeout;
    }

    /// Returns the time until the deadline.
    #[must_use]
    pub fn left(&self) -> Duration {
        self.deadline.saturating_duration_since(Instant::now())
    }

    /// Returns a timeout error that describes the remaining work.
    #[must_use]
    pub fn timed_out(&self, missing: impl Into<String>) -> CtlError {
        CtlError::TimedOut { seconds: self.timeout.as_secs(), missing: missing.into() }
    }

    /// Polls the state of all nodes once.
    ///
    /// # Errors
    /// Returns [`CtlError::NoContact`] if no node responds.
    pub fn look_once(&mut self) -> Result<Cluster, CtlError> {
        self.poll(Listing::All, None)
    }

    /// Polls all nodes once, and returns by the deadline.
    pub(super) fn poll_in_time(&mut self, listing: Listing<'_>) -> Result<Cluster, CtlError> {
        self.poll(listing, Some(Limit { deadline: self.deadline, overtime: Duration::ZERO }))
    }

    fn poll(&mut self, listing: Listing<'_>, limit: Option<Limit>) -> Result<Cluster, CtlError> {
        let mut rounds = 1..=LOOK_ROUNDS;
        loop {
            let (address, status) = self.contact(limit)?;
            self.cluster = Some(status.cluster.clone());
            self.reached.insert(NodeId(status.node), address);
            let before = self.members();
            let nodes = self.hear_all(before.clone(), &status, listing, limit);
            // Poll again if the replies changed the member list.
            if self.members() == before || rounds.next().is_none() {
                return Ok(Cluster::new(&status, nodes));
            }
        }
    }

    /// Returns the current members according to the newest records.
    fn members(&self) -> Vec<MemberInfo> {
        self.member_table.values().filter(|member| !member.removed).cloned().collect()
    }

    fn is_member(&self, id: u64) -> bool {
        self.member_table.get(&NodeId(id)).is_some_and(|member| !member.removed)
    }

    /// Merges a node's member records into the table. At equal versions, the record from the first
    /// node contacted (`is_contact`) wins, to keep the often-changing `up` flag current.
    fn note(&mut self, members: Vec<MemberInfo>, is_contact: bool) {
        for member in members {
            let known = self.member_table.get(&NodeId(member.id)).map(|known| known.version);
            if known.is_none_or(|v| v < member.version || is_contact && v == member.version) {
                self.member_table.insert(NodeId(member.id), member);
            }
        }
    }

    /// Returns whether any node lists `node` as a current or removed member.
    #[must_use]
    pub fn knows(&self, node: NodeId) -> bool {
        self.member_table.contains_key(&node)
    }

    /// Polls all `members` concurrently. `contact` is the first node contacted.
    fn hear_all(
        &mut self,
        members: Vec<MemberInfo>,
        contact: &NodeStatus,
        listing: Listing<'_>,
        limit: Option<Limit>,
    ) -> BTreeMap<NodeId, Node> {
        let own = self.member_table.get(&NodeId(contact.node)).cloned();
        let asked: Vec<(MemberInfo, Result<Said, String>)> = thread::scope(|scope| {
            let threads: Vec<_> = members
                .into_iter()
                .map(|member| {
                    let address = self.address_of(&member, own.as_ref());
                    // Omit the UUID, because this poll determines which cluster the node belongs
                    // to.
                    let recipient =
                        Recipient { cluster_uuid: None, ..self.recipient(NodeId(member.id)) };
                    let ask = move || {
                        hear(&address?, recipient, listing, limit)
                            .map_err(|error| error.to_string())
                    };
                    (member, scope.spawn(ask))
                })
                .collect();
            let panicked = |_| Err("the status request failed".to_owned());
            threads
                .into_iter()
                .map(|(m, asked)| (m, asked.join().unwrap_or_else(panicked)))
                .collect()
        });
        let mut nodes = BTreeMap::new();
        self.uuids.clear();
        for (member, said) in asked {
            let id = NodeId(member.id);
            let said = said.and_then(|said| match foreign(contact, &said.heard.status) {
                Some(reason) => Err(reason),
                None => Ok(said),
            });
            if let Ok(Said { heard, .. }) = &said {
                self.uuids.extend(heard.status.cluster_uuid.clone().map(|uuid| (id, uuid)));
            }
            if let (Ok(_), Ok(address)) = (&said, self.address_of(&member, own.as_ref())) {
                if !self.addresses.contains(&address) {
                    self.addresses.push(address.clone());
                }
                self.reached.insert(id, address);
            }
            let heard = said.map(|Said { heard, members }| {
                self.note(members, false);
                heard
            });
            nodes.insert(id, Node { member, heard });
        }
        nodes
    }

    /// Polls the state of all nodes, retrying until the deadline if none responds.
    ///
    /// # Errors
    /// [`CtlError::NoContact`], or [`CtlError::TimedOut`] if a node has responded earlier.
    pub fn look(&mut self) -> Result<Cluster, CtlError> {
        self.look_at(Listing::All)
    }

    /// Like [`Session::look`], for a command that does not need all replicas.
    pub(super) fn look_at(&mut self, listing: Listing<'_>) -> Result<Cluster, CtlError> {
        let limit = Limit { deadline: self.deadline, overtime: OVERTIME };
        loop {
            match self.poll(listing, Some(limit)) {
                // Healthy nodes may be missing from a poll that was cut short.
                Ok(cluster) if Instant::now() >= limit.end() => {
                    let silent = cluster.nodes.iter().find(|(_, node)| node.heard.is_err());
                    return match silent {
                        Some((id, _)) => Err(self.timed_out(format!("node {id} has not answered"))),
                        None => Ok(cluster),
                    };
                }
                Err(CtlError::NoContact(_)) if !self.left().is_zero() => self.pause(RETRY_PAUSE),
                Err(CtlError::NoContact(reason)) if !self.reached.is_empty() => {
                    return Err(
                        self.timed_out(format!("no member has answered in time ({reason})"))
                    );
                }
                looked => return looked,
            }
        }
    }

    /// Sleeps for `pause`, but not past the deadline.
    pub fn pause(&self, pause: Duration) {
        thread::sleep(pause.min(self.left()));
    }

    /// Sends a request to a node, which must have responded to the last poll.
    ///
    /// # Errors
    /// [`CallError`].
    pub fn call(
        &self,
        node: NodeId,
        request: Request,
        wait: Duration,
    ) -> Result<Answer, CallError> {
        self.connect(node)?.call(request, wait)
    }

    /// Like [`Session::call`], and waits until the deadline.
    pub(super) fn ask(&self, node: NodeId, request: Request) -> Result<Answer, CallError> {
        self.connect_in_time(node)?.call(request, self.left())
    }

    /// Runs `call` for all nodes at the same time.
    pub(super) fn call_all<T: Send>(
        cluster: &Cluster,
        call: impl Fn(NodeId) -> Result<T, CallError> + Sync,
    ) -> BTreeMap<NodeId, Result<T, String>> {
        let call = |id, node: &Node| {
            node.heard.as_ref().map_err(String::clone)?;
            call(id).map_err(|error| error.to_string())
        };
        thread::scope(|scope| {
            let calls = Vec::from_iter(
                cluster.nodes.iter().map(|(id, node)| (*id, scope.spawn(move || call(*id, node)))),
            );
            calls
                .into_iter()
                .map(|(id, call)| (id, call.join().expect("a call does not panic")))
                .collect()
        })
    }

    /// Connects to a node that responded to the last poll.
    ///
    /// # Errors
    /// [`CallError::Unreached`].
    pub fn connect(&self, node: NodeId) -> Result<AdminClient, CallError> {
        self.connect_until(node, None)
    }

    /// Like [`Session::connect`], for calls that must end with the command.
    pub(super) fn connect_in_time(&self, node: NodeId) -> Result<AdminClient, CallError> {
        self.connect_until(node, Some(self.deadline + OVERTIME))
    }

    /// Like [`Session::connect`], for calls that must end within `time` from now.
    pub(super) fn connect_for(
        &self,
        node: NodeId,
        time: Duration,
    ) -> Result<AdminClient, CallError> {
        self.connect_until(node, Some(Instant::now() + time))
    }

    fn connect_until(&self, node: NodeId, end: Option<Instant>) -> Result<AdminClient, CallError> {
        let Some(address) = self.reached.get(&node) else {
            let reason = "its admin port was not reached".to_owned();
            return Err(CallError::Unreached { address: format!("node {node}"), reason });
        };
        AdminClient::connect_until(address, self.recipient(node), end)
    }

    /// Connects to the peer ports of the nodes.
    pub(super) fn client(&mut self) -> Result<coracle::Client, CtlError> {
        let cluster = self.poll_in_time(Listing::Nothing)?;
        // A node that did not answer may belong to another cluster.
        let nodes =
            cluster.nodes.iter().filter(|(id, node)| node.heard.is_ok() || **id == cluster.contact);
        let builder = coracle::Client::builder(nodes.map(|(_, node)| &node.member.peer))
            .tls(self.credentials.tls.clone())
            .timeout(self.timeout());
        builder.connect().wait().map_err(|error| {
            CtlError::Unfit(format!(
                "{error}; this command must be able to reach the peer ports, and with TLS it needs \
                 --tls-cert"
            ))
        })
    }

    /// Polls the nodes once, and returns the way for a backup to reach them.
    pub(super) fn backup_nodes(&mut self) -> Result<(Cluster, Nodes), CtlError> {
        let cluster = self.poll(Listing::Nothing, None)?;
        let Credentials { tls, token } = self.credentials.clone();
        let nodes = Nodes {
            port: Port::Admin,
            addresses: self.reached.iter().map(|(node, at)| (node.0, at.clone())).collect(),
            cluster_uuid: self.uuids.values().next().cloned(),
            tls,
            token,
            timeout: self.timeout,
        };
        Ok((cluster, nodes))
    }

    fn recipient(&self, node: NodeId) -> Recipient {
        let cluster_uuid = self.uuids.get(&node).cloned();
        Recipient {
            cluster: self.cluster.clone(),
            cluster_uuid,
            node: Some(node),
            credentials: self.credentials.clone(),
        }
    }

    /// Returns the address and status of the first member that responds, and merges its member
    /// records.
    fn contact(&mut self, limit: Option<Limit>) -> Result<(String, NodeStatus), CtlError> {
        let (mut reasons, mut refusal) = (BTreeSet::new(), None);
        for at in 0..self.addresses.len() {
            let address = self.addresses[at].clone();
            match ask_contact(&address, self.cluster.clone(), self.credentials.clone(), limit) {
                Ok(Said { heard: Heard { status, .. }, members }) => {
                    self.note(members, true);
                    if self.is_member(status.node) {
                        self.addresses.swap(0, at); // try this address first next time
                        return Ok((address, status));
                    }
                    // A non-member's view of the cluster is out of date.
                    let node = status.node;
                    let what = match &status.waits_for {
                        Some(waits) => format!("has found no cluster yet: {waits}"),
                        None => {
                            "was removed from the cluster, or has not been added yet".to_owned()
                        }
                    };
                    reasons.insert(format!("{address}: node {node} {what}"));
                }
                // Another node may accept us, for example if only this one has a bad certificate.
                Err(CallError::Failed(failure)) if failure.kind == FailureKind::Invalid => {
                    refusal.get_or_insert(format!("{address}: {}", failure.message));
                }
                Err(error) => drop(reasons.insert(error.to_string())),
            }
        }
        let reasons: Vec<String> = reasons.into_iter().collect();
        // A refusal is final, because a retry would get the same one.
        Err(refusal.map_or_else(|| CtlError::NoContact(reasons.join("; ")), CtlError::Refused))
    }

    /// Returns the admin address of `member` as reachable from this host. `contact` is the first
    /// node contacted.
    fn address_of(
        &self,
        member: &MemberInfo,
        contact: Option<&MemberInfo>,
    ) -> Result<String, String> {
        let Some(contact) = contact else { return admin_of(member) };
        if member.id == contact.id {
            // Reuse the address that worked, which may be a tunnel.
            return self.reached.get(&NodeId(member.id)).cloned().ok_or_else(String::new);
        }
        let address = admin_of(member)?;
        let (host, theirs) = (host_of(&member.peer), host_of(&contact.peer));
        if is_loopback(host_of(&address)) && host != theirs && !is_loopback(host) {
            return Err(format!(
                "its admin port {address} is on the loopback interface of {host} and is \
                 unreachable from {theirs}; start it with --admin {host}:PORT and TLS or a \
                 token, or run coraclectl on that host"
            ));
        }
        Ok(address)
    }
}

/// Returns an error message if `other` and `contact` report different cluster UUIDs.
fn foreign(contact: &NodeStatus, other: &NodeStatus) -> Option<String> {
    let both = contact.cluster_uuid.as_ref().zip(other.cluster_uuid.as_ref());
    let (ours, theirs) = both.filter(|(ours, theirs)| ours != theirs)?;
    Some(format!(
        "IT BELONGS TO ANOTHER CLUSTER: its cluster is {theirs}, but the cluster of node {} is \
         {ours}, although both are named {}. The two nodes exchange no data, and coraclectl will \
         not change this one; check the addresses of both",
        contact.node, contact.cluster
    ))
}

/// Returns a member's advertised admin address, or else the default one.
fn admin_of(member: &MemberInfo) -> Result<String, String> {
    if let Some(admin) = &member.admin {
        return Ok(admin.clone());
    }
    let host = host_of(&member.client);
    let port = member.client.rsplit_once(':').and_then(|(_, port)| port.parse::<u16>().ok());
    match port.and_then(|port| port.checked_add(ADMIN_PORT_OFFSET)) {
        // A member without a client address has no default.
        Some(port) if member.client != member.peer => Ok(format!("{host}:{port}")),
        _ => Err("its admin port is not known".to_owned()),
    }
}

fn host_of(address: &str) -> &str {
    address.rsplit_once(':').map_or(address, |(host, _)| host)
}

fn is_loopback(host: &str) -> bool {
    let bare = host.trim_start_matches('[').trim_end_matches(']');
    bare == "localhost" || bare.parse().is_ok_and(|ip: IpAddr| ip.is_loopback())
}

/// A node's replies to a poll.
struct Said {
    heard: Heard,
    /// Current and former members, according to this node.
    members: Vec<MemberInfo>,
}

/// Polls a node whose identity is not known yet.
fn ask_contact(
    address: &str,
    cluster: Option<String>,
    credentials: Credentials,
    limit: Option<Limit>,
) -> Result<Said, CallError> {
    let recipient = Recipient { cluster, credentials, ..Recipient::default() };
    let mut said = hear(address, recipient.clone(), Listing::Nothing, limit)?;
    let status = &said.heard.status;
    // A node that lists only itself, has never been added, and has no shard configuration is
    // waiting to join. It is not a single-node cluster.
    let alone = said.members.iter().all(|m| m.id == status.node && m.version == 0);
    // Without fixed shards, a new cluster has no replicas at first.
    let is_founded = status.shards == 0 && status.cluster_uuid.is_some()
        || status.cores.iter().any(|core| core.led > 0);
    if alone && !is_founded {
        let replicas = hear(address, recipient, Listing::All, limit)?.heard.replicas;
        if replicas.iter().all(|replica| replica.voters.is_empty()) {
            said.members.clear();
        }
    }
    Ok(said)
}

fn hear(
    address: &str,
    recipient: Recipient,
    listing: Listing<'_>,
    limit: Option<Limit>,
) -> Result<Said, CallError> {
    let mut client =
        AdminClient::connect_until(address, recipient, limit.map(Limit::first_reply_by))?;
    let status = client.call(Request::Status, LOOK_WAIT)?;
    client.end = limit.map(Limit::end);
    let replicas: Vec<ReplicaInfo> = match listing {
        Listing::Nothing => Vec::new(),
        Listing::FixedAnd(ids) => match client.call(Request::Replicas(ids.to_vec()), LOOK_WAIT)? {
            Answer::Replicas(replicas) => replicas,
            _ => return Err(unexpected(address)),
        },
        Listing::All => match client.call(Request::Shards, LOOK_WAIT)? {
            Answer::Shards(replicas) => replicas,
            _ => return Err(unexpected(address)),
        },
    };
    match (status, client.call(Request::Members, LOOK_WAIT)?) {
        (Answer::Status(status), Answer::Members(members)) => {
            let heard = Heard { status: *status, replicas, members: members.clone() };
            Ok(Said { heard, members })
        }
        _ => Err(unexpected(address)),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn member(id: u64, client: &str, peer: &str, admin: Option<&str>) -> MemberInfo {
        let admin = admin.map(str::to_owned);
        let (client, peer) = (client.to_owned(), peer.to_owned());
        MemberInfo { id, version: 0, removed: false, client, peer, admin, cores: None, up: true }
    }

    #[test]
    fn of_what_nodes_say_of_each_other_the_newest_counts() {
        let of = |version, removed, up| MemberInfo {
            version,
            removed,
            up,
            ..member(1, "h:7001", "h:8001", None)
        };
        let mut session = Session::new(Vec::new(), Duration::ZERO);
        session.note(vec![of(1, false, true)], true);
        assert!(session.is_member(1));
        session.note(vec![of(2, true, false)], false);
        assert!(!session.is_member(1) && session.members().is_empty());
        session.note(vec![of(1, false, true)], true);
        assert!(!session.is_member(1), "it does not know yet that it was removed");
        session.note(vec![of(3, false, false)], false);
        session.note(vec![of(3, false, true)], false);
        assert!(session.is_member(1) && !session.members()[0].up);
        session.note(vec![of(3, false, true)], true);
        assert!(session.members()[0].up);
    }

    #[test]
    fn a_hung_node_uses_up_the_overtime_only_once() -> std::io::Result<()> {
        let hung = std::net::TcpListener::bind("127.0.0.1:0")?;
        let address = hung.local_addr()?.to_string();
        let mut session = Session::new(vec![address.clone(); 3], Duration::ZERO);
        session.reached.insert(NodeId(1), address);
        assert!(matches!(session.look(), Err(CtlError::TimedOut { .. })));
        assert!(matches!(session.ask(NodeId(1), Request::Drain), Err(CallError::Unreached { .. })));
        Ok(())
    }

    #[test]
    fn a_reply_that_never_ends_does_not_outlast_the_deadline() -> std::io::Result<()> {
        let slow = std::net::TcpListener::bind("127.0.0.1:0")?;
        let mut session =
            Session::new(vec![slow.local_addr()?.to_string()], Duration::from_millis(300));
        thread::spawn(move || -> std::io::Result<()> {
            let (mut stream, _) = slow.accept()?;
            (0..1000).try_for_each(|_| {
                thread::sleep(Duration::from_millis(10));
                std::io::Write::write_all(&mut stream, b" ")
            })
        });
        assert!(matches!(crate::observe::now(&mut session), Err(CtlError::NoContact(_))));
        assert!(session.deadline.elapsed() < Duration::from_secs(5));
        Ok(())
    }

    #[test]
    fn only_a_node_that_names_another_cluster_is_foreign() {
        let status = |uuid: Option<&str>| NodeStatus {
            cluster_uuid: uuid.map(str::to_owned),
            cluster: "coracle".to_owned(),
            ..crate::cluster::blank_status()
        };
        for (ours, theirs, expected) in [
            (Some("a"), Some("b"), true),
            (Some("a"), Some("a"), false),
            (None, Some("b"), false), // still joining, or running the previous release
            (Some("a"), None, false),
        ] {
            assert_eq!(foreign(&status(ours), &status(theirs)).is_some(), expected);
        }
    }

    #[test]
    fn the_loopback_of_another_host_is_not_tried() {
        let mut session = Session::new(Vec::new(), Duration::ZERO);
        session.reached.insert(NodeId(1), "tunnel:9001".to_owned());
        let here = member(1, "10.0.0.1:7001", "10.0.0.1:8001", Some("127.0.0.1:9001"));
        let there = member(2, "10.0.0.2:7001", "10.0.0.2:8001", Some("127.0.0.1:9001"));
        let beside = member(3, "10.0.0.1:7011", "10.0.0.1:8011", Some("127.0.0.1:9011"));
        let open = member(4, "10.0.0.4:7001", "10.0.0.4:8001", Some("10.0.0.4:9001"));
        let address = |member| session.address_of(member, Some(&here));
        assert_eq!(address(&here).as_deref(), Ok("tunnel:9001"));
        assert!(address(&there).is_err_and(|reason| reason.contains("--admin 10.0.0.2:PORT")));
        assert_eq!(address(&beside).as_deref(), Ok("127.0.0.1:9011"));
        assert_eq!(address(&open).as_deref(), Ok("10.0.0.4:9001"));
    }

    #[test]
    fn an_admin_port_that_nobody_told_of_is_where_it_is_by_default() {
        let unknown = |client| admin_of(&member(1, client, "h:1", None));
        assert_eq!(unknown("127.0.0.1:7011").as_deref(), Ok("127.0.0.1:9011"));
        assert_eq!(unknown("[::1]:7011").as_deref(), Ok("[::1]:9011"));
        assert!(unknown("h:65000").is_err());
        assert!(unknown("h:1").is_err(), "the member has no client address");
    }
}
