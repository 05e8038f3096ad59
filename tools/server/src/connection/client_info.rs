//! The line that describes a client in `CLIENT LIST`, `CLIENT INFO` and `ACL LOG`.

use std::time::Duration;

use coracle::service::Env;

use super::context::Context;
use crate::client::Client;

/// Formats a client's line, including the line ending.
pub(super) fn line<E: Env>(cx: &Context<E>, client: &Client) -> String {
    let now = cx.server.env.now();
    let seconds = |since: Duration| now.saturating_sub(since).as_secs();
    let library = client.library.borrow();
    let flags = match (client.queued.get().is_some(), client.readonly.get(), client.no_evict.get())
    {
        (false, false, false) => "N".to_owned(),
        (in_transaction, readonly, no_evict) => {
            [(in_transaction, 'x'), (readonly, 'r'), (no_evict, 'e')]
                .into_iter()
                .filter_map(|(is_set, flag)| is_set.then_some(flag))
                .collect()
        }
    };
    let queued = client.queued.get().map_or(-1, |queued| queued as i64);
    let command = match client.last_command.get() {
        ("", _) => "NULL".to_owned(),
        (name, None) => name.to_owned(),
        (name, Some(subcommand)) => format!("{name}|{subcommand}"),
    };
    let (requests, replies) = (client.payload_bytes_waiting(), client.reply_bytes());
    let user = client.login.name();
    format!(
        "id={} addr={} laddr={} fd=0 name={} age={} idle={} flags={flags} db=0 sub=0 psub=0 ssub=0 \
             multi={queued} qbuf={requests} qbuf-free=0 argv-mem={requests} multi-mem=0 rbs=0 rbp=0 obl=0 oll={} \
             omem={replies} tot-mem={} events=r cmd={command} user={user} redir=-1 resp={} lib-name={} lib-ver={}\n",
        client.id,
        client.address,
        cx.server.address,
        client.name.borrow(),
        seconds(client.created),
        seconds(client.last_active.get()),
        client.waiting(),
        requests + replies,
        client.protocol.get().number(),
        library.0,
        library.1,
    )
}
