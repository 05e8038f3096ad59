//! [`run_typed`], which [`run_app`](crate::run_app) has superseded.
#![allow(clippy::disallowed_types, reason = "the released signature names `typed::Machine`")]

use std::fmt::Debug;
use std::process::ExitCode;

use coracle::{App, Kind, Shard, typed};
use serde::{Deserialize, Serialize};

use crate::harness::program::{Cli, run_handles};
use crate::harness::workload::Next;

/// Superseded by [`run_app`](crate::run_app). It loads `--shards` fixed shards of `M`, and
/// `generate` returns the next command.
pub fn run_typed<M: typed::Machine<Error: Debug>>(
    mut generate: impl FnMut(Next) -> M::Command,
) -> ExitCode {
    let app = |shards| App::new().fixed("", Kind::of::<NotInlined<M>>(), shards);
    run_handles(Cli::without_reads(), &app, "", |shard: &Shard<M>, _, next| {
        shard.write(&generate(next))
    })
}

/// The typed machine `M`, with an `apply` that is never inlined, so that flame graphs name it.
#[derive(Default, Serialize, Deserialize)]
#[serde(transparent)]
struct NotInlined<M>(M);

impl<M: typed::Machine> typed::Machine for NotInlined<M> {
    type Command = M::Command;
    type Query = M::Query;
    type Reply = M::Reply;
    type Error = M::Error;

    fn apply(&mut self, command: M::Command) -> Result<M::Reply, M::Error> {
        let apply: fn(&mut M, M::Command) -> _ = M::apply;
        std::hint::black_box(apply)(&mut self.0, command)
    }

    fn query(&self, query: M::Query) -> Result<M::Reply, M::Error> {
        self.0.query(query)
    }
}
