//! `coraclectl catalog`: creates, lists and deletes shards by name.

use std::io::IsTerminal;

use std::time::Duration;

use clap::Subcommand;
use coracle::NodeId;
use coracle::admin::catalog::{CatalogRequest, NamedShard};
use coracle::admin::protocol::FailureKind;
use serde_json::json;

use super::drive::Progress;
use super::session::{Listing, Session};
use super::show::escape;
use super::{CtlError, Done, show};

/// How long one attempt may take.
const ATTEMPT_WAIT: Duration = Duration::from_secs(15);

/// Pause before a retry.
const PAUSE: Duration = Duration::from_millis(500);

#[derive(Debug, clap::Args)]
pub(super) struct CatalogArgs {
    #[command(subcommand)]
    command: Option<CatalogCommand>,
}

#[derive(Debug, Subcommand)]
enum CatalogCommand {
    /// List the created shards. This is the default.
    List {
        /// List all of them, even on a terminal, which otherwise gets the first 100.
        #[arg(long)]
        all: bool,
    },
    /// Show one shard.
    Show {
        /// The name of the shard.
        name: String,
    },
    /// Create a shard, unless it exists with the same settings.
    Create {
        /// The name of the shard.
        name: String,
        /// The kind of its state machine, which the program of the nodes registers.
        #[arg(long)]
        kind: String,
        /// The parameters that the kind receives.
        #[arg(long, value_name = "TEXT", default_value = "", hide_default_value = true)]
        parameters: String,
        /// The replication factor [default: that of the balancer, or else up to 3].
        #[arg(long, value_name = "N")]
        replicas: Option<usize>,
    },
    /// Delete a shard and all its data.
    Delete {
        /// The name of the shard.
        name: String,
        /// Confirm that the data may be lost.
        #[arg(long, required = true)]
        yes: bool,
        /// Also delete the messages that it has yet to deliver to other shards.
        #[arg(long)]
        force: bool,
    },
}

pub(super) fn run(
    session: &mut Session,
    args: CatalogArgs,
    as_json: bool,
) -> Result<Done, CtlError> {
    // A script must not take a part of the list for the whole.
    let lists_all = as_json
        || !std::io::stdout().is_terminal()
        || matches!(args.command, Some(CatalogCommand::List { all: true }));
    let max = if lists_all { usize::MAX } else { show::CREATED_ROWS_MAX };
    let request = match args.command.unwrap_or(CatalogCommand::List { all: false }) {
        CatalogCommand::List { .. } => CatalogRequest::ListAfter(String::new()),
        CatalogCommand::Show { name } => CatalogRequest::Find(name),
        CatalogCommand::Create { name, kind, parameters, replicas } => {
            let mut shard = NamedShard::default();
            (shard.name, shard.kind) = (name, kind);
            (shard.parameters, shard.replicas) = (parameters.into(), replicas);
            CatalogRequest::Create(shard)
        }
        CatalogCommand::Delete { name, force: true, .. } => CatalogRequest::ForceDelete(name),
        CatalogCommand::Delete { name, .. } => CatalogRequest::Delete(name),
    };
    let node = session.look_at(Listing::Nothing)?.contact;
    let mut shards = call(session, node, &request)?;
    while let (CatalogRequest::ListAfter(_), Some(last)) = (&request, shards.last())
        && shards.len() <= max
    {
        session.renew();
        let page = call(session, node, &CatalogRequest::ListAfter(last.name.clone()))?;
        if page.is_empty() {
            break;
        }
        shards.extend(page);
    }
    let text = match (&request, shards.first()) {
        (CatalogRequest::Find(name), None) => {
            return Err(CtlError::Unfit(format!("there is no shard named {name:?}")));
        }
        (CatalogRequest::Delete(name) | CatalogRequest::ForceDelete(name), None) => {
            format!("there is no shard named {name:?}\n")
        }
        (CatalogRequest::Delete(name) | CatalogRequest::ForceDelete(name), Some(it)) => {
            format!("deleted shard {} ({name:?})\n", it.id)
        }
        (_, None) => "there are no created shards\n".to_owned(),
        _ if shards.len() > max => {
            table(&shards[..max]) + "and more; coraclectl catalog list --all lists all\n"
        }
        _ => table(&shards),
    };
    Ok(Done { text, json: json!({"shards": shards}) })
}

fn table(shards: &[NamedShard]) -> String {
    let row = |shard: &NamedShard| {
        let replicas = shard.replicas.map_or_else(|| "default".to_owned(), |it| it.to_string());
        let parameters = shard.parameters.escape_ascii().to_string();
        vec![shard.id.to_string(), escape(&shard.name), escape(&shard.kind), replicas, parameters]
    };
    let rows: Vec<_> = shards.iter().map(row).collect();
    show::table(&["shard", "name", "kind", "replicas", "parameters"], &[0], &rows)
}

/// Sends a request, and repeats it until it succeeds, is refused or runs out of time. A change that
/// may have taken effect is not repeated, because it could undo what another client has done since.
fn call(
    session: &mut Session,
    mut node: NodeId,
    request: &CatalogRequest,
) -> Result<Vec<NamedShard>, CtlError> {
    let mut progress = Progress::default();
    loop {
        let wait = session.left().min(ATTEMPT_WAIT);
        let admin = session.connect_in_time(node);
        let error = match admin.and_then(|mut it| it.catalog(request, wait)) {
            Ok(shards) => return Ok(shards),
            Err(error) => error,
        };
        if matches!(error.kind(), FailureKind::Refused | FailureKind::Invalid) {
            return Err(CtlError::Refused(error.to_string()));
        }
        if let CatalogRequest::Delete(name)
        | CatalogRequest::ForceDelete(name)
        | CatalogRequest::Create(NamedShard { name, .. }) = request
            && error.kind() == FailureKind::Unknown
        {
            let reason = format!(
                "{error}; the change may have taken effect, check with: coraclectl catalog show {name:?}"
            );
            return Err(CtlError::NoAnswer { node, reason });
        }
        progress.say(error.to_string());
        session.pause(PAUSE);
        if session.left().is_zero() {
            return Err(session.timed_out(error.to_string()));
        }
        node = session.look_at(Listing::Nothing)?.contact;
    }
}
