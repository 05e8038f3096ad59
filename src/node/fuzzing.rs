//! Gives the fuzz targets access to private parsers. This may change in any release.

use std::path::Path;

use super::data_dir::balancer_record;
use super::data_dir::kind_record::fixed_layers;
use super::monitor::http::{Response, respond};

/// Returns the response of a monitoring port on which each page contains its own path.
#[must_use]
pub fn http_response(request: &[u8]) -> Option<Vec<u8>> {
    respond(request, |path| Response::ok("text/plain", path.to_owned()))
}

/// Returns true if the data directory `dir` records both roles of nodes and layers of shards.
#[must_use]
pub fn has_roles_and_layers(dir: &Path) -> bool {
    balancer_record::read(dir).is_ok_and(|directives| !directives.roles.is_empty())
        & fixed_layers::read(dir).is_ok_and(|(layers, _)| !layers.runs().is_empty())
}
