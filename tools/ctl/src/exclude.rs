//! `exclude`: lets a cluster switch to a new machine version without some of its shards.

use std::collections::BTreeMap;

use coracle::NodeId;
use coracle::admin::limits::{REQUEST_BYTES_MAX, WAIT_DEFAULT};
use coracle::admin::protocol::{Answer, Request};
use coracle_health::text;
use serde_json::json;

use super::args::ExcludeArgs;
use super::client::{AdminClient, CallError};
use super::session::Session;
use super::{CtlError, Done, observe, verify};

/// The number of shards that surely fit into one request.
const SHARDS_PER_REQUEST: usize = REQUEST_BYTES_MAX / 16;

pub(super) fn run(session: &mut Session, args: &ExcludeArgs) -> Result<Done, CtlError> {
    let (_, observation) = observe::now(session)?;
    let shards = verify::choose(&observation, Some(&args.shards), "exclude")?;
    // Each node stores the choice, because a replica may move there. Nothing changes unless all answer.
    let (mut nodes, mut newest) = (Vec::new(), BTreeMap::<u32, u32>::new());
    for node in observation.members.keys().copied().map(NodeId) {
        let mut admin = session.connect(node).map_err(silent(node))?;
        let answer = admin.call(Request::Versions {}, WAIT_DEFAULT).map_err(silent(node))?;
        let Answer::Versions(versions) = answer else {
            return Err(silent(node)(admin.unexpected()));
        };
        for (shard, version) in versions {
            newest.entry(shard).and_modify(|it| *it = version.max(*it)).or_insert(version);
        }
        nodes.push((node, admin));
    }
    let mut groups = BTreeMap::<Option<u32>, Vec<u32>>::new();
    for shard in shards {
        let version = args.machine_version.or(newest.get(&shard).copied());
        if version.is_none() && !args.undo {
            let message = format!("no replica of shard {shard} is running; give --machine-version");
            return Err(CtlError::Unfit(message));
        }
        groups.entry(version.filter(|_| !args.undo)).or_default().push(shard);
    }
    let (mut text, mut changes) = (String::new(), Vec::new());
    for (version, shards) in groups {
        for (node, admin) in &mut nodes {
            store(admin, &shards, version).map_err(silent(*node))?;
        }
        changes.push(json!({"shards": shards, "version": version}));
        text += &match version {
            Some(it) => format!("the switch to machine version {it} does not wait for "),
            None => "a switch waits for ".to_owned(),
        };
        text += &(text::shards(shards) + "\n");
    }
    Ok(Done { text, json: json!({"exclusions": changes}) })
}

fn store(admin: &mut AdminClient, shards: &[u32], version: Option<u32>) -> Result<(), CallError> {
    for shards in shards.chunks(SHARDS_PER_REQUEST) {
        admin.call(Request::Exclude { shards: shards.to_vec(), version }, WAIT_DEFAULT)?;
    }
    Ok(())
}

fn silent(node: NodeId) -> impl Fn(CallError) -> CtlError {
    move |error| CtlError::NoAnswer {
        node,
        reason: format!("{error}; repeat the command once all nodes are up"),
    }
}
