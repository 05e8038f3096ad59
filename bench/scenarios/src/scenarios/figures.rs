//! [`Figures`]: named numbers, as a table and as a JSON object.

use coracle_bench::report::{Table, grouped, short};
use serde::{Serialize, Serializer};

/// The measurements of a scenario, in order.
#[derive(Debug, Default)]
pub struct Figures {
    rows: Vec<Vec<String>>,
    values: Vec<(String, f64)>,
}

impl Figures {
    /// Adds a figure whose `key` ends with its unit.
    pub fn add(&mut self, key: &str, value: f64) {
        self.add_as(key, &key.replace('_', " "), value);
    }

    /// Adds a figure that has a `label` of its own in the table.
    pub fn add_as(&mut self, key: &str, label: &str, value: f64) {
        self.values.push((key.to_owned(), value));
        self.rows.push(vec![label.to_owned(), text(value)]);
    }

    /// Adds a figure beside a named baseline.
    pub fn add_beside(&mut self, key: &str, value: f64, (name, base): (&str, f64)) {
        self.values.extend([(key.to_owned(), value), (format!("{key}_baseline"), base)]);
        let (baseline, ratio) = (format!("{} ({name})", text(base)), value / base);
        self.rows.push(vec![key.replace('_', " "), text(value), baseline, format!("{ratio:.3}")]);
    }

    /// Prints the table, unless it is empty.
    pub fn print(&self, title: String) {
        let Some(columns) = self.rows.iter().map(Vec::len).max() else { return };
        let mut table = Table::new(title, &["", "measured", "baseline", "ratio"][..columns]);
        self.rows.iter().for_each(|row| table.row(row));
        table.print();
    }
}

impl Serialize for Figures {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_map(self.values.iter().map(|(key, value)| (key, value)))
    }
}

fn text(value: f64) -> String {
    if value.is_finite() && value >= 1000.0 { grouped(value as u64) } else { short(value) }
}
