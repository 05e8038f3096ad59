//! Reduces a sampled stack to the frames that say what the program was doing.

use std::path::{Path, PathBuf};

use super::symbols::Frame;

/// The root of the threads of all nodes.
pub const NODES: &str = "nodes";
/// The root of all other threads, including those of a `Client`.
pub const LOAD_GENERATOR: &str = "load generator";
/// The name for a core that runs a part of a node, such as the log, on its own.
pub const CORE_THREAD: &str = "coracle-core";

/// The threads of nodes whose names have no node id.
const NODE_THREADS: &[&str] = &[
    CORE_THREAD,
    "blocking",
    "coracle-restore",
    "coracle-state",
    "credentials",
    "free-memory",
    "store-collect",
    "store-compact",
    "store-flush",
    "store-load",
    "store-prefetch",
    "store-remove",
];

/// Functions of libc and the compiler that start a thread or catch a panic.
const RUNTIME_FUNCTIONS: &[&str] =
    &["clone", "clone3", "start", "start_thread", "main", "rust_try"];

/// The beginnings of the paths of functions that only run other code.
const RUNTIME_PATHS: &[&str] = &[
    // Processes, threads and thread-local variables.
    "__libc_start",
    "std::rt::",
    "std::sys::backtrace::",
    "std::thread::Builder",
    "std::thread::lifecycle::",
    "std::thread::local::",
    "std::thread::scoped::",
    "coracle_io::runtime::core::",
    // Panics.
    "std::panic::",
    "std::panicking::",
    "core::panic::unwind_safe::",
    "coracle_base::panics::contain_panic",
    // Closures, iterator adapters and futures.
    "core::iter::",
    "core::ops::function::",
    "core::future::",
    "core::pin::",
    "futures_core::",
    "futures_lite::",
    "futures_task::",
    "futures_util::",
    // Executors. The poller and the ring of Coracle's executor stay, because they do the I/O.
    "async_task::",
    "futures_executor::",
    "glommio::",
    "glommio_ng::",
    "scoped_tls::",
    "coracle_io::executor::Core",
    "coracle_io::executor::drive",
    "coracle_io::executor::host::",
    "coracle_io::executor::run",
    "coracle_io::executor::spawn_",
    "coracle_io::executor::with_core",
    "coracle_io::memory::executor::",
    "coracle::testing::world::World::round",
    // The benchmark harness.
    "alloca::",
    "c_with_alloca",
    "coracle_bench::harness::workload::NotInlined",
    "src/harness/workload.rs::apply",
    "criterion::",
];

/// Returns the root for the thread named `thread`, of which only 15 bytes are known. A thread
/// without a name inherits that of its parent.
pub fn root_of(thread: &str) -> &'static str {
    let has_node_id = |prefix| {
        thread.strip_prefix(prefix).is_some_and(|id| id.starts_with(|c: char| c.is_ascii_digit()))
    };
    let is_of_node = ["coracle-", "admin-", "monitor-", "users-"].into_iter().any(has_node_id)
        || NODE_THREADS.contains(&thread);
    if is_of_node { NODES } else { LOAD_GENERATOR }
}

/// Returns the names to draw for `frames`, outermost first.
///
/// Frames of the runtime are left out, so their own time counts towards their caller. A closure or
/// an async block has the name of its function, and consecutive frames of one name become one.
/// Inlined functions count towards their caller, except for a state machine's `apply`.
pub fn fold(frames: &[Frame]) -> Vec<String> {
    let (mut names, mut is_in_machine) = (Vec::new(), false);
    for Frame { function, inlined } in frames {
        let name = without_closures(function);
        is_in_machine |= is_state_machine(name);
        if !is_runtime(name) {
            names.push(name.to_owned());
        }
        if is_in_machine {
            // Layers have an `apply` too, and the innermost one is the user's.
            let apply = inlined.iter().rev().find_map(|(name, file)| inlined_apply(name, file));
            names.extend(apply.filter(|name| !is_runtime(name)));
        }
    }
    names.dedup();
    names
}

/// Returns whether the frame `name` is a method of a state machine, or calls one for each entry.
pub fn is_state_machine(name: &str) -> bool {
    ["StateMachine>::", "StateMachine::", "Machine>::apply", "::apply_each", ".rs::apply"]
        .iter()
        .any(|part| name.contains(part))
}

/// Returns the path of the function or, for a method of a trait, of the type that implements it.
pub fn path_of(name: &str) -> &str {
    name.trim_start_matches(['<', '&']).trim_start_matches("mut ")
}

fn without_closures(function: &str) -> &str {
    let mut name = function;
    while let Some((outer, last)) = name.rsplit_once("::")
        && last.starts_with('{')
        && last.ends_with('}')
    {
        name = outer;
    }
    name
}

fn is_runtime(name: &str) -> bool {
    let path = path_of(name);
    let is_forwarded = (path.starts_with("alloc::boxed::Box<") || path.starts_with("F as "))
        && [" as core::ops::function::", " as core::future::", " as futures_core::"]
            .iter()
            .any(|name| path.contains(name));
    is_forwarded
        || name.ends_with("::new::thread_start")
        || RUNTIME_FUNCTIONS.contains(&name.trim_start_matches("__GI_").trim_start_matches('_'))
        || RUNTIME_PATHS.iter().any(|start| path.starts_with(start))
}

/// Returns the name to draw for an inlined function, if it is an `apply`. Line tables do not have
/// its path, so the end of the path of its file stands in.
fn inlined_apply(name: &str, file: &Path) -> Option<String> {
    if name.ends_with("::apply") {
        return Some(name.to_owned());
    }
    (name == "apply" || name.starts_with("apply<")).then(|| {
        let end: PathBuf = file.iter().skip(file.iter().count().saturating_sub(3)).collect();
        format!("{}::apply", end.display())
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn frame(function: &str, inlined: &[(&str, &str)]) -> Frame {
        let inlined = inlined.iter().map(|&(name, file)| (name.into(), file.into())).collect();
        Frame { function: function.to_owned(), inlined }
    }

    fn folded(functions: &[&str]) -> Vec<String> {
        fold(&functions.iter().map(|function| frame(function, &[])).collect::<Vec<_>>())
    }

    #[test]
    fn threads_are_told_apart_by_their_truncated_names() {
        for thread in ["coracle-1-0", "coracle-1000-ta", "coracle-1234567", "admin-2", CORE_THREAD]
        {
            assert_eq!(root_of(thread), NODES, "{thread}");
        }
        for thread in ["coracle-bench", "coracle-client", "monitor-load", "bank", ""] {
            assert_eq!(root_of(thread), LOAD_GENERATOR, "{thread}");
        }
    }

    #[test]
    fn runtime_frames_are_left_out() {
        let names = folded(&[
            "__GI___clone3",
            "start_thread",
            "<std::sys::thread::unix::Thread>::new::thread_start",
            "<alloc::boxed::Box<F,A> as core::ops::function::FnOnce<Args>>::call_once",
            "core::ops::function::FnOnce::call_once{{vtable.shim}}",
            "glommio::executor::LocalExecutor::run",
            "coracle_io::executor::drive::{{closure}}",
            "async_task::raw::RawTask<F,T,S,M>::run",
            "<core::pin::Pin<P> as core::future::future::Future>::poll",
            "<&mut F as core::future::future::Future>::poll",
            "coracle_engine::core::event_loop::Core<E>::run::{{closure}}",
            "std::panic::catch_unwind",
            "__rust_try",
            "<bank::Bank as coracle_engine::state_machine::StateMachine>::apply",
        ]);
        let expected = [
            "coracle_engine::core::event_loop::Core<E>::run",
            "<bank::Bank as coracle_engine::state_machine::StateMachine>::apply",
        ];
        assert_eq!(names, expected);
    }

    #[test]
    fn functions_that_do_work_stay() {
        let functions = [
            "bank::main",
            "<coracle_wal::writer::DurableBeyond<D> as core::future::future::Future>::poll",
            "<alloc::boxed::Box<T,A> as core::ops::drop::Drop>::drop",
            "<bytes::bytes::Bytes as core::clone::Clone>::clone",
            "coracle_io::executor::poller::Poller::look",
            "std::thread::park",
            "epoll_wait",
        ];
        assert_eq!(folded(&functions), functions);
    }

    #[test]
    fn closures_and_recursion_collapse() {
        let names = folded(&[
            "a::walk",
            "a::walk",
            "std::thread::local::LocalKey<T>::with",
            "a::walk::{{closure}}::{{closure}}",
            "a::walk::{closure#0}",
            "a::visit::<a::walk::{closure#1}>",
            "a::walk",
        ]);
        assert_eq!(names, ["a::walk", "a::visit::<a::walk::{closure#1}>", "a::walk"]);
    }

    #[test]
    fn only_the_apply_of_a_state_machine_is_named_when_inlined() {
        let turn = "coracle_engine::core::event_loop::Core<E>::turn";
        let run = "coracle_engine::state_machine::StateMachine::apply_run";
        let layer = ("apply<bank::Bank>", "/coracle/src/typed/state.rs");
        for (apply, drawn) in [
            ("apply", "bank/src/main.rs::apply"),
            ("<bank::Bank as Machine>::apply", "<bank::Bank as Machine>::apply"),
        ] {
            let user = (apply, "/home/me/bank/src/main.rs");
            let names = fold(&[
                frame(turn, &[("apply<E>", "/coracle/engine/core/src/core/event_loop.rs")]),
                frame(run, &[layer, user, ("insert<u64>", "/rustc/library/std/src/map.rs")]),
                frame("malloc", &[]),
            ]);
            assert_eq!(names, [turn, run, drawn, "malloc"]);
        }
    }
}
