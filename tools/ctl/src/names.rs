//! Asks the catalog for the names of created shards.

use std::time::Duration;

use coracle::NodeId;
use coracle::admin::catalog::{CatalogRequest, NamedShard};
use coracle::admin::limits::LOOKUP_SHARDS_MAX;
use coracle_health::NameMap;

use super::client::CallError;
use super::session::Session;

/// Time to wait for a page of names, before only numbers are shown.
const IDENTIFY_WAIT: Duration = Duration::from_secs(2);

pub(super) fn ask(
    session: &Session,
    node: NodeId,
    request: &CatalogRequest,
    wait: Duration,
) -> Result<Vec<NamedShard>, CallError> {
    let wait = wait.min(session.left());
    session.connect_for(node, wait)?.catalog(request, wait)
}

/// Returns a function that asks `node` for names. It omits the names that are not found in time.
pub(super) fn look_up(session: &Session, node: NodeId) -> impl Fn(&[u32]) -> NameMap + Copy {
    move |ids| {
        let requests =
            ids.chunks(LOOKUP_SHARDS_MAX).map(|it| CatalogRequest::Identify(it.to_vec()));
        let pages = requests.map_while(|it| ask(session, node, &it, IDENTIFY_WAIT).ok());
        pages.flatten().map(|shard| (shard.id, shard.name)).collect()
    }
}
