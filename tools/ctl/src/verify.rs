//! `verify`: compares the whole states of the replicas, with an exit code for scripts.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

use coracle::admin::limits::WAIT_MAX;
use coracle::admin::protocol::{Answer, FailureKind, Request};
use coracle::admin::verify::{Comparison, Verdict};
use coracle::{NodeId, ShardId};
use coracle_health::{NameMap, Names, Observation, assess, text};
use indicatif::ProgressBar;
use serde_json::{Value, json};

use super::args::{Shards, VerifyArgs};
use super::session::Session;
use super::show::{count_of, paragraph, printable, with_name};
use super::{CtlError, Done, names, observe};

/// The exit code if no replicas differ, but not all were compared.
const INCOMPLETE: u8 = 3;
/// The exit code if replicas differ.
const DIFFERENT: u8 = 4;

/// Maximum number of findings in the text. The JSON has all.
const LINES_MAX: usize = 64;

/// Returns the output and the exit code.
pub(super) fn run(
    session: &mut Session,
    args: &VerifyArgs,
    as_json: bool,
) -> Result<(Done, u8), CtlError> {
    let (cluster, observation) = observe::now(session)?;
    let mut shards = choose(&observation, args.shards.as_ref(), "compare")?;
    // Shards without a leader come last, because they may end the run.
    let unavailable = assess(&observation).unavailable_shards;
    shards.sort_by_key(|shard| unavailable.binary_search(shard).is_ok());
    let mut results = compare(session, cluster.contact, &shards, args.parallel.into())?;
    results.sort_by_key(|result| result.shard);
    session.renew();
    Ok(output(&results, as_json, names::look_up(session, cluster.contact)))
}

/// Returns the `wanted` shards, or all that any node knows, except the catalog.
pub(super) fn choose(
    observation: &Observation,
    wanted: Option<&Shards>,
    verb: &str,
) -> Result<Vec<u32>, CtlError> {
    let mut known: BTreeSet<u32> = (0..observation.shards).collect();
    for report in observation.reports.values().flatten() {
        known.extend(report.replicas.iter().flat_map(|replicas| &replicas.shards));
        known.extend(report.absent_shards.iter().flatten());
    }
    known.remove(&ShardId::CATALOG.0);
    let Some(Shards(wanted)) = wanted else { return Ok(Vec::from_iter(known)) };
    let find = |shard: &ShardId| {
        let message = || format!("there is no shard {shard} to {verb}; see coraclectl shards");
        known.get(&shard.0).copied().ok_or_else(|| CtlError::Unfit(message()))
    };
    wanted.iter().map(find).collect()
}

/// Compares `parallel` shards at a time, through `node`. Stops early if a whole group times out,
/// because thousands more may follow.
fn compare(
    session: &Session,
    node: NodeId,
    shards: &[u32],
    parallel: usize,
) -> Result<Vec<Comparison>, CtlError> {
    let silent = |reason| CtlError::NoAnswer { node, reason };
    let mut admin = session.connect(node).map_err(|error| silent(error.to_string()))?;
    let (mut results, wait) = (Vec::new(), session.timeout().min(WAIT_MAX));
    let mut obstacle = "the shards before them timed out".to_owned();
    let progress = ProgressBar::new(shards.len() as u64);
    for group in shards.chunks(parallel) {
        let began = Instant::now();
        let answers = match admin.call(Request::Verify(group.to_vec()), wait) {
            Ok(Answer::Verify(answers)) => answers,
            Ok(_) => return Err(silent(admin.unexpected().to_string())),
            Err(error) if error.kind() == FailureKind::Invalid => {
                return Err(CtlError::Refused(error.to_string()));
            }
            Err(error) => {
                obstacle = error.to_string();
                break;
            }
        };
        let has_failed = answers.iter().all(|it| it.verdict == Verdict::Failed);
        results.extend(answers);
        progress.set_position(results.len() as u64);
        if has_failed && began.elapsed() > wait / 2 {
            break;
        }
    }
    progress.finish_and_clear();
    let rest = shards.iter().skip(results.len());
    results.extend(rest.map(|shard| Comparison::failed(*shard, obstacle.clone())));
    Ok(results)
}

fn output(
    results: &[Comparison],
    as_json: bool,
    look_up: impl FnOnce(&[u32]) -> NameMap,
) -> (Done, u8) {
    let count = |verdict| results.iter().filter(|it| it.verdict == verdict).count();
    let (equal, different) = (count(Verdict::Equal), count(Verdict::Different));
    let (verdict, code, summary) = match (different, results.len() - equal) {
        (0, 0) => ("equal", 0, format!("All replicas are equal in {equal}")),
        (0, rest) => {
            ("incomplete", INCOMPLETE, format!("Not all replicas were compared in {rest}"))
        }
        _ => ("different", DIFFERENT, format!("Replicas differ in {different}")),
    };
    if as_json {
        let names = Names::of(results.iter().map(|it| it.shard), look_up);
        let shards =
            Vec::from_iter(results.iter().map(|it| with_name(json!(it), it.shard, &names)));
        let json = json!({"verdict": verdict, "shards": shards});
        return (Done { text: String::new(), json }, code);
    }
    let mut findings = BTreeMap::<_, Vec<_>>::new();
    for result in results.iter().filter(|it| it.verdict != Verdict::Equal) {
        let key = (result.verdict != Verdict::Different, describe(result));
        findings.entry(key).or_default().push(result.shard);
    }
    let mut findings = Vec::from_iter(findings);
    findings.sort_by_key(|((is_minor, _), shards)| (*is_minor, shards[0]));
    let more = findings.len().saturating_sub(LINES_MAX);
    let mut lines = Names::render(look_up, |names| {
        let shown = findings.iter().take(LINES_MAX);
        Vec::from_iter(shown.map(|((_, it), ids)| format!("{}: {it}", names.shards(ids.clone()))))
    });
    lines.extend((more > 0).then(|| format!("and {more} more; see --json")));
    let advice = "\nFix the state machine, rebuild the odd replicas, and run this command again.";
    lines.extend((different > 0).then(|| advice.to_owned()));
    let all = count_of(results.len(), "shard");
    let text = format!("{verdict}: {summary} of {all}.\n{}", paragraph(&lines));
    (Done { text, json: Value::Null }, code)
}

fn describe(result: &Comparison) -> String {
    let Comparison { verdict, index, odd, missing, error, .. } = result;
    if *verdict == Verdict::NoDigest {
        return "not compared: the state machine provides no digest; implement `digest`".to_owned();
    }
    let odd =
        index.filter(|_| !odd.is_empty()).map(|at| format!("at index {at}, {}", text::odd(odd)));
    let causes = "down, suspended, damaged, too slow, or another version than the leader";
    let missing =
        (!missing.is_empty()).then(|| format!("{} not compared ({causes})", text::nodes(missing)));
    let error = error.as_ref().map(|error| format!("not compared: {}", printable(error)));
    Vec::from_iter([odd, missing, error].into_iter().flatten()).join("; ")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_text_for_100_000_findings_is_short() {
        let results = Vec::from_iter(
            (1_000_001..=1_100_000).map(|id| Comparison::failed(id, id.to_string())),
        );
        let (done, _) = output(&results, false, |ids| {
            assert_eq!(ids.len(), LINES_MAX);
            [(1_000_001, "orders".to_owned())].into()
        });
        assert!(done.text.len() < 4000 && done.text.contains(r#"shard 1000001 ("orders"): "#));
    }
}
