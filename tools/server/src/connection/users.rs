//! The `AUTH` and `ACL` commands.
//!
//! A command that needs the stored users runs twice. The first run submits a job to the directory,
//! and the second finds the job's outcome in the connection's login state.

use coracle::service::Env;

use super::context::{CommandResult, Context, Step};
use super::denials;
use crate::acl::{CATEGORIES, DEFAULT, Job, Operation, User, Users};
use crate::commands::{self, AclError, CommandError, Sub, quoted};
use crate::limits::USER_BYTES_MAX;
use crate::resp::{Args, Writer};

/// Returns the most recent users available, or `None` if they must be read first.
pub(super) fn read_users<E: Env>(cx: &Context<E>) -> Result<Option<Users>, AclError> {
    let users = cx.server.users.borrow().clone();
    match cx.client.login.outcome.take().map(|outcome| *outcome) {
        // A command within `EXEC` cannot wait.
        None if !cx.is_in_exec() => Ok(None),
        Some(Err(error)) if users.stored.is_none() || error == AclError::Busy => Err(error),
        _ => Ok(Some(users)),
    }
}

/// Logs in for `command`, or returns the step that reads the stored users if they are needed first.
pub(super) fn log_in<E: Env>(
    cx: &mut Context<E>,
    command: &[u8],
    name: &[u8],
    password: &[u8],
) -> Result<Option<Step>, CommandError> {
    let mut user = cx.server.users.borrow().configured.get(name).cloned();
    if user.is_none() {
        let Some(users) = read_users(cx)? else { return Ok(Some(Step::Users(Job::Read))) };
        user = users.get(name).cloned();
    }
    if !user.as_ref().is_some_and(|user| user.accepts(password)) {
        denials::note_login(cx, command, user.as_deref());
        return Err(CommandError::WrongPassword);
    }
    cx.client.login.set(user);
    Ok(None)
}

/// Handles `AUTH`.
pub(super) fn auth<E: Env>(cx: &mut Context<E>, args: Args<'_>) -> CommandResult {
    let name = match args.len() {
        2 if cx.server.users.borrow().need_login() => DEFAULT.as_bytes(),
        2 => return Err(CommandError::NoPassword),
        3 => &args[1],
        _ => return Err(CommandError::Syntax),
    };
    log_in(cx, &args[0], name, &args[args.len() - 1])?.map_or_else(|| cx.answer(|out| out.ok()), Ok)
}

/// Handles `ACL CAT`.
pub(super) fn categories<E: Env>(cx: &mut Context<E>, args: Args<'_>) -> CommandResult {
    match args.get(2).map(|name| quoted(name).to_ascii_lowercase()) {
        _ if args.len() > 3 => Err(CommandError::Syntax),
        None => cx.answer(|out| texts(out, CATEGORIES)),
        Some(name) if CATEGORIES.contains(&&*name) => cx.answer(|out| {
            texts(
                out,
                Operation::all().filter(|operation| operation.is_in(&name)).map(Operation::name),
            )
        }),
        Some(name) => Err(AclError::Category(name).into()),
    }
}

/// Handles `ACL USERS`, `LIST`, `GETUSER` and `DRYRUN`.
pub(super) fn read<E: Env>(cx: &mut Context<E>, sub: Sub, args: Args<'_>) -> CommandResult {
    let Some(users) = read_users(cx)? else { return Ok(Step::Users(Job::Read)) };
    match (sub, args.get(2).and_then(|name| users.get(name))) {
        (Sub::AclUsers, _) => {
            cx.answer(|out| texts(out, users.sorted().iter().map(|user| &user.name)))
        }
        (Sub::AclList, _) => cx.answer(|out| texts(out, users.sorted())),
        (Sub::AclGetuser, None) => cx.answer(|out| out.null()),
        (Sub::AclGetuser, Some(user)) => cx.answer(|out| user.describe(out)),
        (_, None) => Err(CommandError::NoSuchUser(quoted(&args[2]))),
        (_, Some(user)) => dry_run(cx, user, args.from(3)),
    }
}

fn dry_run<E: Env>(cx: &mut Context<E>, user: &User, args: Args<'_>) -> CommandResult {
    let spec = commands::find(&args[0]).ok_or(CommandError::InvalidCommand)?;
    if !spec.takes(args.len()) {
        return Err(CommandError::WrongArity(spec.name.to_owned()));
    }
    match user.check(spec, args) {
        Ok(()) => cx.answer(|out| out.ok()),
        Err(refusal) => {
            cx.answer(|out| out.text(refusal.to_string().trim_start_matches("NOPERM ")))
        }
    }
}

/// Handles `ACL SETUSER` and `DELUSER`.
pub(super) fn change<E: Env>(cx: &mut Context<E>, sub: Sub, args: Args<'_>) -> CommandResult {
    let sets = sub == Sub::AclSetuser;
    let names = || args.from(2).iter().take(if sets { 1 } else { usize::MAX });
    if let Some(outcome) = cx.client.login.outcome.take() {
        let (count, users) = ((*outcome)?, Vec::from_iter(names().map(quoted)));
        let done = if sets { "set a user" } else { "deleted users" };
        tracing::info!(client = cx.client.address, by = cx.client.login.name(), ?users, "{done}");
        return cx.answer(|out| if sets { out.ok() } else { out.count(count) });
    }
    if args.from(2).iter().map(|arg| arg.len() + 1).sum::<usize>() > USER_BYTES_MAX + " reset".len()
    {
        return Err(AclError::UserTooLarge.into());
    }
    let users = cx.server.users.borrow();
    if let Some(name) = names().find(|name| users.configured.get(name).is_some()) {
        return Err(AclError::Configured(quoted(name)).into());
    }
    if !sets {
        return Ok(Step::Users(Job::Delete(names().map(Vec::from).collect())));
    }
    Ok(Step::Users(Job::Set {
        name: args[2].into(),
        rules: args.from(3).iter().map(Vec::from).collect(),
    }))
}

fn texts(out: &mut Writer<'_>, texts: impl IntoIterator<Item = impl ToString>) {
    let texts = Vec::from_iter(texts);
    out.array(texts.len());
    texts.iter().for_each(|text| out.text(&text.to_string()));
}
