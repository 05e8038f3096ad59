//! Passes the descriptions of older types between nodes.
//!
//! A shard that is created during a rollout must store its values as the old program would. Its leader
//! holds the first command until it has the description of that program's types.
//!
//! | the members | result |
//! |---|---|
//! | one runs the old program, or has a replica of the kind with data | it lends the description |
//! | none of those that answer has it, and one is silent or still reads its data | the shard waits |
//! | all answer that they have none | the shard goes on with the description of the oldest program that they know |

use std::collections::BTreeSet;

use bytes::Bytes;
use coracle_engine::join_all;

use super::{Service, VERSIONS_SINCE};
use crate::catalog::messages::Question;
use crate::client::ClientEnv;
use crate::digests::Digest;
use crate::typed::Descriptions;

/// Gets the descriptions that this node's new shards wait for, until the node stops.
pub(super) async fn borrow<E: ClientEnv>(service: &Service<E>) {
    let versioned = service.host.kinds().into_iter().filter_map(|kind| {
        let known = service.host.app()?.descriptions(&kind).filter(Descriptions::is_versioned)?;
        Some(borrow_for(service, kind, known))
    });
    join_all(versioned).await;
}

async fn borrow_for<E: ClientEnv>(service: &Service<E>, kind: String, mut known: Descriptions) {
    // Only the old program knows the types of a kind without shards. Asking at each start hands them
    // on through a rolling restart.
    let mut unasked = Some(1);
    loop {
        if service.first.view().all_support(VERSIONS_SINCE)
            && let Some(version) = known.take_awaited().or_else(|| unasked.take())
            && known.lacks(version)
            && let Some(members) = service.members().await
        {
            let question = Question::Types { kind: Digest::of(&kind).into(), version };
            let load = |answer: &[u8]| {
                if !answer.is_empty()
                    && let Err(reason) = known.load(answer)
                {
                    tracing::warn!("ignored a node's answer about the kind {kind:?}: {reason}");
                }
                !known.lacks(version)
            };
            if service.client.ask_until(members, (question, service.deadline(1)), load).await {
                // This does not last, because the old program may return.
                known.set_absent(Some(version));
                service.env.sleep(service.election_timeout).await;
                known.set_absent(None);
            }
        }
        service.env.sleep(service.election_timeout / 10).await;
    }
}

/// Returns a description or a stand-in, or an empty answer if this node lacks the kind. Returns `None`
/// while a replica may still come across a description.
pub(super) async fn lend<E: ClientEnv>(
    service: &Service<E>,
    kind: Digest,
    version: u32,
) -> Option<Bytes> {
    let name = service.host.kinds().into_iter().find(|it| Digest::of(it) == kind);
    let known = name.as_ref().and_then(|it| service.host.app()?.descriptions(it));
    let Some((name, known)) = name.zip(known) else { return Some(Bytes::new()) };
    let mut is_reading = false;
    if known.lend(version).is_none() {
        for core in &service.cores {
            let behind =
                core.metrics(false).await?.shards.into_iter().filter(|it| !it.is_caught_up);
            let (behind, all) =
                (BTreeSet::from_iter(behind.map(|it| it.shard)), core.status().await?);
            let directory = service.directory.borrow();
            let is_of_kind = |shard| directory.get(shard).is_some_and(|it| it.kind == name);
            let mut running = all.shards.iter().filter(|it| it.halted.is_none());
            is_reading |= running.any(|it| behind.contains(&it.shard) && is_of_kind(it.shard));
        }
    }
    known
        .lend(version)
        .or_else(|| (!is_reading).then(|| known.lend_stand_in(version)))
        .map(Bytes::from)
}
