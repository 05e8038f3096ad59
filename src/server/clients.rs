//! The `CLIENT` command: inspecting and closing a core's connections.

use std::collections::BTreeSet;
use std::rc::Rc;
use std::time::Duration;

use coracle_engine::env::Env;

use super::acl::Job;
use super::commands::{CommandError, quoted};
use super::local::{Answered, printable};
use super::resp::{Args, parse_i64};
use super::session::{Session, Step};
use super::state::{Client, Mute};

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

impl<E: Env> Session<E> {
    /// Handles `CLIENT KILL`, with an address or with filters.
    pub(super) fn client_kill(&mut self, args: Args<'_>) -> Answered {
        let (filter, by_address) = match args.len() {
            3 => {
                let address = Some(String::from_utf8_lossy(&args[2]).into_owned());
                (Filter { address, ..Filter::default() }, true)
            }
            _ => (Filter::read(args.from(2))?, false),
        };
        if let Some(name) = filter.user.as_ref().map(String::as_bytes) {
            let Some(users) = self.read_users()? else { return Ok(Step::Users(Job::Read)) };
            if !users.has(name) {
                return Err(CommandError::NoSuchUser(quoted(name)));
            }
        }
        let clients: Vec<Rc<Client>> = self.server.clients.borrow().values().cloned().collect();
        let sender = self.client.clone();
        let is_sender = |client: &Rc<Client>| Rc::ptr_eq(client, &sender);
        let killed: Vec<_> = clients
            .into_iter()
            .filter(|client| filter.fits(client, &self.server.address))
            .filter(|client| !(filter.spares_sender && is_sender(client)))
            .collect();
        killed.iter().filter(|client| !is_sender(client)).for_each(|client| client.kill());
        if by_address && killed.is_empty() {
            return Err(CommandError::NoSuchClient);
        }
        self.reply(|out| if by_address { out.ok() } else { out.count(killed.len()) });
        // Send the reply before closing the sender's own connection.
        Ok(if killed.iter().any(is_sender) { Step::Close } else { Step::Next })
    }

    /// Handles `CLIENT REPLY`.
    pub(super) fn client_reply(&mut self, mode: &[u8]) -> Answered {
        let now = self.client.mute.get();
        let next = match &mode.to_ascii_lowercase()[..] {
            b"on" => Mute::No,
            b"off" => Mute::All,
            b"skip" if now == Mute::All => now,
            b"skip" => Mute::Next,
            _ => return Err(CommandError::Syntax),
        };
        self.client.mute.set(next);
        if next == Mute::No {
            let taken = self.client.taken.get();
            self.client.taken.set(super::record::Taken { is_silent: false, ..taken });
            self.reply(|out| out.ok());
        }
        Ok(Step::Next)
    }

    pub(super) fn client_setinfo(&mut self, attribute: &[u8], value: &[u8]) -> Answered {
        let printable = |what| printable(value).ok_or(CommandError::ClientInfo(what));
        if attribute.eq_ignore_ascii_case(b"lib-name") {
            self.client.library.borrow_mut().0 = printable("lib-name")?;
        } else if attribute.eq_ignore_ascii_case(b"lib-ver") {
            self.client.library.borrow_mut().1 = printable("lib-ver")?;
        } else {
            return Err(CommandError::ClientOption(quoted(attribute)));
        }
        self.answer(|out| out.ok())
    }

    pub(super) fn client_list(&mut self, args: Args<'_>) -> Answered {
        let all = |ids: Option<BTreeSet<u64>>, normal: bool, session: &Self| {
            let clients = session.server.clients.borrow();
            let wanted = |client: &&Rc<Client>| {
                normal && ids.as_ref().is_none_or(|ids| ids.contains(&client.id))
            };
            clients.values().filter(wanted).map(|client| session.client_line(client)).collect()
        };
        let text: String = match (args.len(), args.get(2)) {
            (2, _) => all(None, true, self),
            (4, Some(option)) if option.eq_ignore_ascii_case(b"type") => {
                let kind = client_kind(&args[3])?;
                all(None, kind == b"normal", self)
            }
            (4.., Some(option)) if option.eq_ignore_ascii_case(b"id") => {
                let id = |text| {
                    let id = parse_i64(text).and_then(|id| u64::try_from(id).ok());
                    id.ok_or(CommandError::ClientId)
                };
                let ids = args.from(3).iter().map(id).collect::<Result<_, _>>()?;
                all(Some(ids), true, self)
            }
            _ => return Err(CommandError::Syntax),
        };
        self.answer(|out| out.verbatim(&text))
    }

    pub(super) fn client_line(&self, client: &Client) -> String {
        let now = self.server.env.now();
        let seconds = |since: Duration| now.saturating_sub(since).as_secs();
        let library = client.library.borrow();
        let flags =
            match (client.queued.get().is_some(), client.readonly.get(), client.no_evict.get()) {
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
            self.server.address,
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
}
