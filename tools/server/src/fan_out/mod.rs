//! Commands that wait for all earlier replies of their connection and then query the core's shards:
//! the commands about all keys, `INFO`, `WAIT` and `WATCH`.

mod info;
mod scan;
mod shards;

use bytes::Bytes;
use coracle::ShardId;
use coracle::service::Env;

use self::shards::Shards;
use super::client::Client;
use super::commands::{self, CommandError, Fan, ScanRequest, integer, is};
use super::kv::FirstDeadline;
use super::kv::op::Read;
use super::refusal;
use super::resp::Args;
use super::state::Shared;
use super::watch::Watching;

/// A command about the keys of this core.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum FanOut {
    Info(Vec<&'static str>),
    DbSize,
    Keys(Bytes),
    Scan(ScanRequest),
    RandomKey,
    Flush,
    CountInSlot(u16),
    KeysInSlot(u16, u64),
    Watch { shard: ShardId, slot: u16, keys: Vec<Bytes> },
    Wait,
}

impl FanOut {
    pub(crate) fn parse(command: Fan, args: Args<'_>) -> Result<Self, CommandError> {
        Ok(match command {
            Fan::Info => Self::Info(commands::info::sections(args.from(1))),
            Fan::DbSize => Self::DbSize,
            Fan::Keys => Self::Keys(Bytes::copy_from_slice(&args[1])),
            Fan::Scan => Self::Scan(commands::scan(args)?),
            Fan::RandomKey => Self::RandomKey,
            Fan::Wait => {
                integer(&args[1])?;
                if integer(&args[2])? < 0 {
                    return Err(CommandError::NegativeTimeout);
                }
                Self::Wait
            }
            // `WATCH` targets a single slot, so its request is built during routing.
            Fan::Watch => return Err(CommandError::WatchInMulti),
            Fan::Flush => match args.get(1) {
                None => Self::Flush,
                Some(mode) if args.len() == 2 && (is(mode, "sync") || is(mode, "async")) => {
                    Self::Flush
                }
                Some(_) => return Err(CommandError::Syntax),
            },
        })
    }
}

/// Runs a fan-out command and returns its reply, which may be an error.
pub(crate) async fn run<E: Env>(server: &Shared<E>, client: &Client, request: FanOut) -> Bytes {
    let shards = Shards { server, client, stale: client.readonly.get() };
    let reply = match request {
        FanOut::Info(sections) => {
            let text = info::text(server, &sections).await;
            Ok(shards.reply(|out| out.verbatim(&text)))
        }
        FanOut::DbSize => shards.size().await,
        FanOut::Keys(pattern) => shards.keys(&pattern).await,
        FanOut::Scan(request) => scan::run(&shards, &request).await,
        FanOut::RandomKey => shards.random_key().await,
        FanOut::Flush => shards.flush().await,
        FanOut::CountInSlot(slot) => shards.slot(slot, &Read::CountInSlot { slot }).await,
        FanOut::KeysInSlot(slot, count) => {
            shards.slot(slot, &Read::KeysInSlot { slot, count }).await
        }
        FanOut::Wait => Ok(shards.replicas_reached()),
        FanOut::Watch { shard, slot, keys } => {
            let watched = watch(server, client, (shard, slot), &keys).await;
            watched.map(|()| shards.reply(|out| out.ok()))
        }
    };
    reply.unwrap_or_else(|refusal| refusal)
}

/// Runs `WATCH`. When it succeeds, all earlier writes have been applied, and all later ones are
/// tracked.
async fn watch<E: Env>(
    server: &Shared<E>,
    client: &Client,
    (shard, slot): (ShardId, u16),
    keys: &[Bytes],
) -> Result<(), Bytes> {
    let watching = async {
        let since =
            server.watches.register(&mut client.watching.borrow_mut(), (shard, slot), keys)?;
        // Wait until all earlier proposals are applied.
        let barrier = server.core.propose(shard, server.tick(shard)).await;
        let barrier =
            barrier.map_err(|why| refusal::of_proposal(&server.core.view(), slot, &why))?;
        let question = server.encode(Default::default(), false, |out| {
            out.first_deadline(keys.iter().map(|key| &key[..]))
        });
        let answer = server.ask((shard, slot), &question, false).await?;
        let found = FirstDeadline::decode(&answer).ok_or(answer)?;
        server.watches.confirm(&mut client.watching.borrow_mut(), since, barrier.term, &found);
        Ok(())
    };
    watching.await.inspect_err(|_| server.watches.reset(&client.watching, Watching::Failed))
}
