//! `--html`: reports a run as one self-contained page that needs no scripts or network.
//!
//! Like standard output, the page is global to the process: commands add tables and curves as they
//! report, and `main` writes it. The page embeds its data, so that a later run can be compared with
//! it.

mod chart;

use std::collections::BTreeMap;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, PoisonError};

use hdrhistogram::Histogram;
use serde::{Deserialize, Serialize};

use self::chart::{Axes, Point, escape};

/// The chart title for commands that have only one distribution chart.
pub const DISTRIBUTION: &str = "Latency distribution";

/// The text before and after the data in a page.
const DATA: [&str; 2] = [r#"<script type="application/json" id="run">"#, "</script>"];

static RUN: Mutex<Option<Run>> = Mutex::new(None);

#[derive(Debug, Default, PartialEq, Deserialize, Serialize)]
struct Run {
    name: String,
    command: String,
    /// The printed output.
    text: String,
    /// The charts, by title.
    charts: BTreeMap<String, Chart>,
}

#[derive(Debug, PartialEq, Deserialize, Serialize)]
struct Chart {
    axes: Axes,
    curves: BTreeMap<String, Vec<Point>>,
}

impl Run {
    fn plot(&mut self, title: &str, axes: Axes, curve: &str, points: &[Point]) {
        let chart =
            self.charts.entry(title.to_owned()).or_insert(Chart { axes, curves: BTreeMap::new() });
        chart.curves.entry(curve.to_owned()).or_default().extend(points);
    }

    fn of_page(html: &str) -> Option<Self> {
        serde_json::from_str(html.split_once(DATA[0])?.1.split_once(DATA[1])?.0).ok()
    }
}

fn record(change: impl FnOnce(&mut Run)) {
    RUN.lock().unwrap_or_else(PoisonError::into_inner).as_mut().map(change);
}

/// Adds printed text.
pub fn text(text: &str) {
    record(|run| run.text += text);
}

/// Adds a distribution of latencies in nanoseconds, up to the highest percentile that the sample
/// count supports.
pub fn distribution(title: &str, curve: &str, latencies: &Histogram<u64>) {
    let nines = (0..=120)
        .map(|step| f64::from(step) / 20.0)
        .take_while(|nines| 10_f64.powf(*nines) <= latencies.len() as f64);
    let points = nines
        .map(|nines| (nines, latencies.value_at_quantile(1.0 - 10_f64.powf(-nines)) as f64 / 1e3));
    record(|run| run.plot(title, Axes::LatencyByPercentile, curve, &Vec::from_iter(points)));
}

/// Adds the number of events in one second.
pub fn rate(curve: &str, second: u64, count: u64) {
    record(|run| {
        run.plot("Rate per second", Axes::RateOverTime, curve, &[(second as f64, count as f64)])
    });
}

/// Adds the latency for one second of the run.
pub fn latency(curve: &str, second: u64, us: f64) {
    record(|run| {
        run.plot("Latency over time", Axes::LatencyOverTime, curve, &[(second as f64, us)])
    });
}

/// A page that is being recorded.
pub struct Page {
    path: PathBuf,
    earlier: Option<Run>,
}

impl Page {
    /// Starts recording. Checks both paths now, so that mistakes are reported before the run.
    pub fn begin(path: &Path, beside: Option<&Path>) -> io::Result<Self> {
        let read = |path: &Path| {
            let html = std::fs::read_to_string(path).map_err(|error| about(path, error))?;
            let run =
                Run::of_page(&html).ok_or_else(|| about(path, "not a page written by --html"))?;
            io::Result::Ok(Run { name: name_of(path), ..run })
        };
        let earlier = beside.map(read).transpose()?;
        std::fs::File::options()
            .create(true)
            .append(true)
            .open(path)
            .map_err(|error| about(path, error))?;
        let command = std::env::args_os()
            .skip(1)
            .fold("coracle-bench".to_owned(), |line, arg| format!("{line} {}", arg.display()));
        *RUN.lock().unwrap_or_else(PoisonError::into_inner) =
            Some(Run { name: name_of(path), command, ..Run::default() });
        Ok(Self { path: path.to_owned(), earlier })
    }

    /// Writes the page.
    pub fn finish(self) -> io::Result<()> {
        let run = RUN.lock().unwrap_or_else(PoisonError::into_inner).take().unwrap_or_default();
        std::fs::write(&self.path, render(&run, self.earlier.as_ref()))
            .map_err(|error| about(&self.path, error))
    }
}

fn name_of(path: &Path) -> String {
    path.file_stem().unwrap_or_default().display().to_string()
}

fn about(path: &Path, reason: impl std::fmt::Display) -> io::Error {
    io::Error::other(format!("{}: {reason}", path.display()))
}

fn render(run: &Run, earlier: Option<&Run>) -> String {
    let title = escape(&earlier.map_or(run.name.clone(), |earlier| {
        format!("{} (solid) beside {} (dashed)", run.name, earlier.name)
    }));
    let chart = |(title, chart): (&String, &Chart)| {
        let before =
            earlier.and_then(|earlier| earlier.charts.get(title)).map(|chart| &chart.curves);
        format!(
            "<section><h2>{}</h2>{}</section>\n",
            escape(title),
            chart::draw(chart.axes, &chart.curves, before)
        )
    };
    let tables = |run: &Run| {
        let [name, command, text] = [&run.name, &run.command, &run.text].map(|text| escape(text));
        format!("<section><h2>{name}</h2><code>{command}</code><pre>{text}</pre></section>\n")
    };
    let charts: String = run.charts.iter().rev().map(chart).collect();
    let tables: String = [run].into_iter().chain(earlier).map(tables).collect();
    let (style, data) = (
        include_str!("page.css"),
        DATA.join(&serde_json::json!(run).to_string().replace('<', "\\u003c")),
    );
    format!(
        "<!doctype html>\n<html lang=\"en\"><meta charset=\"utf-8\"><meta name=\"viewport\" content=\"width=device-width\">\n\
         <title>{title}</title><style>{style}</style>\n<h1>{title}</h1>\n<div>{charts}</div><div>{tables}</div>\n{data}\n</html>\n"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_page_gives_its_run_back_and_keeps_text_as_text() {
        let markup = "</script><b>&";
        let mut run = Run {
            name: markup.into(),
            command: markup.into(),
            text: markup.into(),
            ..Run::default()
        };
        run.plot(markup, Axes::RateOverTime, markup, &[(1.0, 10.0), (2.0, 20.0)]);
        let html = render(&run, Some(&run));
        assert!(!html.contains("<b>"));
        assert_eq!(html.matches("<polyline").count(), 2);
        assert_eq!(Run::of_page(&html), Some(run));
        assert_eq!(Run::of_page("<html>"), None);
    }
}
