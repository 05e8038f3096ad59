//! Looks up a request's command, checks its arity and permissions, and calls its handler.

use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use coracle::service::Env;

use super::context::{CommandResult, Context, Step};
use super::once::Once;
use super::router::{self, Router};
use super::transaction::{self, Exec, Multi, Transaction};
use super::{denials, local, users};
use crate::acl::Job;
use crate::client::{Mute, RequestInfo};
use crate::cluster::Topology;
use crate::commands::{self, CommandError, Fan, Handler, Local, Spec, integer};
use crate::fan_out::FanOut;
use crate::limits::ANONYMOUS_REQUEST_BYTES_MAX;
use crate::resp::{Args, Protocol, array_elements};
use crate::state::add;
use crate::watch::Watching;

/// Runs the requests of one connection.
pub(super) struct Dispatcher<E: Env> {
    pub(super) cx: Context<E>,
    pub(super) router: Router,
    multi: Multi,
    /// The transaction whose local commands wait for the shard's reply.
    held: Option<Box<Transaction>>,
}

impl<E: Env> Dispatcher<E> {
    pub(super) fn new(cx: Context<E>) -> Self {
        Self { cx, router: Router::default(), multi: Multi::default(), held: None }
    }

    /// Processes one request.
    pub(super) fn handle(&mut self, args: Args<'_>) -> Step {
        self.router.has_answered = false;
        if args.is_empty() {
            return Step::Next;
        }
        add(&self.cx.server.stats.commands, 1);
        add(&self.cx.client.commands, 1);
        let mute = self.cx.client.mute.get();
        self.cx.client.mute.set(if mute == Mute::All { mute } else { Mute::No });
        let (since, is_silent) = (self.cx.client.last_active.get(), mute != Mute::No);
        self.cx.client.request.set(RequestInfo { command: None, since, is_silent, is_held: false });
        self.retry(args)
    }

    /// Retries a request that had to wait.
    pub(super) fn retry(&mut self, args: Args<'_>) -> Step {
        match self.dispatch(args) {
            Ok(step) => step,
            Err(refused) => {
                self.cx.refuse(&refused);
                if refused.aborts_transaction() {
                    self.multi.abort();
                }
                Step::Next
            }
        }
    }

    fn dispatch(&mut self, args: Args<'_>) -> CommandResult {
        let Some(spec) = commands::find(&args[0]) else {
            return self.unless_http(args, commands::unknown(args));
        };
        let client = &self.cx.client;
        client.last_command.set((spec.name, None));
        client
            .request
            .set(RequestInfo { command: commands::place_of(spec), ..client.request.get() });
        let step = self.check_and_run(spec, args);
        // A successful `WATCH` returns `Step::FanOut`, so an error or `Step::Next` means that it
        // failed.
        if matches!((spec.handler, &step), (Handler::Fan(Fan::Watch), Err(_) | Ok(Step::Next))) {
            self.cx.server.watches.reset(&self.cx.client.watching, Watching::Failed);
        }
        step
    }

    fn check_and_run(&mut self, spec: &'static Spec, args: Args<'_>) -> CommandResult {
        if !spec.takes(args.len()) {
            return self.unless_http(args, CommandError::WrongArity(spec.name.to_owned()));
        }
        if let Err(refused) = self.cx.client.login.check(spec, args) {
            denials::note_refusal(&self.cx, &refused);
            if spec.name == "exec" {
                self.multi.end(&self.cx);
            }
            return Err(refused);
        }
        if self.multi.is_open() && !transaction::is_control(spec) {
            return self.multi.queue(&mut self.cx, &mut self.router, spec, args);
        }
        self.execute(spec, args)
    }

    fn execute(&mut self, spec: &Spec, args: Args<'_>) -> CommandResult {
        match spec.handler {
            Handler::Read(parse) | Handler::Write(parse) => {
                self.router.keyed(&mut self.cx, spec, parse, args, None)
            }
            Handler::Once => {
                let (once, spec, parse, wrapped) = Once::parse(args)?;
                self.router.keyed(&mut self.cx, spec, parse, wrapped, Some(once))
            }
            Handler::Local(local) => self.local(local, args),
            Handler::Container(subcommands) => {
                let sub = commands::find_sub(spec, subcommands, args)?;
                let name = subcommands.iter().find(|s| s.sub == sub).map(|s| s.name);
                self.cx.client.last_command.set((spec.name, name));
                local::subcommand(&mut self.cx, &mut self.router, sub, args)
            }
            Handler::Fan(Fan::Watch) => self.watch(spec, args),
            Handler::Fan(command) => FanOut::parse(command, args).map(Step::FanOut),
        }
    }

    fn local(&mut self, local: Local, args: Args<'_>) -> CommandResult {
        let Self { cx, multi, .. } = self;
        match local {
            Local::Ping => match args.len() {
                1 => {
                    cx.push_reply(Bytes::from_static(b"+PONG\r\n"));
                    Ok(Step::Next)
                }
                2 => cx.answer(|out| out.bulk(&args[1])),
                _ => Err(CommandError::WrongArity("ping".to_owned())),
            },
            Local::Echo => cx.answer(|out| out.bulk(&args[1])),
            Local::Hello => local::hello(cx, args),
            Local::Select => match integer(&args[1])? {
                0 => cx.answer(|out| out.ok()),
                _ => Err(CommandError::Select),
            },
            Local::Auth => users::auth(cx, args),
            Local::Time => {
                let now = Duration::from_millis(cx.now_ms);
                cx.answer(|out| {
                    out.array(2);
                    out.text(&now.as_secs().to_string());
                    out.text(&now.subsec_micros().to_string());
                })
            }
            Local::Quit => {
                cx.reply(|out| out.ok());
                Ok(Step::Close)
            }
            Local::Reset => {
                multi.end(cx);
                cx.client.protocol.set(Protocol::Resp2);
                cx.client.readonly.set(false);
                cx.client.name.take();
                cx.client.login.reset(&cx.server.users.borrow());
                cx.answer(|out| out.simple("RESET"))
            }
            Local::Multi => multi.begin(cx),
            Local::Exec => self.exec(),
            Local::Discard => multi.discard(cx),
            Local::Unwatch => {
                cx.server.watches.reset(&cx.client.watching, Watching::Nothing);
                cx.answer(|out| out.ok())
            }
            Local::Asking => cx.answer(|out| out.ok()),
            Local::Role => {
                let topology = Topology::of(&cx.server.core.view());
                cx.answer(|out| local::role_reply(&topology, out))
            }
            Local::BgSave => local::background_save(cx, args),
            Local::LastSave => {
                let seconds = cx.server.core.counters().snapshot_oldest_ms / 1000;
                cx.answer(|out| out.integer(seconds.cast_signed()))
            }
            Local::ReadOnly | Local::ReadWrite => {
                cx.client.readonly.set(local == Local::ReadOnly);
                cx.answer(|out| out.ok())
            }
        }
    }

    /// Handles `EXEC`.
    fn exec(&mut self) -> CommandResult {
        match self.multi.exec(&mut self.cx, &mut self.router)? {
            Exec::Step(step) => Ok(step),
            Exec::Local(transaction) => {
                self.run_locals(&transaction, &[]);
                Ok(Step::Next)
            }
            Exec::Held(transaction) => {
                self.held = Some(transaction);
                Ok(Step::FinishExec)
            }
        }
    }

    /// Completes `EXEC` once the shard has replied to the commands on keys.
    pub(super) fn finish_exec(&mut self) {
        let Some(transaction) = self.held.take() else { return };
        self.cx.client.request.set(RequestInfo { is_held: false, ..self.cx.client.request.get() });
        let reply = self.cx.client.held_reply.take();
        match array_elements(&reply) {
            Some(of_steps) => self.run_locals(&transaction, &of_steps),
            None => self.cx.push_reply(reply),
        }
    }

    /// Runs the transaction's locally answered commands, and replies with their results interleaved
    /// with the shard's replies, `of_steps`.
    fn run_locals(&mut self, transaction: &Transaction, of_steps: &[&[u8]]) {
        let reply = transaction.reply(self.cx.client.protocol.get(), of_steps, |args| {
            self.cx.begin_capture();
            self.resume(args);
            self.cx.end_capture()
        });
        self.cx.push_reply(reply);
    }

    /// Waits for the user directory to run `job`, then runs the command again. Returns `None` if
    /// the connection closes in the meantime.
    pub(super) async fn run_user_job(&mut self, job: Job, args: Args<'_>) -> Option<Step> {
        let (server, client) = (self.cx.server.clone(), self.cx.client.clone());
        let outcome = client.room.unless(|| client.is_killed(), server.directory.run(job)).await?;
        server.refresh_users();
        self.cx.update_time();
        client.login.outcome.set(Some(Box::new(outcome)));
        let step = self.resume(args);
        client.login.outcome.take();
        Some(step)
    }

    /// Handles `WATCH`.
    fn watch(&mut self, spec: &Spec, args: Args<'_>) -> CommandResult {
        if self.multi.is_open() {
            return Err(CommandError::WatchInMulti);
        }
        let slot = router::command_slot(&self.cx, spec, args)?;
        let place = match self.router.find_place(&mut self.cx, slot, true) {
            Ok(place) => place,
            Err(step) => return Ok(step),
        };
        let keys = args.from(1).iter().map(Bytes::copy_from_slice).collect();
        Ok(Step::FanOut(FanOut::Watch { shard: place.shard, slot, keys }))
    }

    /// Runs a request whose arity and permissions have already been checked.
    fn resume(&mut self, args: Args<'_>) -> Step {
        let done = match commands::find(&args[0]) {
            Some(spec) => self.execute(spec, args),
            None => Err(commands::unknown(args)),
        };
        done.inspect_err(|refused| self.cx.refuse(refused)).unwrap_or(Step::Next)
    }

    /// Returns the maximum sizes of an argument and of a request.
    pub(super) fn limits(&self) -> (usize, usize) {
        let settings = &self.cx.server.settings;
        match self.cx.client.login.is_missing() {
            true => (ANONYMOUS_REQUEST_BYTES_MAX, ANONYMOUS_REQUEST_BYTES_MAX),
            false => (settings.value_bytes_max.get(), settings.request_bytes_max()),
        }
    }

    /// Returns the error `refused`, or closes the connection without reading further if the request
    /// looks like HTTP. A web page can make a browser post to any address, and the body would
    /// otherwise be run as commands.
    fn unless_http(&self, args: Args<'_>, refused: CommandError) -> CommandResult {
        let name = &args[0];
        let is_http = name.eq_ignore_ascii_case(b"post")
            || name.eq_ignore_ascii_case(b"host:")
            || args.len() == 3 && args[2].starts_with(b"HTTP/");
        if !is_http {
            return Err(refused);
        }
        // A misdirected health check would repeat this warning forever.
        static IS_REPORTED: AtomicBool = AtomicBool::new(false);
        let (client, text) = (&self.cx.client.address, "closing a connection that sent HTTP");
        if IS_REPORTED.swap(true, Ordering::Relaxed) {
            tracing::debug!(%client, "{text}");
        } else {
            coracle::service::log_warn!(%client, "{text} to the Redis client port; this is logged only once");
        }
        Ok(Step::Close)
    }
}
