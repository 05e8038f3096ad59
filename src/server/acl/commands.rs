//! Per-connection login state, and the `AUTH` and `ACL` commands.
//!
//! A command that needs the stored users runs twice. The first run submits a job to the directory,
//! and the second finds the job's outcome in the connection's [`Login`].

use std::cell::{Cell, RefCell};
use std::sync::Arc;

use aws_lc_rs::digest::{SHA256, digest};
use bytes::Buf;
use coracle_engine::env::Env;
use coracle_engine::session::Owner;

use super::directory::Outcome;
use super::rights::{CATEGORIES, Operation};
use super::user::User;
use super::{AclError, DEFAULT, Job, Users};
use crate::server::commands::{self, CommandError, Spec, Sub, quoted};
use crate::server::limits::USER_BYTES_MAX;
use crate::server::local::Answered;
use crate::server::resp::{Args, Writer};
use crate::server::session::{Session, Step};
use crate::server::state::Shared;
use crate::server::upgrade::new_entries_allowed;

/// Login state of a connection.
#[derive(Default)]
pub(in crate::server) struct Login {
    user: RefCell<Option<Arc<User>>>,
    is_unrestricted: Cell<bool>,
    /// Whether the user's permissions have changed since `MULTI`.
    pub(in crate::server) has_changed: Cell<bool>,
    /// Outcome of the directory job for the current command.
    outcome: Cell<Option<Box<Outcome>>>,
}

impl Login {
    /// Resets the login to the state of a new connection.
    pub(in crate::server) fn reset(&self, users: &Users) {
        self.set(users.anonymous().cloned());
    }

    fn set(&self, user: Option<Arc<User>>) {
        self.is_unrestricted.set(user.as_ref().is_some_and(|user| user.is_unrestricted()));
        self.user.replace(user);
    }

    pub(in crate::server) fn is_missing(&self) -> bool {
        self.user.borrow().is_none()
    }

    pub(in crate::server) fn name(&self) -> String {
        self.user.borrow().as_ref().map_or(DEFAULT, |user| &user.name).to_owned()
    }

    /// Returns the owner ID for sessions that this user opens. The ID is stored in the log, so the
    /// formula must not change.
    pub(in crate::server) fn owner(&self) -> Owner {
        let hash = digest(&SHA256, self.name().as_bytes());
        Owner::new(hash.as_ref().get_u64_le())
    }

    #[inline]
    pub(in crate::server) fn check(
        &self,
        spec: &'static Spec,
        args: Args<'_>,
    ) -> Result<(), CommandError> {
        if self.is_unrestricted.get() {
            return Ok(());
        }
        match &*self.user.borrow() {
            Some(user) => Ok(user.check(spec, args)?),
            None if spec.needs_login() => Err(AclError::NotLoggedIn.into()),
            None => Ok(()),
        }
    }
}

/// Applies the current permissions to a core's connections, and closes connections whose user was
/// deleted.
pub(in crate::server) fn apply_changes<E: Env>(server: &Shared<E>) {
    let users = server.directory.users();
    if server.users.replace(users.clone()).is_same(&users) {
        return;
    }
    for client in server.clients.borrow().values() {
        let Some(old) = client.login.user.borrow().clone() else { continue };
        let new = users.get(old.name.as_bytes()).filter(|new| new.created == old.created);
        if new.is_none_or(|new| (&new.keys, &new.commands) != (&old.keys, &old.commands)) {
            client.login.has_changed.set(true);
        }
        client.login.set(new.cloned());
        if new.is_none() {
            client.drain();
        }
    }
}

/// Runs a command's directory job, then runs the command again. Returns `None` if the connection
/// closes in the meantime.
pub(in crate::server) async fn consult<E: Env>(
    session: &mut Session<E>,
    job: Job,
    args: Args<'_>,
) -> Option<Step> {
    let (server, client) = (session.server.clone(), session.client.clone());
    let outcome = client.room.unless(|| client.is_killed(), server.directory.run(job)).await?;
    apply_changes(&server);
    session.now_ms = server.env.unix_ms();
    client.login.outcome.set(Some(Box::new(outcome)));
    let step = session.resume(args);
    client.login.outcome.take();
    Some(step)
}

impl<E: Env> Session<E> {
    /// Returns the most recent users available, or `None` if they must be read first.
    pub(in crate::server) fn read_users(&self) -> Result<Option<Users>, AclError> {
        let users = self.server.users.borrow().clone();
        match self.client.login.outcome.take().map(|outcome| *outcome) {
            // A command within `EXEC` cannot wait.
            None if !self.is_in_exec() => Ok(None),
            Some(Err(error)) if users.stored.is_none() || error == AclError::Busy => Err(error),
            _ => Ok(Some(users)),
        }
    }

    /// Logs in, or returns the step that must run first.
    pub(in crate::server) fn log_in(
        &mut self,
        name: &[u8],
        password: &[u8],
    ) -> Result<Option<Step>, CommandError> {
        let mut user = self.server.users.borrow().configured.get(name).cloned();
        if user.is_none() {
            let Some(users) = self.read_users()? else { return Ok(Some(Step::Users(Job::Read))) };
            user = users.get(name).cloned();
        }
        if !user.as_ref().is_some_and(|user| user.accepts(password)) {
            // Do not log an unknown name: it may be a misplaced password.
            tracing::info!(
                client = self.client.address,
                user = user.as_ref().map(|user| &user.name),
                "refused a login"
            );
            return Err(CommandError::WrongPassword);
        }
        self.client.login.set(user);
        Ok(None)
    }

    pub(in crate::server) fn auth(&mut self, args: Args<'_>) -> Answered {
        let name = match args.len() {
            2 if self.server.users.borrow().need_login() => DEFAULT.as_bytes(),
            2 => return Err(CommandError::NoPassword),
            3 => &args[1],
            _ => return Err(CommandError::Syntax),
        };
        self.log_in(name, &args[args.len() - 1])?.map_or_else(|| self.answer(|out| out.ok()), Ok)
    }

    /// Handles `ACL CAT`.
    pub(in crate::server) fn acl_categories(&mut self, args: Args<'_>) -> Answered {
        match args.get(2).map(|name| quoted(name).to_ascii_lowercase()) {
            _ if args.len() > 3 => Err(CommandError::Syntax),
            None => self.answer(|out| texts(out, CATEGORIES)),
            Some(name) if CATEGORIES.contains(&&*name) => self.answer(|out| {
                texts(
                    out,
                    Operation::all()
                        .filter(|operation| operation.is_in(&name))
                        .map(Operation::name),
                )
            }),
            Some(name) => Err(AclError::Category(name).into()),
        }
    }

    /// Handles `ACL USERS`, `LIST`, `GETUSER` and `DRYRUN`.
    pub(in crate::server) fn acl_read(&mut self, sub: Sub, args: Args<'_>) -> Answered {
        let Some(users) = self.read_users()? else { return Ok(Step::Users(Job::Read)) };
        match (sub, args.get(2).and_then(|name| users.get(name))) {
            (Sub::AclUsers, _) => {
                self.answer(|out| texts(out, users.sorted().iter().map(|user| &user.name)))
            }
            (Sub::AclList, _) => self.answer(|out| texts(out, users.sorted())),
            (Sub::AclGetuser, None) => self.answer(|out| out.null()),
            (Sub::AclGetuser, Some(user)) => self.answer(|out| describe(user, out)),
            (_, None) => Err(CommandError::NoSuchUser(quoted(&args[2]))),
            (_, Some(user)) => self.dry_run(user, args.from(3)),
        }
    }

    fn dry_run(&mut self, user: &User, args: Args<'_>) -> Answered {
        let spec = commands::find(&args[0]).ok_or(CommandError::InvalidCommand)?;
        if !spec.takes(args.len()) {
            return Err(CommandError::WrongArity(spec.name.to_owned()));
        }
        match user.check(spec, args) {
            Ok(()) => self.answer(|out| out.ok()),
            Err(refusal) => {
                self.answer(|out| out.text(refusal.to_string().trim_start_matches("NOPERM ")))
            }
        }
    }

    /// Handles `ACL SETUSER` and `DELUSER`.
    pub(in crate::server) fn acl_change(&mut self, sub: Sub, args: Args<'_>) -> Answered {
        let sets = sub == Sub::AclSetuser;
        let names = || args.from(2).iter().take(if sets { 1 } else { usize::MAX });
        if let Some(outcome) = self.client.login.outcome.take() {
            let (count, users) = ((*outcome)?, Vec::from_iter(names().map(quoted)));
            let done = if sets { "set a user" } else { "deleted users" };
            tracing::info!(
                client = self.client.address,
                by = self.client.login.name(),
                ?users,
                "{done}"
            );
            return self.answer(|out| if sets { out.ok() } else { out.count(count) });
        }
        if args.from(2).iter().map(|arg| arg.len() + 1).sum::<usize>()
            > USER_BYTES_MAX + " reset".len()
        {
            return Err(AclError::UserTooLarge.into());
        }
        let users = self.server.users.borrow();
        if let Some(name) = names().find(|name| users.configured.get(name).is_some()) {
            return Err(AclError::Configured(quoted(name)).into());
        }
        if !sets {
            return Ok(Step::Users(Job::Delete(names().map(Vec::from).collect())));
        }
        let may_be_first = new_entries_allowed(&self.server.core.view())
            .map_err(|refusal| AclError::Upgrade(refusal.to_string()));
        Ok(Step::Users(Job::Set {
            name: args[2].into(),
            rules: args.from(3).iter().map(Vec::from).collect(),
            may_be_first: may_be_first.map_err(Box::new),
        }))
    }
}

fn texts(out: &mut Writer<'_>, texts: impl IntoIterator<Item = impl ToString>) {
    let texts = Vec::from_iter(texts);
    out.array(texts.len());
    texts.iter().for_each(|text| out.text(&text.to_string()));
}

fn describe(user: &User, out: &mut Writer<'_>) {
    out.map(6);
    out.text("flags");
    out.set(user.flags().count());
    user.flags().for_each(|flag| out.text(flag));
    out.text("passwords");
    texts(out, &user.password_hashes);
    let (commands, keys) =
        (user.commands.rules.join(" "), Vec::from_iter(user.keys.rules()).join(" "));
    ["commands", &commands, "keys", &keys, "channels", "", "selectors"]
        .into_iter()
        .for_each(|text| out.text(text));
    out.array(0);
}
