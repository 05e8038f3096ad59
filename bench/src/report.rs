//! Output of results: progress during a run, human-readable tables, and JSON.
//!
//! Progress goes to standard error, tables to standard output, and JSON to a file.

use std::fmt::Write as _;
use std::io::{self, IsTerminal, Write as _};
use std::time::Duration;

use indicatif::{ProgressBar, ProgressStyle};

pub use crate::output::{JsonError, check_output};

/// A progress display: a bar on a terminal, one line per message elsewhere.
#[derive(Debug)]
pub struct Progress {
    bar: Option<ProgressBar>,
}

impl Progress {
    /// Creates a display of `total` steps (seconds or cases), labeled `what`.
    pub fn new(what: &str, total: u64) -> Self {
        if !io::stderr().is_terminal() {
            return Self { bar: None };
        }
        let style = ProgressStyle::with_template("{prefix} [{bar:30}] {pos}/{len} {msg}")
            .unwrap_or_else(|_| ProgressStyle::default_bar());
        let bar = ProgressBar::new(total).with_style(style).with_prefix(what.to_owned());
        Self { bar: Some(bar) }
    }

    /// Reports that step `done` has finished. `message` is its one-line result.
    pub fn step(&self, done: u64, message: &str) {
        match &self.bar {
            Some(bar) => {
                bar.set_position(done);
                bar.set_message(message.to_owned());
            }
            None => eprintln!("{done:>5}  {message}"),
        }
    }

    /// Prints a permanent line above the bar.
    pub fn note(&self, line: &str) {
        match &self.bar {
            Some(bar) => bar.println(line),
            None => eprintln!("{line}"),
        }
    }
}

impl Drop for Progress {
    fn drop(&mut self) {
        if let Some(bar) = &self.bar {
            bar.finish_and_clear();
        }
    }
}

/// A table with a title; columns are as wide as their widest cell, the first is left-aligned.
#[derive(Clone, Debug, Default)]
pub struct Table {
    title: String,
    has_heads: bool,
    rows: Vec<Vec<String>>,
}

impl Table {
    /// Creates a table with a title and column headers. If `heads` is empty, there is no header
    /// row.
    pub fn new(title: impl Into<String>, heads: &[&str]) -> Self {
        let mut table =
            Self { title: title.into(), has_heads: !heads.is_empty(), rows: Vec::new() };
        if table.has_heads {
            table.row(heads.iter().copied());
        }
        table
    }

    /// Appends a row.
    pub fn row<C: Into<String>>(&mut self, cells: impl IntoIterator<Item = C>) {
        self.rows.push(cells.into_iter().map(Into::into).collect());
    }

    /// Renders the table as text, with a line feed at the end of each line.
    pub fn render(&self) -> String {
        self.render_aligned(1)
    }

    /// Renders the table with the first `left` columns aligned to the left.
    fn render_aligned(&self, left: usize) -> String {
        let columns = self.rows.iter().map(Vec::len).max().unwrap_or(0);
        let widths: Vec<usize> = (0..columns)
            .map(|column| {
                let cells = self.rows.iter().filter_map(|row| row.get(column));
                cells.map(|cell| cell.chars().count()).max().unwrap_or(0)
            })
            .collect();
        let mut text = String::new();
        if !self.title.is_empty() {
            text.push_str(&self.title);
            text.push('\n');
        }
        for row in &self.rows {
            let mut line = String::from(" ");
            for (column, (cell, &width)) in row.iter().zip(&widths).enumerate() {
                let written = if column == 0 {
                    write!(line, " {cell:<width$}")
                } else if column < left {
                    write!(line, "  {cell:<width$}")
                } else {
                    write!(line, "  {cell:>width$}")
                };
                written.expect("writing to a string does not fail");
            }
            text.push_str(line.trim_end());
            text.push('\n');
        }
        text
    }

    /// Prints the table, and adds it to the page.
    pub fn print(&self) {
        crate::page::summary(&self.title, self.has_heads, &self.rows);
        print_only(&self.render());
    }

    /// Like [`Table::print`], but a table without column headers holds text rather than numbers.
    pub fn print_as_summary(&self) {
        crate::page::summary(&self.title, self.has_heads, &self.rows);
        print_only(&self.render_aligned(if self.has_heads { 1 } else { usize::MAX }));
    }
}

/// Prints text, and adds it to the page.
pub fn print(text: &str) {
    crate::page::text(text);
    print_only(text);
}

/// Prints to standard output. Ignores a closed pipe (`| head`), because the program may still have
/// to write results to a file and stop the processes that it started.
pub fn print_only(text: &str) {
    let mut stdout = io::stdout().lock();
    let _ = stdout.write_all(text.as_bytes()).and_then(|()| stdout.flush());
}

/// Returns the median, or `None` if there are no figures.
pub fn median(figures: impl IntoIterator<Item = f64>) -> Option<f64> {
    let mut sorted = Vec::from_iter(figures);
    sorted.sort_by(f64::total_cmp);
    let lower = sorted.get(sorted.len().checked_sub(1)? / 2)?;
    Some(lower.midpoint(sorted[sorted.len() / 2]))
}

/// Formats a number with thousands separators: `1234567` gives `1,234,567`.
pub fn grouped(number: u64) -> String {
    let digits = number.to_string();
    let mut text = String::with_capacity(digits.len() * 4 / 3);
    for (position, digit) in digits.chars().enumerate() {
        if position > 0 && (digits.len() - position).is_multiple_of(3) {
            text.push(',');
        }
        text.push(digit);
    }
    text
}

/// Formats a measurement with three significant digits: `0.701`, `23.3`, `484,000`.
pub fn three_digits(value: f64) -> String {
    match format!("{value:.2e}").parse().unwrap_or(value) {
        value @ 0.001..100.0 => format!("{value:.*}", (2.0 - value.log10().floor()) as usize),
        value => grouped(value as u64),
    }
}

/// Formats microseconds in the most readable unit: `87.4 us`, `4.12 ms`, `1.50 s`.
pub fn micros(us: f64) -> String {
    match us {
        us if us < 100.0 => format!("{us:.1} us"),
        us if us < 1_000.0 => format!("{us:.0} us"),
        us if us < 1_000_000.0 => three_digits(us / 1e3) + " ms",
        us => three_digits(us / 1e6) + " s",
    }
}

/// Formats a duration like [`micros`].
pub fn duration(duration: Duration) -> String {
    micros(duration.as_secs_f64() * 1e6)
}

/// Formats a number, with two decimals if it is small, or as a dash if it was not measured.
pub fn short(value: f64) -> String {
    if value.abs() < 100.0 { format!("{value:.2}") } else { whole(value) }
}

/// Formats a number without decimals, or as a dash if it was not measured.
pub fn whole(value: f64) -> String {
    if value.is_finite() { format!("{value:.0}") } else { "-".to_owned() }
}

/// Returns the largest figure, or NaN if there is none or one was not measured.
pub fn peak(figures: impl IntoIterator<Item = f64>) -> f64 {
    let larger = |a: f64, b: f64| if a.is_nan() || a > b { a } else { b };
    figures.into_iter().reduce(larger).unwrap_or(f64::NAN)
}

/// Converts bytes to MiB.
pub fn mib(bytes: u64) -> f64 {
    bytes as f64 / (1 << 20) as f64
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn columns_line_up() {
        let mut table = Table::new("latency", &["", "p50", "p99"]);
        table.row(["service", "87.4 us", "1.00 ms"]);
        table.row(["intended", "9.0 us", "12.00 ms"]);
        let expected = "latency\n                p50       p99\n  service   87.4 us   1.00 ms\n  \
                        intended   9.0 us  12.00 ms\n";
        assert_eq!(table.render(), expected);
    }

    #[test]
    fn the_median_of_an_even_count_is_between_the_middle_values() {
        assert_eq!(median([4.0, 1.0, 2.0, 9.0]), Some(3.0));
        assert_eq!(median([4.0, 1.0, 2.0]), Some(2.0));
        assert_eq!(median([]), None);
    }

    #[test]
    fn numbers_read_well() {
        let cases = [(0, "0"), (999, "999"), (1000, "1,000"), (1_234_567, "1,234,567")];
        for (number, text) in cases {
            assert_eq!(grouped(number), text);
        }
        let figures = [0.0, 0.7012, 23.262, 99.99, 484_289.0].map(three_digits);
        assert_eq!(figures, ["0", "0.701", "23.3", "100", "484,000"]);
        assert_eq!(micros(87.44), "87.4 us");
        assert_eq!(micros(874.4), "874 us");
        assert_eq!(micros(4_120.0), "4.12 ms");
        assert_eq!(micros(1_500_000.0), "1.50 s");
    }
}
