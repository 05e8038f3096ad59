//! Passes the descriptions of older types between nodes.
//!
//! A shard that is created during a rollout must store its values as the old program would. Its leader
//! holds the first command until it has the description of that program's types.
//!
//! | the members | result |
//! |---|---|
//! | one has a replica of the kind with data | it lends the description |
//! | none of those that answer has or remembers it, and one is silent or still reads its data | the shard waits |
//! | the kind has no data | the shard starts as under the oldest of their programs. If all run one, it starts as under the one before |
//! | all answer, and one has data from Coracle 0.3 | the shard goes on without |

use std::collections::BTreeMap;

use bytes::Bytes;
use coracle_base::join_all;
use coracle_engine::core::was_checked;
use coracle_shard::machine::digests::Digest;

use super::Service;
use crate::catalog::messages::Question;
use crate::client::ClientEnv;
use crate::typed::Descriptions;

/// Starts the answer of a node without data of the kind. Its offer follows.
const OFFER: &[u8] = b"offer";
/// The answer of a node that has data of the kind, but no description.
const UNDESCRIBED: &[u8] = b"undescribed";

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
    let mut unasked = Some(known.oldest_version());
    loop {
        if let awaited = known.take_awaited()
            && let Some(version) = awaited.or_else(|| unasked.take())
            && known.lacks(version)
            && let Some(members) = service.members().await
        {
            let question = Question::Types { kind: Digest::of(&kind).into(), version };
            let (mut offers, mut has_data) = (Vec::new(), false);
            let load = |answer: &[u8]| {
                if let Some(offer) = answer.strip_prefix(OFFER) {
                    offers.push(offer.to_vec());
                } else if !answer.is_empty() {
                    has_data = true;
                    if answer != UNDESCRIBED
                        && let Err(reason) = known.load(answer)
                    {
                        coracle_wal::log_warn!(
                            "ignored a node's answer about the kind {kind:?}: {reason}"
                        );
                    }
                }
                !known.lacks(version)
            };
            let deadline = service.deadline(1);
            let is_complete = service.client.ask_until(members, (question, deadline), load).await;
            match (has_data, awaited) {
                (true, _) => {}
                (false, None) => known.note_offers(&offers),
                (false, Some(_)) => known.adopt_offer(&offers, is_complete),
            }
            if is_complete && awaited.is_some() {
                // This does not last, because the old program may return.
                known.set_absent(Some(version));
                service.env.sleep(service.election_timeout).await;
                known.set_absent(None);
            }
        }
        service.env.sleep(service.election_timeout / 10).await;
    }
}

/// Returns a description, [`OFFER`] or [`UNDESCRIBED`], or an empty answer if this program lacks the kind.
/// Returns `None` while a replica may still come across a description.
pub(super) async fn lend<E: ClientEnv>(
    service: &Service<E>,
    kind: Digest,
    version: u32,
) -> Option<Bytes> {
    let name = service.host.kinds().into_iter().find(|it| Digest::of(it) == kind);
    let known = name.as_ref().and_then(|it| service.host.app()?.descriptions(it));
    let Some((name, known)) = name.zip(known) else { return Some(Bytes::new()) };
    let (mut is_reading, mut has_data) = (false, false);
    if known.lend(version).is_none() || !known.has_met_any() {
        for core in &service.cores {
            let (metrics, all) = (core.metrics(false).await?.shards, core.status().await?.shards);
            let metrics = BTreeMap::from_iter(metrics.iter().map(|it| (it.shard, it)));
            let directory = service.directory.borrow();
            let is_of_kind = |shard| directory.get(shard).is_some_and(|it| it.kind == name);
            for replica in all.iter().filter(|it| is_of_kind(it.shard)) {
                let running = metrics.get(&replica.shard).filter(|_| replica.halted.is_none());
                is_reading |= running.is_some_and(|it| !it.is_caught_up);
                has_data |= running.copied().is_none_or(was_checked);
            }
        }
    }
    let answer = match known.lend(version) {
        Some(description) if known.has_met_any() || is_reading || has_data => description,
        None if is_reading => return None,
        None if has_data => UNDESCRIBED.to_vec(),
        _ => [OFFER, &known.offer()].concat(),
    };
    Some(answer.into())
}
