//! The `CLIENT` command: inspecting and closing a core's connections.

use std::collections::BTreeSet;
use std::rc::Rc;

use coracle::service::Env;

use super::client_info::line;
use super::context::{CommandResult, Context, Step};
use super::users;
use crate::acl::Job;
use crate::client::{Client, Mute, RequestInfo};
use crate::commands::{CommandError, quoted};
use crate::limits::CLIENT_NAME_BYTES_MAX;
use crate::resp::{Args, parse_i64};

const KINDS: [&[u8]; 5] = [b"normal", b"master", b"replica", b"slave", b"pubsub"];

/// Filter of `CLIENT KILL`. A client must match every given criterion.
#[derive(Default)]
struct Filter {
    id: Option<u64>,
    address: Option<String>,
    own_address: Option<String>,
    kind: Option<Vec<u8>>,
    user: Option<String>,
    spares_sender: bool,
}

impl Filter {
    fn read(options: Args<'_>) -> Result<Self, CommandError> {
        let mut filter = Self { spares_sender: true, ..Self::default() };
        let mut options = options.iter();
        while let Some(option) = options.next() {
            let value = options.next().ok_or(CommandError::Syntax)?;
            let text = || String::from_utf8_lossy(value).into_owned();
            match &option.to_ascii_lowercase()[..] {
                b"id" => {
                    let id = parse_i64(value).and_then(|id| u64::try_from(id).ok());
                    filter.id = Some(id.filter(|id| *id > 0).ok_or(CommandError::KillId)?);
                }
                b"addr" => filter.address = Some(text()),
                b"laddr" => filter.own_address = Some(text()),
                b"type" => filter.kind = Some(client_kind(value)?),
                b"user" => filter.user = Some(text()),
                b"skipme" => {
                    filter.spares_sender = match &value.to_ascii_lowercase()[..] {
                        b"yes" => true,
                        b"no" => false,
                        _ => return Err(CommandError::Syntax),
                    };
                }
                _ => return Err(CommandError::Syntax),
            }
        }
        Ok(filter)
    }

    fn fits(&self, client: &Client, own_address: &str) -> bool {
        self.id.is_none_or(|id| id == client.id)
            && self.address.as_ref().is_none_or(|address| *address == client.address)
            && self.own_address.as_ref().is_none_or(|address| address == own_address)
            && self.user.as_ref().is_none_or(|user| *user == client.login.name())
            && self.kind.as_ref().is_none_or(|kind| kind == b"normal")
    }
}

fn client_kind(text: &[u8]) -> Result<Vec<u8>, CommandError> {
    let kind = text.to_ascii_lowercase();
    let is_known = KINDS.contains(&kind.as_slice());
    is_known.then_some(kind).ok_or_else(|| CommandError::ClientType(quoted(text)))
}

/// Handles `CLIENT KILL`, with an address or with filters.
pub(super) fn kill<E: Env>(cx: &mut Context<E>, args: Args<'_>) -> CommandResult {
    let (filter, by_address) = match args.len() {
        3 => {
            let address = Some(String::from_utf8_lossy(&args[2]).into_owned());
            (Filter { address, ..Filter::default() }, true)
        }
        _ => (Filter::read(args.from(2))?, false),
    };
    if let Some(name) = filter.user.as_ref().map(String::as_bytes) {
        let Some(users) = users::read_users(cx)? else { return Ok(Step::Users(Job::Read)) };
        if users.get(name).is_none() {
            return Err(CommandError::NoSuchUser(quoted(name)));
        }
    }
    let clients: Vec<Rc<Client>> = cx.server.clients.borrow().values().cloned().collect();
    let sender = cx.client.clone();
    let is_sender = |client: &Rc<Client>| Rc::ptr_eq(client, &sender);
    let killed: Vec<_> = clients
        .into_iter()
        .filter(|client| filter.fits(client, &cx.server.address))
        .filter(|client| !(filter.spares_sender && is_sender(client)))
        .collect();
    killed.iter().filter(|client| !is_sender(client)).for_each(|client| client.kill());
    if by_address && killed.is_empty() {
        return Err(CommandError::NoSuchClient);
    }
    cx.reply(|out| if by_address { out.ok() } else { out.count(killed.len()) });
    // Send the reply before closing the sender's own connection.
    Ok(if killed.iter().any(is_sender) { Step::Close } else { Step::Next })
}

/// Handles `CLIENT REPLY`.
pub(super) fn reply<E: Env>(cx: &mut Context<E>, mode: &[u8]) -> CommandResult {
    let now = cx.client.mute.get();
    let next = match &mode.to_ascii_lowercase()[..] {
        b"on" => Mute::No,
        b"off" => Mute::All,
        b"skip" if now == Mute::All => now,
        b"skip" => Mute::Next,
        _ => return Err(CommandError::Syntax),
    };
    cx.client.mute.set(next);
    if next == Mute::No {
        let request = cx.client.request.get();
        cx.client.request.set(RequestInfo { is_silent: false, ..request });
        cx.reply(|out| out.ok());
    }
    Ok(Step::Next)
}

/// Handles `CLIENT SETINFO`.
pub(super) fn set_info<E: Env>(
    cx: &mut Context<E>,
    attribute: &[u8],
    value: &[u8],
) -> CommandResult {
    let printable = |what| printable(value).ok_or(CommandError::ClientInfo(what));
    if attribute.eq_ignore_ascii_case(b"lib-name") {
        cx.client.library.borrow_mut().0 = printable("lib-name")?;
    } else if attribute.eq_ignore_ascii_case(b"lib-ver") {
        cx.client.library.borrow_mut().1 = printable("lib-ver")?;
    } else {
        return Err(CommandError::ClientOption(quoted(attribute)));
    }
    cx.answer(|out| out.ok())
}

/// Handles `CLIENT LIST`.
pub(super) fn list<E: Env>(cx: &mut Context<E>, args: Args<'_>) -> CommandResult {
    let all = |ids: Option<BTreeSet<u64>>, normal: bool| {
        let clients = cx.server.clients.borrow();
        let wanted = |client: &&Rc<Client>| {
            normal && ids.as_ref().is_none_or(|ids| ids.contains(&client.id))
        };
        clients.values().filter(wanted).map(|client| line(cx, client)).collect()
    };
    let text: String = match (args.len(), args.get(2)) {
        (2, _) => all(None, true),
        (4, Some(option)) if option.eq_ignore_ascii_case(b"type") => {
            let kind = client_kind(&args[3])?;
            all(None, kind == b"normal")
        }
        (4.., Some(option)) if option.eq_ignore_ascii_case(b"id") => {
            let id = |text| {
                let id = parse_i64(text).and_then(|id| u64::try_from(id).ok());
                id.ok_or(CommandError::ClientId)
            };
            let ids = args.from(3).iter().map(id).collect::<Result<_, _>>()?;
            all(Some(ids), true)
        }
        _ => return Err(CommandError::Syntax),
    };
    cx.answer(|out| out.verbatim(&text))
}

/// Returns `text` as a string if it is short enough and has no spaces or control characters.
fn printable(text: &[u8]) -> Option<String> {
    let fits = text.len() <= CLIENT_NAME_BYTES_MAX && text.iter().all(u8::is_ascii_graphic);
    fits.then(|| String::from_utf8_lossy(text).into_owned())
}

/// Validates the name of a client.
pub(super) fn client_name(text: &[u8]) -> Result<String, CommandError> {
    printable(text).ok_or(CommandError::ClientName)
}
