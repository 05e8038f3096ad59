//! Decides what an application's certificate may do on the peer port.
//!
//! [`needs`] lists the requests that an application can make at all, so a new kind is denied until it
//! is added there. Requests name shards by id, so each core caches the names that it has had to check.
//!
//! A machine chooses the targets of its messages as it applies a command, when the certificate is no
//! longer known. A prefix therefore holds only if its certificate cannot write to a shard that sends.

use std::cell::RefCell;
use std::collections::HashMap;
use std::sync::Arc;

use bytes::Bytes;
use coracle_base::ShardId;
use coracle_engine::core::{Decision, Guard};
use coracle_engine::limits::CREATED_SHARDS_MAX;
use coracle_engine::transport::wire::client::{Operation, Request};
use coracle_io::refusals::Refusals;
use coracle_io::tls::{Denials, Rights};
use coracle_shard::apply::inspection::Inspection;
use coracle_shard::services::mail;
use coracle_shard::services::mail::is_mail;
use futures_util::future::LocalBoxFuture;

use crate::app::App;
use crate::catalog::messages::{Command, Query, Question, decode, encode};
use crate::client::{CatalogClient, ClientEnv, Fate, Scoped};
use crate::limits::GUARD_LOOKUP_TIMEOUT;
use crate::shards::GroupName;

#[derive(Clone, Copy)]
enum Action {
    Read,
    Write,
    Manage,
}

/// The object of a request.
enum Target {
    /// Nothing that belongs to a shard.
    Cluster,
    Shard(ShardId),
    Name(String),
}

/// Returns what `request` needs, or `None` if it is for operators and nodes only. Narrows a query of
/// the catalog to the names that `rights` cover.
fn needs(rights: Rights<'_>, request: &mut Request) -> Option<(Action, Target)> {
    const CATALOG: ShardId = ShardId::CATALOG;
    let of_shard = |action, shard| (shard != CATALOG).then_some((action, Target::Shard(shard)));
    let managed = |id| (Action::Manage, Target::Shard(ShardId(id)));
    match request {
        Request::Describe
        | Request::Layers
        | Request::ReportProgress
        | Request::Probe(_)
        | Request::HasGates
        | Request::Gate(CATALOG)
        | Request::Through(_)
        | Request::Application
        | Request::Cancel => Some((Action::Read, Target::Cluster)),
        Request::Catalog(question) => match decode(question)? {
            Question::Describe => Some((Action::Read, Target::Cluster)),
            Question::Inspect(id) => of_shard(Action::Read, ShardId(id)),
            Question::AwaitLeader(id) | Question::AwaitDeletion(id) => Some(managed(id)),
            Question::Types { .. } => None,
        },
        Request::Propose(CATALOG, command) => match decode(command)? {
            Command::Create { name, plan } => {
                let is_reserved =
                    GroupName::of_member(&name).is_some_and(|it| it.name != plan.kind);
                (!plan.is_restored() && !is_reserved)
                    .then_some((Action::Manage, Target::Name(name)))
            }
            Command::Activate(id)
            | Command::Abandon(id)
            | Command::Delete(id)
            | Command::DeleteClosed { id, .. } => Some(managed(id)),
            Command::Open | Command::Adopt { .. } | Command::Cancel(_) => None,
        },
        Request::Query(CATALOG, query) | Request::QueryReplica(CATALOG, query, _) => {
            Some((Action::Read, narrow(rights, query)?))
        }
        Request::Propose(shard, entry)
            if is_mail(entry) && *entry == mail::Entry::Close.to_payload() =>
        {
            of_shard(Action::Manage, *shard)
        }
        Request::Query(shard, query)
            if is_mail(query) && *query == mail::Question::Summary.to_payload() =>
        {
            of_shard(Action::Manage, *shard)
        }
        // Only couriers and operators may speak for a shard's messages.
        Request::Propose(shard, entry) => {
            of_shard(Action::Write, *shard).filter(|_| !is_mail(entry))
        }
        Request::Round(shard, Operation::Propose, entries) | Request::Calls(shard, entries) => {
            of_shard(Action::Write, *shard).filter(|_| !entries.iter().any(is_mail))
        }
        Request::Batch(shard, batch) => {
            of_shard(Action::Write, *shard).filter(|_| !batch.commands().iter().any(is_mail))
        }
        Request::Query(shard, query) | Request::QueryReplica(shard, query, _) => {
            of_shard(Action::Read, *shard).filter(|_| is_for_applications(query))
        }
        Request::Round(shard, Operation::Query | Operation::QueryReplica(_), queries) => {
            of_shard(Action::Read, *shard).filter(|_| queries.iter().all(is_for_applications))
        }
        Request::Revoke(CATALOG, _) => Some((Action::Manage, Target::Cluster)),
        Request::Gate(shard) | Request::Revoke(shard, _) => of_shard(Action::Write, *shard),
        Request::ReadLog(shard, _) => of_shard(Action::Read, *shard),
        _ => None,
    }
}

fn is_for_applications(query: &[u8]) -> bool {
    Inspection::decode(query).is_none()
        && matches!(mail::Question::from_payload(query), None | Some(mail::Question::Refusals(_)))
}

fn narrow(rights: Rights<'_>, query: &mut Bytes) -> Option<Target> {
    match decode(query)? {
        Query::Find(name) => return Some(Target::Name(name)),
        Query::ListAfter(after) if rights.has_prefixes() => {
            let prefixes = rights.prefixes().map(str::to_owned).collect();
            *query = encode(&Query::ListWithin { after, prefixes });
        }
        Query::ListAfter(_) => {}
        Query::ListSince { from, .. } => {
            let prefixes = rights.prefixes().map(str::to_owned).collect();
            *query = encode(&Query::ListSince { from, prefixes });
        }
        Query::DeletedOfKind { ids, kind, .. } => {
            let prefixes = rights.prefixes().map(str::to_owned).collect();
            *query = encode(&Query::DeletedOfKind { ids, kind, prefixes });
        }
        Query::Changes { next, .. } => *query = encode(&Query::HasReached(next)),
        _ => return None,
    }
    Some(Target::Cluster)
}

/// The facts about a created shard that decisions depend on.
struct Known {
    name: String,
    /// Whether its machine can send messages.
    sends: bool,
}

/// The created shards that have been looked up. A deleted one is `None`.
type Names = HashMap<ShardId, Option<Known>>;

fn decide(rights: Rights<'_>, request: &mut Request, names: &Names) -> Decision {
    let deny = |why: &str| Decision::Deny(format!("permission denied: this certificate {why}"));
    let Some((action, target)) = needs(rights, request) else {
        return deny("is an application's, and this request is for operators and nodes");
    };
    let is_covered = match &target {
        // A client needs these answers to connect, and thus to learn of a flaw.
        Target::Cluster
            if !matches!(
                request,
                Request::Query(..) | Request::QueryReplica(..) | Request::Revoke(..)
            ) =>
        {
            return Decision::Allow;
        }
        _ if rights.flaw().is_some() => return deny(rights.flaw().unwrap_or_default()),
        _ if matches!(action, Action::Write) && !rights.may_write() => {
            return deny("may only read");
        }
        _ if matches!(action, Action::Manage) && !rights.may_manage_shards() => {
            return deny("may not create or delete shards");
        }
        Target::Cluster => true,
        Target::Name(name) => rights.covers(name),
        Target::Shard(_) if !rights.has_prefixes() => true,
        Target::Shard(shard) if *shard <= ShardId::CATALOG => false,
        Target::Shard(shard) => match names.get(shard) {
            // The request then fails, and tells the client of the deletion.
            Some(None) => true,
            Some(Some(known)) if !rights.covers(&known.name) => false,
            Some(Some(known)) => {
                if known.sends && matches!(action, Action::Write) && !rights.may_send_anywhere() {
                    return deny(
                        "has a prefix, and the shard can send messages beyond it: writing needs \
                         the right send-anywhere, or a kind that is registered with \
                         `Kind::without_messages`",
                    );
                }
                true
            }
            None => return Decision::LookUp(*shard),
        },
    };
    match is_covered {
        true => Decision::Allow,
        false => deny(&format!(
            "is limited to the shards whose names start with one of {:?}",
            Vec::from_iter(rights.prefixes())
        )),
    }
}

/// The guard of one core.
pub(super) struct CoreGuard<E: ClientEnv> {
    env: E,
    catalog: CatalogClient<Scoped<E>>,
    app: App,
    names: RefCell<Names>,
    denials: Arc<Denials>,
    refusals: RefCell<Refusals>,
}

impl<E: ClientEnv> CoreGuard<E> {
    /// `address` is that of the node's first peer port.
    pub(super) fn new(env: E, address: (String, u16), app: App, denials: Arc<Denials>) -> Self {
        let catalog = CatalogClient::with_seed(env.clone(), address);
        Self { env, catalog, app, names: RefCell::default(), denials, refusals: RefCell::default() }
    }
}

impl<E: ClientEnv> Guard for CoreGuard<E> {
    fn check(&self, rights: &[u8], request: &mut Request) -> Decision {
        let rights = Rights(rights);
        let decision = decide(rights, request, &self.names.borrow());
        if let Decision::Deny(reason) = &decision {
            self.denials.count_request();
            self.refusals.borrow_mut().report_request(rights.name(), reason);
        }
        decision
    }

    fn look_up(&self, shard: ShardId) -> LocalBoxFuture<'_, ()> {
        Box::pin(async move {
            let deadline = self.env.instant() + GUARD_LOOKUP_TIMEOUT;
            let known = match self.catalog.fate_of(shard, deadline).await {
                Ok(Fate::Named(name, spec)) => {
                    Some(Known { name, sends: self.app.sends_from(&spec) })
                }
                Ok(Fate::Deleted) => None,
                Ok(Fate::Unassigned) | Err(_) => return,
            };
            let mut names = self.names.borrow_mut();
            // Only the names of deleted shards can take it past this size.
            if names.len() > CREATED_SHARDS_MAX {
                names.clear();
            }
            names.insert(shard, known);
        })
    }
}

impl<E: ClientEnv> std::fmt::Debug for CoreGuard<E> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("CoreGuard").finish_non_exhaustive()
    }
}
