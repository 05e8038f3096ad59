//! Carries out the writes and reads of a request, with the types of their machine.

use std::collections::BTreeMap;

use bytes::Bytes;
use coracle_codec::format::{Shape, foreign};
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use serde_json::value::RawValue;

use super::failure::{Failure, to_json};
use super::limits::{BATCH_MAX, BATCH_REPLY_BYTES_MAX, READS_MAX};
use super::shards::{Shards, Target};
use crate::call::Call;
use crate::handle::{Error, Shard};
use crate::typed::machine::Machine;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Verb {
    Write,
    Read,
}

/// A command or a query, for one shard.
#[derive(Clone)]
pub(super) struct Request {
    pub(super) target: Target,
    pub(super) id: Option<String>,
    pub(super) json: Bytes,
}

pub(super) type Outcome = Result<Box<RawValue>, Failure>;

/// The shards of a kind, without the type of its machine.
pub(super) trait Calls: Send + Sync {
    /// Starts all `requests` in their order, and returns the outcome of each.
    fn run<'a>(&'a self, verb: Verb, requests: &'a [Request]) -> BoxFuture<'a, Vec<Outcome>>;
}

/// Like [`Calls::run`], but follows a name that has passed from a deleted shard to a new one.
pub(super) async fn run(calls: &dyn Calls, verb: Verb, requests: &[Request]) -> Vec<Outcome> {
    let mut outcomes = calls.run(verb, requests).await;
    let is_deleted = |at: &usize| outcomes[*at].as_ref().is_err_and(|failure| failure.is_deleted);
    let missed = Vec::from_iter((0..requests.len()).filter(is_deleted));
    if !missed.is_empty() {
        let again = Vec::from_iter(missed.iter().map(|at| requests[*at].clone()));
        for (at, outcome) in missed.into_iter().zip(calls.run(verb, &again).await) {
            outcomes[at] = outcome;
        }
    }
    outcomes
}

pub(super) struct TypedCalls<M> {
    shards: Shards<M>,
    command: Shape,
    query: Shape,
}

impl<M: Machine> TypedCalls<M> {
    pub(super) fn new(shards: Shards<M>) -> Self {
        Self { shards, command: Shape::of::<M::Command>(), query: Shape::of::<M::Query>() }
    }

    fn start(
        &self,
        verb: Verb,
        shard: &Shard<M>,
        Request { id, json, .. }: &Request,
    ) -> Result<Call<M::Reply, Error<M::Error>>, Failure> {
        if verb == Verb::Read {
            let query = foreign::parse_json(json, &self.query).map_err(Failure::bad_request)?;
            return Ok(shard.read(&query));
        }
        let command = foreign::parse_json(json, &self.command).map_err(Failure::bad_request)?;
        Ok(match id {
            Some(id) => shard.write_with_id(id, &command),
            None => shard.write(&command),
        })
    }

    async fn run_all(&self, verb: Verb, requests: &[Request]) -> Vec<Outcome> {
        // No call starts before all shards are found, so that a lookup cannot change their order.
        let shards = match requests {
            [only] => vec![self.shards.find(&only.target).await],
            _ => {
                Box::pin(
                    self.shards.find_all(&Vec::from_iter(requests.iter().map(|it| &it.target))),
                )
                .await
            }
        };
        // A session bounds the replies to writes, but nothing else would bound those to reads.
        let window = if verb == Verb::Read { READS_MAX } else { BATCH_MAX };
        let (mut outcomes, mut bytes) = (Vec::with_capacity(requests.len()), 0);
        let mut outages = BTreeMap::new();
        for (shards, requests) in shards.chunks(window).zip(requests.chunks(window)) {
            let mut started = Vec::with_capacity(requests.len());
            for (shard, request) in shards.iter().zip(requests) {
                started.push(match shard {
                    Ok(_) if bytes > BATCH_REPLY_BYTES_MAX => Err(too_much()),
                    // Each window would wait for its timeout again.
                    Ok(shard) if let Some(failure) = outages.get(&shard.id()) => {
                        Err(Failure::clone(failure))
                    }
                    Ok(shard) => self.start(verb, shard, request),
                    Err(failure) => Err(failure.clone()),
                });
            }
            for ((call, shard), request) in started.into_iter().zip(shards).zip(requests) {
                let outcome = match call {
                    Ok(call) => outcome_of::<M>(call.await, &mut bytes),
                    Err(failure) => Err(failure),
                };
                match (&outcome, shard) {
                    (Err(failure), _) if failure.is_deleted => self.shards.forget(&request.target),
                    (Err(failure), Ok(shard)) if failure.is_retryable() => {
                        outages.insert(shard.id(), failure.clone());
                    }
                    _ => {}
                }
                outcomes.push(outcome);
            }
        }
        outcomes
    }
}

/// Converts a result, and adds its size to the `bytes` of the earlier ones.
fn outcome_of<M: Machine>(result: Result<M::Reply, Error<M::Error>>, bytes: &mut usize) -> Outcome {
    let is_full = *bytes > BATCH_REPLY_BYTES_MAX;
    let outcome = match result {
        Ok(_) if is_full => Err(too_much()),
        Ok(reply) => to_json(&reply).map_err(|reason| Failure::reply_lost(&reason)),
        Err(Error::Refused(_)) if is_full => Err(Failure::refused(None)),
        Err(error) => Err(Failure::of(error)),
    };
    *bytes += outcome.as_ref().map_or_else(Failure::error_bytes, |reply| reply.get().len());
    outcome
}

fn too_much() -> Failure {
    Failure::reply_lost(&format!(
        "the replies of its batch exceed {} MiB",
        BATCH_REPLY_BYTES_MAX >> 20
    ))
}

impl<M: Machine> Calls for TypedCalls<M> {
    fn run<'a>(&'a self, verb: Verb, requests: &'a [Request]) -> BoxFuture<'a, Vec<Outcome>> {
        self.run_all(verb, requests).boxed()
    }
}
