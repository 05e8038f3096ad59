//! Runs a plan and turns a panic into a failure.

use std::any::Any;
use std::cell::RefCell;
use std::panic::{AssertUnwindSafe, PanicHookInfo, catch_unwind};
use std::sync::Once;
use std::time::Duration;

use super::plan::Plan;
use super::run::{Failure, Report};

/// A function that runs a plan. The second argument enables the readable event log.
pub type Runner<'a> = dyn Fn(&Plan, bool) -> Report + Sync + 'a;

/// Runs a plan, and reports a panic (a failed assertion in the product) as an ordinary failure.
pub fn run_caught(plan: &Plan, runner: &Runner<'_>, story: bool) -> Report {
    keep_panics();
    PANIC.set(Panic::Kept(None));
    let outcome = catch_unwind(AssertUnwindSafe(|| runner(plan, story)));
    let kept = PANIC.replace(Panic::Printed);
    match outcome {
        Ok(report) => report,
        Err(payload) => {
            let message = match kept {
                Panic::Kept(Some(message)) => message,
                _ => text_of(&*payload),
            };
            let failure = Failure { invariant: "panic".to_owned(), message, at: Duration::ZERO };
            Report { failure: Some(failure), ..Report::default() }
        }
    }
}

/// How panic messages are handled.
enum Panic {
    /// The message is printed immediately, as usual.
    Printed,
    /// The message is captured for the report. Holds the message and its location after a panic.
    Kept(Option<String>),
}

thread_local! {
    static PANIC: RefCell<Panic> = const { RefCell::new(Panic::Printed) };
}

/// Installs a panic hook that captures messages on threads that are running a plan.
fn keep_panics() {
    static ONCE: Once = Once::new();
    ONCE.call_once(|| {
        let usual = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |info: &PanicHookInfo<'_>| {
            let kept = PANIC.with_borrow_mut(|panic| {
                let Panic::Kept(message) = panic else { return false };
                let place = info.location().map_or_else(String::new, |at| format!(" at {at}"));
                *message = Some(format!("{}{place}", text_of(info.payload())));
                true
            });
            if !kept {
                usual(info);
            }
        }));
    });
}

fn text_of(payload: &(dyn Any + Send)) -> String {
    if let Some(text) = payload.downcast_ref::<&str>() {
        (*text).to_owned()
    } else if let Some(text) = payload.downcast_ref::<String>() {
        text.clone()
    } else {
        "a panic without a message".to_owned()
    }
}
