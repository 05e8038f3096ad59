//! Reads a JSON file of results, and refuses runs that failed or measured nothing.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, Read as _};
use std::path::Path;

use serde::Deserialize as _;
use serde_json::{Map, Value};
use thiserror::Error;

use super::figures::{self, Figures, Unit, request_counts};
use crate::environment::{Environment, quoted};

/// The size of the largest file that is read.
const FILE_BYTES_MAX: u64 = 256 << 20;
/// Top-level keys that hold options. All keys of an object `asked` do so too.
const OPTION_KEYS: [&str; 17] = [
    "cluster",
    "rate",
    "nodes",
    "cores",
    "shards",
    "value_bytes",
    "in_flight",
    "batch",
    "via",
    "created",
    "mib",
    "keys",
    "deleted",
    "scenario",
    "settings",
    "sync",
    "o_direct",
];
/// Flags that only name a file for the results.
const OUTPUT_FLAGS: [&str; 4] = ["--json", "--html", "--beside", "--hdr-log"];

/// The reason why a file cannot be compared.
#[derive(Debug, Error)]
pub enum Unusable {
    /// The file cannot be read.
    #[error("cannot be read: {0}")]
    Read(#[from] io::Error),
    /// The file has another format.
    #[error("is not JSON ({0}); write results with --json")]
    NotJson(#[from] serde_json::Error),
    /// The file has no figures.
    #[error("holds no results of coracle-bench; write results with --json")]
    NoResults,
    /// The run failed.
    #[error("comes from a failed run ({0}); repeat the run")]
    Failed(String),
    /// The run was stopped early.
    #[error("comes from an interrupted run; repeat the run")]
    Interrupted,
    /// No request of the run succeeded.
    #[error("comes from a run that measured nothing; repeat the run")]
    Empty,
}

/// The results of a valid run.
#[derive(Debug)]
pub struct Results {
    /// The measurements.
    pub figures: Figures,
    /// The options that the file records, by name.
    pub options: BTreeMap<String, String>,
    /// The environment, if the file records it.
    pub environment: Option<Environment>,
    /// The number of requests that failed.
    pub failed_requests: u64,
}

impl Results {
    /// Reads a file.
    pub fn read(path: &Path) -> Result<Self, Unusable> {
        let mut bytes = Vec::new();
        File::open(path)?.take(FILE_BYTES_MAX).read_to_end(&mut bytes)?;
        Self::new(&serde_json::from_slice(&bytes)?)
    }

    /// Checks and interprets the content of a file.
    pub fn new(json: &Value) -> Result<Self, Unusable> {
        // In a list, each row describes the run.
        let run = json.get(0).unwrap_or(json);
        if run["interrupted"] == true {
            return Err(Unusable::Interrupted);
        }
        if let Some(reason) = failure(run) {
            return Err(Unusable::Failed(reason));
        }
        let (figures, counts) = (figures::find(json), request_counts(run));
        let mut judged = figures.values().filter(|figure| !figure.is_baseline).peekable();
        if judged.peek().is_none() {
            return Err(if figures.is_empty() { Unusable::NoResults } else { Unusable::Empty });
        }
        if counts.is_some_and(|(ok, _)| ok == 0.0)
            || judged.any(|figure| figure.unit == Unit::Rate && figure.value <= 0.0)
        {
            return Err(Unusable::Empty);
        }
        let environment = Environment::deserialize(&run["environment"]).ok();
        let options = options(run, environment.as_ref());
        let failed_requests = counts.map_or(0, |(_, failed)| failed as u64);
        Ok(Self { figures, options, environment, failed_requests })
    }
}

/// Returns the reason why `run` failed. Results that went through a pipe have no `error`,
/// so the counts are checked as well.
fn failure(run: &Value) -> Option<String> {
    if let Some(error) = run["error"].as_str() {
        return Some(error.to_owned());
    }
    let mut violations = run["violations"].as_object().into_iter().flat_map(Map::values);
    if violations.any(|count| *count != 0) || run["misplaced"].as_u64() > Some(0) {
        return Some("its check found wrong values".to_owned());
    }
    if let (Some(acknowledged), None) = (run["committed_ever"].as_u64(), run.get("environment")) {
        let most = acknowledged.saturating_add(run["unknown_outcomes"].as_u64().unwrap_or(0));
        if !run["applied"].as_u64().is_some_and(|count| (acknowledged..=most).contains(&count)) {
            return Some("the applied commands do not match the acknowledged ones".to_owned());
        }
    }
    let mut targets = run["targets"].as_array().into_iter().flatten();
    let unmeasured = targets.find(|target| target["figure"].is_null())?;
    Some(format!("{} was not measured", unmeasured["what"]))
}

fn options(run: &Value, environment: Option<&Environment>) -> BTreeMap<String, String> {
    let asked = [&run["asked"], &run["sweep"]["asked"]].into_iter().filter_map(Value::as_object);
    let asked = asked.flatten().map(|(key, value)| (key.as_str(), value));
    let listed = OPTION_KEYS.into_iter().filter_map(|key| Some((key, run.get(key)?)));
    let mut options = BTreeMap::from_iter(
        asked.chain(listed).map(|(key, value)| (key.to_owned(), value.to_string())),
    );
    if let Some(environment) = environment {
        options.insert("command line".to_owned(), arguments(&environment.command_line));
    }
    options
}

/// Returns the arguments that can affect the results, with the flags in alphabetical order.
fn arguments(command_line: &[String]) -> String {
    let parts = |word: &str| if word.starts_with("--") { 2 } else { 1 };
    let words = command_line.iter().skip(1).flat_map(|word| word.splitn(parts(word), '='));
    let (mut groups, mut words) = (vec![String::new()], words.peekable());
    while let Some(word) = words.next() {
        if OUTPUT_FLAGS.contains(&word) {
            words.next();
        } else if word.starts_with("--") {
            let value = words.next_if(|next| !next.starts_with("--"));
            groups.push(value.map_or(word.to_owned(), |value| format!("{word} {}", quoted(value))));
        } else {
            groups[0] += &format!(" {}", quoted(word));
        }
    }
    groups.sort();
    format!("`{}`", groups.join(" ").trim())
}
