//! The other machines to which a machine can send messages.
//!
//! A sender stores the commands of its targets, and their sizes decide whether its outbox has room. Its
//! replicas must therefore encode them alike, whichever release each runs. A sender declares no targets,
//! so its [description](super::description) has the commands of all other typed kinds of the application.

use std::any::TypeId;
use std::collections::BTreeMap;

use coracle_codec::format::Shape;
use serde::{Deserialize, Serialize};

use super::layout::encode_record;
use crate::limits::DESCRIBED_MESSAGES_BYTES_MAX;

/// Identifies a kind in all releases, unlike the type of its machine.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub(crate) enum KindId {
    /// With the number of its first shard.
    Fixed(u32),
    Created(String),
}

/// A typed kind of this program.
pub(super) struct Target {
    pub kind: KindId,
    pub machine: TypeId,
    pub command: Shape,
}

/// Returns the shapes of the commands of as many `targets` as a description has room for.
pub(super) fn describe(targets: &[Target]) -> BTreeMap<KindId, Shape> {
    let (mut shapes, mut bytes) = (BTreeMap::new(), 0);
    for Target { kind, command, .. } in targets {
        bytes += encode_record(kind).len() + encode_record(command).len();
        if bytes > DESCRIBED_MESSAGES_BYTES_MAX {
            break;
        }
        shapes.insert(kind.clone(), command.clone());
    }
    shapes
}
