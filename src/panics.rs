//! What a panic ends: a shard, or the process.

use std::process::abort;

use coracle_engine::core::{is_panic_contained, is_request_panic};

/// From now on, a panic on any thread ends the process at once, after it was reported, unless it is one of a state
/// machine: that stops its shard on this node ([`StateMachine`](crate::StateMachine)).
///
/// The server does so. Without it, a panic in Coracle's own code ends the core on whose thread it happens, and the
/// node's other cores go on; [`Node::stop`](crate::Node::stop) tells of it. Either way, nothing is acknowledged that rests
/// on what the panic has left behind. To be called once, at the start of a program: it wraps the panic hook that is set.
///
/// It includes [`silence_request_panics`].
pub fn abort_on_panic() {
    silence_request_panics();
    let report = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        report(panic);
        if !is_panic_contained() {
            abort();
        }
    }));
}

/// Keeps the panic hook from reporting panics that fail one request only, such as those of
/// [`query`](crate::StateMachine::query). The node still logs them, at a limited rate.
///
/// Rust's default hook prints every panic, so clients that repeat a bad query can flood stderr. The library leaves the
/// hook alone unless this is called. Call it once, at the start of a program: it wraps the hook that is set.
pub fn silence_request_panics() {
    let report = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        if !is_request_panic() {
            report(panic);
        }
    }));
}
