//! Tests of the markers that an [`Applier`] handles by itself.
#![allow(clippy::unwrap_used)]

use std::sync::Arc;

use bytes::BytesMut;
use coracle_base::{LogIndex, ShardId, Term};

use super::{Applier, EntryFormat, StandIn};
use crate::machine::contract::Apply;
use crate::machine::digests::Digest;
use crate::machine::versions::{Marker, Schema, schema};
use crate::services::rows::Table;

#[test]
fn a_new_term_drops_the_parts_of_an_unfinished_outcome() {
    let mut applier = StandIn::applier(EntryFormat::default());
    applier.schema = schema::typed(Schema::default(), Arc::new(|it: &[u8]| Digest::of(it)));
    let mut index = LogIndex(0);
    let mut parts_after = |term, marker: Marker, step: &[u8]| {
        index = index.next();
        let payload = &marker.with_step(step);
        let entry = Apply { shard: ShardId(0), index, term: Term(term), payload };
        applier.apply_marker(entry, &mut BytesMut::new()).unwrap();
        stored_parts(&mut applier)
    };
    parts_after(1, Marker::Rules, b"");
    parts_after(1, Marker::Text, b"");
    parts_after(1, Marker::Part(0), b"one, ");
    assert_eq!(parts_after(1, Marker::Part(1), b"two"), b"one, two");
    assert_eq!(parts_after(2, Marker::Text, b""), b"");
}

fn stored_parts(applier: &mut Applier<StandIn>) -> Vec<u8> {
    let mut parts = Vec::new();
    if let Some(rows) = applier.services_mut().rows() {
        rows.scan(&Table::Parts.key(&[]), |_, piece| {
            parts.extend_from_slice(piece);
            true
        });
    }
    parts
}
