//! Tests of the formats of the extended commands, and of their handling before an upgrade is complete.

#![allow(clippy::unwrap_used)]

use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use coracle_base::{LogIndex, ShardId, Term};
use coracle_shard::Apply;
use coracle_shard::services::effects::TimerId;
use coracle_tables::row_map::Order;

use super::codec::{self, Control};
use super::keys::Space;
use super::metadata::{Metadata, Stamp};
use super::*;

/// Each command, its encoding after the prefix, and whether a full disk accepts it.
fn extended_commands() -> [(Bytes, &'static [u8], bool); 6] {
    let put = WriteBatch::new().put_expiring("k", "v", Duration::from_millis(9));
    let delete = WriteBatch::new().if_revision("k", 7).delete("k");
    [
        (put.encode().unwrap(), b"\x01\x07\x01\0\0\0k\x01\0\0\0v\x09\0\0\0\0\0\0\0", false),
        (delete.encode().unwrap(), b"\x01\x08\x01\0\0\0k\x07\0\0\0\0\0\0\0\x02\x01\0\0\0k", true),
        (Control::DeleteRange(KeyRange::prefix("k")).encode(), b"\x02\x01\0\0\0k\x01\0\0\0l", true),
        (Control::Watch(KeyRange::all()).encode(), b"\x03\0\0\0\0", true),
        (Control::StopWatches.encode(), b"\x04", true),
        (Control::Place(KeyRange::all(), &[]).encode(), b"\x05\0\0\0\0\0\0\0\0", true),
    ]
}

#[test]
fn the_formats_are_stable() {
    for (command, bytes, frees_space) in extended_commands() {
        assert_eq!(command, [b"\x01\x06KV", bytes].concat());
        assert_eq!(Commands::frees_space(&command), frees_space);
    }
    let head = [5, u64::from_le_bytes(*b"the tag."), 2, 3, 4, 6].map(u64::to_le_bytes).concat();
    let unbounded = Metadata::decode(Some(&head[..32]), None).unwrap().unwrap();
    assert!(unbounded.head.may_expire(b"k"));
    let ranges = b"\x05\0\0\0\x01\0\0\0a\x0a\0\0\0\x01\0\0\0k\x01\0\0\0l";
    let metadata = Metadata::decode(Some(&head), Some(ranges)).unwrap().unwrap();
    assert_eq!(metadata.watched, [KeyRange::prefix("k")]);
    assert_eq!([&*metadata.head.encode(), &*metadata.encode_ranges()], [&head[..], ranges]);
    let stamp = Stamp { revision: metadata.head.revision, deadline_ms: Some(metadata.head.due_ms) };
    assert_eq!(metadata.join(b"v", stamp), b"v\x03\0\0\0\0\0\0\0\x0b\0\0\0\0\0\0\0the tag.");
    assert_eq!(stamp.deadline_key(b"k").unwrap(), b"\x03\0\0\0\0\0\0\0\x03k");
}

#[test]
fn a_write_leaves_no_deadline_of_the_old_value_behind() {
    let mut keys = Transaction::new(Reader::new(None));
    keys.head_mut().revision = 1;
    for key in [b"k", b"m", b"c"] {
        keys.head_mut().add_deadline(key);
        keys.head_mut().timer = Some(TimerId(1));
        keys.write(key, Some(b""), Some(9)).unwrap();
    }
    keys.end();
    keys.load_metadata().unwrap();
    assert!(![b"b", b"n"].iter().any(|key| keys.metadata().head.may_expire(*key)));
    keys.put("c", "").unwrap();
    keys.delete("m").unwrap();
    let deadlines = keys.stored_pairs(&Space::Deadlines.range(&KeyRange::all()), Order::Ascending);
    assert!(deadlines.map(|it| it.unwrap().0).eq([b"\x03\0\0\0\0\0\0\0\x09k"]));
}

/// A leader with Coracle 0.2 appends any command, but never the time.
#[test]
fn without_a_time_the_commands_have_the_effects_of_the_previous_release() {
    let (mut rules, mut keys) =
        (Arc::new(Commands) as Arc<dyn Logic>, Transaction::new(Reader::new(None)));
    let mut apply = |payload: &Bytes| {
        let entry = Apply { shard: ShardId(0), index: LogIndex(1), term: Term(1), payload };
        let mut reply = BytesMut::new();
        keys.begin();
        Rules::apply(&mut rules, entry, &mut keys, &mut reply).unwrap();
        reply
    };
    let put = |value| WriteBatch::new().put("k", value).encode().unwrap();
    assert_eq!(apply(&put("kept")), [1][..]);
    assert!(!codec::has_extended(&put("kept")));
    for command in extended_commands().map(|it| it.0).into_iter().chain([codec::EXPIRE.into()]) {
        for entry in [codec::join(&[put("undone"), command.clone()]), command] {
            assert!(codec::has_extended(&entry));
            assert_eq!(apply(&entry), [2, 0, 0, 0, 0, 0, 0, 0, 0, 0][..]);
        }
    }
    let all = keys.stored_pairs(&([0].into()..[u8::MAX].into()), Order::Ascending);
    assert!(all.map(Result::unwrap).eq([(b"\x01k".into(), b"kept".into())]));
}
