//! The calls of a state machine that serve one request. A panic fails only that request.

use bytes::{Bytes, BytesMut};
use coracle_base::Payloads;
use coracle_base::panics::contain_request;

use super::{HostedMachine, MemoryApplier, Stopped};
use crate::feed::is_reserved;
use crate::machine::digests::Digest;
use crate::machine::gauges::Gauges;
use crate::machine::outcome;
use crate::machine::versions::scope::{self, Scope};
use crate::machine::versions::{Refusal, schema};
use crate::memory::Fullness;
use crate::services::mail::{self, is_mail};

/// Why a state machine did not answer a request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Unanswered {
    /// The state machine had already stopped.
    Stopped(Stopped),
    /// The state machine panicked on this request, and keeps serving.
    Panicked(String),
}

impl HostedMachine {
    /// Returns the scope of a request.
    #[inline]
    fn request_scope(&self) -> Scope {
        Scope { takes_findings: false, ..Scope::new(self.applier().in_effect) }
    }

    /// Returns the scope of a check of new commands.
    #[inline]
    fn check_scope(&self) -> Scope {
        Scope { follows_log: false, ..self.request_scope() }
    }

    pub(super) fn serve<T>(
        &self,
        method: &'static str,
        code: impl FnOnce(&MemoryApplier) -> T,
    ) -> Result<T, Unanswered> {
        self.check_running().map_err(Unanswered::Stopped)?;
        let result = self.request_scope().run(|| contain_request(method, || code(&self.applier())));
        result.map_err(Unanswered::Panicked)
    }

    /// Answers a query, and appends the result to `reply`.
    pub fn query(&self, request: &Bytes, reply: &mut BytesMut) -> Result<(), Unanswered> {
        // Files in memory cannot be damaged, and a client rejects an empty reply.
        self.serve("query", |applier| drop(applier.query(request, reply)))
    }

    /// Answers the read-only command `payload`, and appends the result to `reply`.
    pub fn read(&self, payload: &Bytes, reply: &mut BytesMut) -> Result<(), Unanswered> {
        self.serve("read", |applier| applier.read(payload, reply))
    }

    /// Returns true if the machine says that the command `payload` frees space.
    pub fn frees_space(&self, payload: &Bytes) -> bool {
        self.serve("frees_space", |applier| applier.frees_space(payload)).unwrap_or(false)
    }

    /// Returns the machine's gauges.
    pub fn gauges(&self) -> Gauges {
        let mut gauges = Gauges::default();
        if self.applier().may_have_gauges {
            let _ = self.serve("gauges", |applier| applier.state.gauges(&mut gauges));
            self.0.applier.borrow_mut().may_have_gauges = gauges.iter().len() > 0;
        }
        gauges
    }

    /// Tells [`Self::memory_growth`] whether the shard has reached the memory limit.
    pub fn set_fullness(&self, fullness: Fullness) {
        self.0.fullness.set(fullness);
    }

    /// Returns the memory growth that `payload` causes, or the payload's length if the state
    /// machine panics.
    pub fn memory_growth(&self, payload: &Bytes) -> u64 {
        let growth = if let Some(command) = mail::Entry::command_in(payload) {
            self.serve("memory_growth", |it| it.state.memory_growth(&payload.slice_ref(command)))
        } else if is_mail(payload) || is_reserved(payload) && self.offers_feed() {
            return 0;
        } else {
            self.serve("memory_growth", |applier| {
                applier.memory_growth(payload, self.0.fullness.get())
            })
        };
        growth.unwrap_or(payload.len().max(1) as u64)
    }

    /// Tells the machine that it will soon apply `payloads`.
    pub fn prefetch(&self, payloads: &mut dyn Iterator<Item = &Bytes>) {
        // Prefetching is only a hint, so a failure is ignored.
        let _ = self.serve("prefetch", |applier| applier.prefetch(payloads));
    }

    /// Returns true if the machine is running and says that it is self-contained.
    pub fn is_self_contained(&self) -> bool {
        let ask =
            || contain_request("is_self_contained", || self.applier().state.is_self_contained());
        self.stopped().is_none() && ask().unwrap_or(false)
    }

    /// Tells the [check](Self::check) whether messages would wait in vain for a switch.
    pub fn set_left_behind(&self, is_left_behind: bool) {
        self.0.is_left_behind.set(is_left_behind);
    }

    /// Decides whether `command` may enter the log.
    pub fn check(&self, command: &Bytes) -> Result<(), Refusal> {
        if is_mail(command) && schema::is_typed(&self.schema()) {
            let inner = mail::Entry::command_in(command).map(|it| command.slice_ref(it));
            let check = |it| scope::as_timer(|| self.check_command(&it));
            scope::IS_LEFT_BEHIND.set(self.0.is_left_behind.get());
            let checked = inner.map_or(Ok(()), check);
            scope::IS_LEFT_BEHIND.set(false);
            return checked;
        } else if outcome::split_mail(command).is_some() && schema::is_typed(&self.schema()) {
            return Err(Refusal::Unreadable("only a leader can write an outcome".to_owned()));
        } else if is_reserved(command) && self.offers_feed() {
            return Ok(());
        }
        self.check_command(command)
    }

    fn check_command(&self, command: &Bytes) -> Result<(), Refusal> {
        let scope = self.check_scope();
        let in_effect = self.version_in_effect();
        match scope.run(|| self.schema().version_of(command)).map_err(Refusal::Unreadable)? {
            needed if needed > in_effect => Err(Refusal::NeedsVersion { needed, in_effect }),
            _ => Ok(()),
        }
    }

    /// Returns true if all `commands` pass the [check](Self::check).
    pub fn accepts_all(&self, commands: &Payloads) -> bool {
        let scope = self.check_scope();
        let accepts = || self.schema().accepts_all(commands, self.version_in_effect());
        scope.run(|| contain_request("check", accepts)).unwrap_or(false)
    }

    /// Returns the digest of the whole state, if the machine provides one.
    pub fn digest(&self) -> Option<Digest> {
        self.serve("digest", |it| Some([it.state.digest()?, it.digest().ok()?].into_iter().sum()))
            .ok()?
    }
}
