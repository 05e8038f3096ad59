//! Compares the data of a released `App` with what that release wrote.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::path::Path;
use std::time::Duration;

use coracle::FeedPosition;
use serde::de::DeserializeOwned;

use crate::support::wait::{self, SOON};

pub type Outcome<T = ()> = Result<T, Box<dyn std::error::Error>>;

pub const FAR: Duration = Duration::from_secs(400 * 365 * 86_400);

pub fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into()
}

/// Compares two long values, and reports where they begin to differ.
pub fn same<T: PartialEq + Debug>(what: &str, found: T, wanted: T) -> Outcome {
    if found == wanted {
        return Ok(());
    }
    let (found, wanted) = (format!("{found:?}"), format!("{wanted:?}"));
    let equal = found.chars().zip(wanted.chars()).take_while(|(a, b)| a == b).count();
    let part = |all: &str| String::from_iter(all.chars().skip(equal.saturating_sub(30)).take(70));
    Err(format!("{what}: found {}, wanted {}", part(&found), part(&wanted)).into())
}

#[track_caller]
pub fn eventually(mut check: impl FnMut() -> Outcome) {
    wait::until("the expected state", 2 * SOON, || check().map_err(|error| error.to_string()));
}

/// The ids, times, revisions and positions that the released program chose, by name.
pub struct Notes(BTreeMap<String, serde_json::Value>);

impl Notes {
    pub fn load(dir: &Path) -> Outcome<Self> {
        Ok(Self(serde_json::from_slice(&std::fs::read(dir.join("notes.json"))?)?))
    }

    pub fn get<T: DeserializeOwned>(&self, name: &str) -> T {
        serde_json::from_value(self.0[name].clone()).unwrap()
    }

    pub fn position(&self, name: &str) -> Outcome<FeedPosition> {
        Ok(self.get::<String>(name).parse()?)
    }
}
