//! Formats results as a terminal table, Markdown or JSON.

use std::fmt::Write;

use serde::Serialize;

use super::patch::Part;
use super::trial::Outcome;

/// The result of testing a mutant.
#[derive(Clone, Debug, Serialize)]
pub struct Tried {
    /// Name of the mutant.
    pub name: String,
    /// The part of the product that contains the mutant.
    #[serde(skip)]
    pub part: Part,
    /// Description of the bug.
    #[serde(skip)]
    pub what: String,
    /// Outcome of the test.
    #[serde(flatten)]
    pub outcome: Outcome,
    /// Build time in seconds.
    pub build_seconds: f64,
    /// Time until the mutant was detected, in seconds.
    pub run_seconds: f64,
}

impl Tried {
    /// Returns `false` if the mutant survived or could not be tested.
    #[must_use]
    pub fn is_good(&self) -> bool {
        !matches!(self.outcome, Outcome::Survived { .. } | Outcome::Error { .. })
    }

    /// Returns two table cells: the seeds needed to kill the mutant, and the invariant or test that
    /// detected it.
    #[must_use]
    pub fn cells(&self) -> (String, String) {
        match &self.outcome {
            Outcome::Killed { seeds, invariant, .. } => (seeds.to_string(), invariant.clone()),
            Outcome::KilledByTests { tests } => {
                let more = match tests.len() {
                    0 | 1 => String::new(),
                    count => format!(" and {} more", count - 1),
                };
                let first = tests.first().map_or("(no name)", String::as_str);
                ("tests".to_owned(), format!("{first}{more}"))
            }
            Outcome::Survived { seeds: 0 } => ("-".to_owned(), "SURVIVED".to_owned()),
            Outcome::Survived { seeds } => (format!("> {seeds}"), "SURVIVED".to_owned()),
            Outcome::Compiles => ("-".to_owned(), "compiles".to_owned()),
            Outcome::Error { message } => ("-".to_owned(), format!("ERROR {message}")),
        }
    }
}

/// Returns the median number of seeds needed, over all mutants that the simulator killed.
#[must_use]
pub fn median(tried: &[Tried]) -> Option<u64> {
    let mut seeds: Vec<u64> = tried
        .iter()
        .filter_map(|tried| match tried.outcome {
            Outcome::Killed { seeds, .. } => Some(seeds),
            _ => None,
        })
        .collect();
    seeds.sort_unstable();
    seeds.get(seeds.len().checked_sub(1)? / 2).copied()
}

/// Returns a one-line summary of all results.
#[must_use]
pub fn summary(tried: &[Tried]) -> String {
    let good = tried.iter().filter(|tried| tried.is_good()).count();
    let median =
        median(tried).map_or_else(String::new, |seeds| format!(", median {seeds} seeds to kill"));
    format!("{good} of {} found{median}", tried.len())
}

/// Formats the results as a table for the terminal.
#[must_use]
pub fn text(tried: &[Tried]) -> String {
    let width = tried.iter().map(|tried| tried.name.len()).max().unwrap_or_default().max(6);
    let mut out = format!("{:<width$} {:>7} {:>8}  found by\n", "mutant", "seeds", "seconds");
    for tried in tried {
        let (seeds, by) = tried.cells();
        let _ = writeln!(out, "{:<width$} {seeds:>7} {:>8.1}  {by}", tried.name, tried.run_seconds);
    }
    out
}

/// Header of the Markdown table.
const HEAD: &str =
    "| mutant | in | the bug | seeds to kill | noticed by |\n|---|---|---|---|---|\n";

/// Returns `page` with a table row for each result, replacing any earlier row for the same mutant.
#[must_use]
pub fn markdown(page: &str, tried: &[Tried]) -> String {
    let (before, after) = page.split_once(HEAD).unwrap_or((page, ""));
    let table_len =
        after.split_inclusive('\n').take_while(|line| line.starts_with('|')).map(str::len);
    let (rows, after) = after.split_at(table_len.sum());
    let mut rows: Vec<String> = rows.lines().map(str::to_owned).collect();
    for tried in tried {
        let row = row(tried);
        let start = format!("| `{}` |", tried.name);
        match rows.iter_mut().find(|row| row.starts_with(&start)) {
            Some(earlier) => *earlier = row,
            None => rows.push(row),
        }
    }
    let rows: String = rows.into_iter().map(|row| row + "\n").collect();
    format!("{before}{HEAD}{rows}{after}")
}

fn row(Tried { name, part, what, outcome, .. }: &Tried) -> String {
    let part = part.dir().trim_end_matches("/src");
    let (seeds, by) = match outcome {
        Outcome::Killed { seeds, invariant, .. } => (seeds.to_string(), format!("`{invariant}`")),
        Outcome::KilledByTests { tests } => {
            ("-".into(), format!("test `{}`", tests.first().map_or("", String::as_str)))
        }
        Outcome::Survived { seeds } => (format!("**survives {seeds}**"), String::new()),
        Outcome::Compiles => ("-".into(), "not tried".into()),
        Outcome::Error { message } => {
            ("-".into(), format!("error: {}", message.lines().next().unwrap_or_default()))
        }
    };
    let cells = [what, &seeds, &by].map(|cell| cell.replace('|', "/"));
    format!("| `{name}` | {part} | {} |", cells.join(" | "))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn killed(seeds: u64) -> Tried {
        let (invariant, message) = ("linearizability".to_owned(), String::new());
        Tried {
            name: "stale-ack".into(),
            part: Part::Engine,
            what: "old answers count".into(),
            outcome: Outcome::Killed { seeds, seed: seeds, invariant, message },
            build_seconds: 0.0,
            run_seconds: 0.5,
        }
    }

    #[test]
    fn survivors_do_not_count_for_the_median_but_are_no_success() {
        let survived = Tried { outcome: Outcome::Survived { seeds: 1000 }, ..killed(0) };
        let tried = [killed(9), survived, killed(1), killed(40)];
        assert_eq!(median(&tried), Some(9));
        assert_eq!(summary(&tried), "3 of 4 found, median 9 seeds to kill");
        assert!(text(&tried).contains("SURVIVED"));
        assert_eq!(median(&[]), None);
    }

    #[test]
    fn a_page_keeps_its_text_and_the_rows_of_others() {
        let other = "| `other` | wal | a bug | 7 | `history` |\n";
        let page = format!("# Title\n\n{HEAD}| `stale-ack` | old |\n{other}\nThe end.\n");
        let row = "| `stale-ack` | engine | old answers count | 3 | `linearizability` |\n";
        let expected = format!("# Title\n\n{HEAD}{row}{other}\nThe end.\n");
        assert_eq!(markdown(&page, &[killed(3)]), expected);
        let new =
            Tried { name: "new".into(), outcome: Outcome::Survived { seeds: 9 }, ..killed(0) };
        let added = "| `new` | engine | old answers count | **survives 9** |  |\n";
        let expected = format!("# Title\n\n{HEAD}{row}{other}{added}\nThe end.\n");
        assert_eq!(markdown(&markdown(&page, &[killed(3)]), &[new]), expected);
        assert_eq!(markdown("", &[killed(3)]), format!("{HEAD}{row}"));
    }
}
