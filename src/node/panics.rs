//! Panic hooks that control whether a panic stops a shard or the whole process.

use std::process::abort;

use coracle_base::panics::{is_panic_contained, is_request_panic};

/// Installs a panic hook that reports a panic on any thread and then aborts the process. A panic in
/// a [`StateMachine`](crate::StateMachine) is exempt and only halts its shard on this node.
///
/// The server uses this hook. Without it, a panic in Coracle's own code stops only the affected
/// core, the other cores keep running, and [`Node::stop`](crate::Node::stop) logs the panic. Either
/// way, no acknowledgment depends on state left behind by the panic. Call this once at program
/// start. It wraps the current panic hook.
///
/// This function also calls [`silence_request_panics`].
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

/// Stops the panic hook from reporting panics that fail only one request, such as those in
/// [`query`](crate::StateMachine::query). The node still logs them, at a limited rate.
///
/// Rust's default hook prints every panic, so clients that repeat a bad query can flood stderr. The
/// library does not change the hook unless asked to. Call this once at program start. It wraps the
/// current panic hook.
pub fn silence_request_panics() {
    let report = std::panic::take_hook();
    std::panic::set_hook(Box::new(move |panic| {
        if !is_request_panic() {
            report(panic);
        }
    }));
}
