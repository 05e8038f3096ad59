//! Finds the figures that can be compared in the JSON of any command.
//!
//! The name of a key gives its unit, and whether more or less is better. A figure is named by its
//! path, in which the rows of a list are identified by their labels.

use std::collections::BTreeMap;

use serde_json::{Map, Value};

use crate::report::{grouped, median, micros};

/// Keys that are not compared: options, details, duplicates, and extremes that are mostly noise.
const SKIPPED: [&str; 18] = [
    "asked",
    "settings",
    "log_memory_mib",
    "environment",
    "progress",
    "steps",
    "parts",
    "methods",
    "median",
    "service",
    "p90_us",
    "p999_us",
    "max_us",
    "longest_pause_ms",
    "tool_cpu_seconds",
    "p50_over_raw_us",
    "bound_us",
    "commit_bound_us",
];
/// Keys that identify a row of a list.
const LABELS: [&str; 6] = ["name", "case", "way", "beside", "what", "in_flight"];
/// The ends of the keys of other figures of which less is better.
const COSTS: [&str; 5] =
    ["cpu_percent", "bytes_per_replica", "_replica_kib", "_backup_kib", "_memory_mib"];
/// The raw rates in a round of `transfer`.
const RAW_RATES: [&str; 4] = ["read", "write", "read_and_write", "loopback"];
/// Outages that differ by less are equal, because a harmless fault has one of a few milliseconds.
const OUTAGE_RESOLUTION_SECONDS: f64 = 0.05;

/// The figures of a run, by name.
pub type Figures = BTreeMap<String, Figure>;

/// The unit of a figure.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Unit {
    /// Events or MiB per second.
    Rate,
    /// A time, with the number of microseconds in its unit.
    Time(f64),
    /// Any other number of which more is better.
    Score,
    /// Any other number of which less is better.
    Cost,
}

impl Unit {
    fn of(key: &str) -> Option<Self> {
        let has = |word| key.split('_').any(|part| part == word);
        if key.ends_with("per_second") || key.ends_with("per_s") || key == "pull" {
            Some(Self::Rate)
        } else if has("us") {
            Some(Self::Time(1.0))
        } else if key.ends_with("_ms") {
            Some(Self::Time(1e3))
        } else if key.ends_with("_seconds") || key.ends_with("_s") {
            Some(Self::Time(1e6))
        } else if COSTS.iter().any(|end| key.ends_with(end)) || has("rss") {
            Some(Self::Cost)
        } else {
            None
        }
    }

    /// Returns true if a higher value is better.
    pub fn is_gain(self) -> bool {
        matches!(self, Self::Rate | Self::Score)
    }

    /// Formats a value.
    pub fn show(self, value: f64) -> String {
        match self {
            Self::Time(us) if value * us < 10.0 => format!("{:.2} us", value * us),
            Self::Time(us) => micros(value * us),
            _ if value < 1000.0 => format!("{value:.2}"),
            _ => grouped(value.round() as u64),
        }
    }
}

/// One measured quantity.
#[derive(Debug)]
pub struct Figure {
    /// The result.
    pub value: f64,
    /// The results of the individual seconds or rounds, if they are known.
    pub samples: Vec<f64>,
    /// The smallest difference that the measurement can detect, if that is significant.
    pub resolution: Option<f64>,
    /// The unit of the value and the samples.
    pub unit: Unit,
    /// Whether the figure measures the machine rather than the system under test.
    pub is_baseline: bool,
}

/// Returns the figures in `results`.
pub fn find(results: &Value) -> Figures {
    let mut figures = Figures::new();
    visit(results, &Place::default(), &mut figures);
    figures
}

/// Returns the numbers of successful and failed requests, if `run` has them and is not a sweep.
pub fn request_counts(run: &Value) -> Option<(f64, f64)> {
    let ok = run["ok"].as_f64().or(run["committed"].as_f64())?;
    let errors = run["errors"].as_object().into_iter().flat_map(Map::values);
    let failed = run["failed"].as_f64().unwrap_or_else(|| errors.filter_map(Value::as_f64).sum());
    (!run["sweep"].is_object()).then_some((ok, failed))
}

/// A position in the JSON.
#[derive(Clone, Default)]
struct Place {
    name: String,
    is_baseline: bool,
}

impl Place {
    fn enter(&self, key: &str) -> Self {
        let name = if self.name.is_empty() { key.into() } else { format!("{}.{key}", self.name) };
        let is_raw = key.split(['_', ' ', ',']).next() == Some("raw") || RAW_RATES.contains(&key);
        let is_baseline = self.is_baseline || is_raw || key == "floor" || key.ends_with("baseline");
        Self { name, is_baseline }
    }

    fn add(self, value: f64, samples: Vec<f64>, unit: Unit, figures: &mut Figures) {
        let Self { name, is_baseline } = self;
        figures.insert(name, Figure { value, samples, resolution: None, unit, is_baseline });
    }

    fn add_median(self, samples: Vec<f64>, unit: Unit, figures: &mut Figures) {
        if let Some(value) = median(samples.iter().copied()) {
            self.add(value, samples, unit, figures);
        }
    }
}

fn visit(value: &Value, place: &Place, figures: &mut Figures) {
    for row in value.as_array().into_iter().flatten() {
        let label = |key: &&str| row.get(key).map(|label| label.to_string().replace('"', ""));
        let labels = Vec::from_iter(LABELS.iter().filter_map(label));
        if !labels.is_empty() {
            let mut place = place.enter(&labels.join(", "));
            place.is_baseline |= row["baseline"] == true;
            visit(row, &place, figures);
        }
    }
    // The percentiles of an empty histogram are zeros, which would look like an improvement.
    let Some(object) = value.as_object().filter(|_| value["count"] != 0) else { return };
    add_outages(value, place, figures);
    if value["sweep"].is_object() {
        // The other figures describe only one of the sweep's loads.
        return visit_sweep(&value["sweep"], &place.enter("sweep"), figures);
    }
    for (key, item) in object.iter().filter(|(key, _)| !SKIPPED.contains(&key.as_str())) {
        match (key.as_str(), item) {
            ("rounds", Value::Array(rounds)) => visit_rounds(rounds, place, figures),
            ("seconds", Value::Array(times)) => {
                let samples = times.iter().filter_map(Value::as_f64).collect();
                place.enter(key).add_median(samples, Unit::Time(1e6), figures);
            }
            (_, Value::Number(number)) => {
                if let (Some(number), Some(unit)) = (number.as_f64(), unit_in(value, key)) {
                    place.enter(key).add(number, Vec::new(), unit, figures);
                }
            }
            _ => visit(item, &place.enter(key), figures),
        }
    }
    if let Some((ok, failed)) = request_counts(value).filter(|(ok, _)| *ok > 0.0) {
        let percent = 100.0 * ok / (ok + failed);
        place.enter("successful_percent").add(percent, Vec::new(), Unit::Score, figures);
    }
    add_timeline(value, place, figures);
}

fn visit_sweep(sweep: &Value, place: &Place, figures: &mut Figures) {
    visit(sweep, place, figures);
    if let Some(best) = figures.get_mut(&place.enter("best_per_second").name) {
        let steps = sweep["steps"].as_array().into_iter().flatten();
        let gap =
            steps.filter_map(|it| Some(it["rate"].as_f64()? - best.value)).find(|it| *it > 0.0);
        // Rates are rounded down, so equal steps can differ by one.
        best.resolution = gap.or(sweep["steps"][0]["rate"].as_f64()).map(|step| step + 1.0);
    }
}

/// Adds the outage of each fault.
fn add_outages(run: &Value, place: &Place, figures: &mut Figures) {
    for (number, fault) in (1..).zip(run["faults"].as_array().into_iter().flatten()) {
        let place = place.enter(&format!("fault {number}"));
        visit(fault, &place, figures);
        if let Some(outage) = figures.get_mut(&place.enter("outage_seconds").name) {
            outage.resolution = Some(OUTAGE_RESOLUTION_SECONDS);
        }
    }
}

/// Returns the unit of `key`, including the keys whose meaning depends on their `object`.
fn unit_in(object: &Value, key: &str) -> Option<Unit> {
    match (key, object["rule"].as_str()) {
        ("figure", Some("at-least")) => Some(Unit::Score),
        ("figure", Some("at-most")) => Some(Unit::Cost),
        // These repeat `mib_per_s` and the percentiles.
        ("per_s", _) => None,
        ("mean_us", _) if object.get("p50_us").is_some() => None,
        // Elsewhere, `seconds` is the length of a run. Here it is the time of a failover.
        ("seconds", _) if object.get("terms").is_some() => Some(Unit::Time(1e6)),
        _ if RAW_RATES.contains(&key) && object.get("pull").is_some() => Some(Unit::Rate),
        _ => Unit::of(key.trim_end_matches("_baseline")),
    }
}

/// Adds the median of each figure over repeated measurements.
fn visit_rounds(rounds: &[Value], place: &Place, figures: &mut Figures) {
    let mut all = BTreeMap::new();
    for round in rounds {
        let mut found = Figures::new();
        visit(round, place, &mut found);
        for (name, Figure { value, unit, is_baseline, .. }) in found {
            all.entry(name).or_insert((Vec::new(), unit, is_baseline)).0.push(value);
        }
    }
    for (name, (samples, unit, is_baseline)) in all {
        Place { name, is_baseline }.add_median(samples, unit, figures);
    }
}

/// Uses the whole seconds of the timeline of `run` as the samples of its rate, latency and cost.
fn add_timeline(run: &Value, place: &Place, figures: &mut Figures) {
    let Some(timeline) = run["progress"].as_array() else { return };
    let whole = run["seconds"].as_f64().map_or(usize::MAX, |seconds| (seconds + 0.01) as usize);
    let seconds = || timeline.iter().take(whole);
    let mut set = |place: Place, samples: Vec<f64>| {
        if let Some(figure) = figures.get_mut(&place.name) {
            figure.samples = samples;
        }
    };
    let rates = seconds().filter_map(|second| second["ok"].as_f64());
    set(place.enter("per_second"), rates.collect());
    for key in ["p50_us", "p99_us"] {
        let samples = seconds().filter_map(|second| second[key].as_f64()).filter(|us| *us > 0.0);
        set(place.enter("latency").enter(key), samples.collect());
        for kind in ["write_latency", "read_latency"] {
            let samples = seconds().filter_map(|second| second[kind][key].as_f64());
            set(place.enter(kind).enter(key), samples.collect());
        }
    }
    // The timeline has no processor times, so the cost gets the relative noise of the rate. An open
    // loop has a fixed rate, and there it gets that of p50.
    let key = if run["rate"].is_number() { "p50_us" } else { "ok" };
    let like = || seconds().filter_map(|second| second[key].as_f64());
    if let Some(cost) = run["cpu_us_per_commit"].as_f64()
        && let Some(usual) = median(like()).filter(|usual| *usual > 0.0)
    {
        set(place.enter("cpu_us_per_commit"), like().map(|it| cost * it / usual).collect());
    }
}
