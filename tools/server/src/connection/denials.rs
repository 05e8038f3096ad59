//! Records failed logins and denied commands, and lists them in `ACL LOG`.

use coracle::service::Env;

use super::client_info;
use super::context::{CommandResult, Context};
use crate::acl::{Denial, Reason, User};
use crate::commands::{AclError, CommandError, integer, is, quoted};
use crate::resp::Args;
use crate::state::add;

/// Number of entries that `ACL LOG` returns by default, as in Redis.
const DEFAULT_COUNT: i64 = 10;

/// Records a login with `command` that failed, as `user` if a user with the given name exists.
pub(super) fn note_login<E: Env>(cx: &Context<E>, command: &[u8], user: Option<&User>) {
    // Do not record an unknown name: it may be a misplaced password.
    let name = user.map(|user| user.name.as_str());
    tracing::info!(client = cx.client.address, user = name, "refused a login");
    note(cx, Reason::Auth, quoted(command), name.unwrap_or("(unknown user)"));
}

/// Records `refused` if the user lacks the permission for a command or key.
#[cold]
pub(super) fn note_refusal<E: Env>(cx: &Context<E>, refused: &CommandError) {
    match refused {
        CommandError::Acl(AclError::Command { user, command }) => {
            note(cx, Reason::Command, command.clone(), user);
        }
        CommandError::Acl(AclError::Key { user, key }) => note(cx, Reason::Key, key.clone(), user),
        _ => {}
    }
}

fn note<E: Env>(cx: &Context<E>, reason: Reason, object: String, user: &str) {
    let (stats, metrics) = (&cx.server.stats, &cx.server.metrics);
    let (counter, metric) = match reason {
        Reason::Auth => (&stats.denied_logins, &metrics.failed_logins),
        Reason::Command => (&stats.denied_commands, &metrics.denied_commands),
        Reason::Key => (&stats.denied_keys, &metrics.denied_commands),
    };
    add(counter, 1);
    metric.increment();
    let is_in_transaction = cx.client.queued.get().is_some() || cx.is_in_exec();
    let denial = Denial { reason, is_in_transaction, object, user: user.to_owned() };
    cx.server.acl_log.add(&denial, client_info::line(cx, &cx.client).trim_end(), cx.now_ms);
}

/// Handles `ACL LOG`.
pub(super) fn log<E: Env>(cx: &mut Context<E>, args: Args<'_>) -> CommandResult {
    let (log, now_ms) = (cx.server.acl_log.clone(), cx.now_ms);
    let count = match args.get(2) {
        _ if args.len() > 3 => return Err(CommandError::WrongArity("acl|log".to_owned())),
        Some(option) if is(option, "reset") => {
            log.reset();
            return cx.answer(|out| out.ok());
        }
        Some(count) => integer(count)?,
        None => DEFAULT_COUNT,
    };
    cx.answer(|out| log.write(usize::try_from(count).unwrap_or(0), now_ms, out))
}

/// Returns whether a request with an `ACL` subcommand is `ACL LOG`.
pub(super) fn is_log(args: Args<'_>) -> bool {
    args[1].eq_ignore_ascii_case(b"log")
}
