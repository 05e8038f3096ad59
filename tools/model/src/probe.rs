//! Records the engine's probes, which show that a scenario has reached the code that it is about.

use std::cell::RefCell;

thread_local! {
    /// The probes that the current step has hit.
    pub static HITS: RefCell<Vec<&'static str>> = const { RefCell::new(Vec::new()) };
}

macro_rules! sometimes {
    ($name:ident) => {
        $crate::probe::HITS.with_borrow_mut(|hits| hits.push(stringify!($name)))
    };
    ($name:ident, $condition:expr) => {
        if $condition {
            $crate::sometimes!($name)
        }
    };
}

macro_rules! often {
    ($($arguments:tt)*) => {
        $crate::sometimes!($($arguments)*)
    };
}

pub(crate) use {often, sometimes};
