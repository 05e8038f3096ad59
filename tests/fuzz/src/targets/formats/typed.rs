//! The values, keys and snapshots of typed machines.

use std::collections::{BTreeMap, BTreeSet};

use bytes::BytesMut;
use coracle::internals::fuzzing::{decode_leniently, in_memory, reencode};
use coracle::{Context, Machine, StateMachine, Table, TableList, Tables, tables};
use coracle_shard::{restore_chunks, snapshot_chunks};
use serde::{Deserialize, Serialize};

use super::{Format, cbor};
use crate::targets::echo;
use crate::targets::script::{step, steps};

/// Has each shape that serde knows, with short names that mutations can reach.
#[derive(Serialize, Deserialize)]
enum Value {
    U,
    N(u8, i64, u128, i128, f32, f64),
    T(char, String, bool, ()),
    O(Option<Option<Box<Value>>>),
    L(Vec<Value>),
    M(BTreeMap<i8, BTreeSet<u8>>),
    S {
        #[serde(alias = "o")]
        a: u8,
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        b: Vec<Value>,
    },
    B(Buffered),
    C(ciborium::Value),
}

/// Serde reads this into a buffer before it knows the type.
#[derive(Serialize, Deserialize)]
#[serde(tag = "t")]
enum Buffered {
    A { a: (), b: Option<u8> },
}

/// Adds the format version to the CBOR of `value`.
fn encode(value: &impl Serialize) -> Vec<u8> {
    [vec![1], cbor(value)].concat()
}

pub(super) const VALUE: Format = Format {
    name: "typed-value",
    parse: |data| {
        let Some(command) = reencode::<Value>(data) else { return decode_leniently::<Value>(data) };
        assert!(decode_leniently::<Value>(data));
        assert!(reencode::<Value>(&command).is_some(), "{command:x?} cannot be read back");
        true
    },
    examples: || {
        let tagged = ciborium::Value::Tag(9, Box::new(b"bytes"[..].into()));
        vec![
            encode(&Value::N(1, -300, u128::MAX, i128::MIN, 1.5, 0.1)),
            encode(&Value::L(vec![Value::T('é', "text".into(), true, ()), Value::C(tagged)])),
            encode(&Value::S { a: 1, b: vec![Value::U, Value::M([(-1, [1, 2].into())].into())] }),
            encode(&Value::B(Buffered::A { a: (), b: None })),
            // `Some(None)`, and a map of indefinite length with an old name and a default value.
            b"\x02\xa1\x61O\xdaSome\xf6".into(),
            b"\x01\xa1\x61S\xbf\x61o\x01\x61b\x80\xff".into(),
        ]
    },
};

#[derive(Default, Serialize, Deserialize)]
struct Names {
    last: String,
}

const NAMES: Table<(String, i16, bool, [u8; 2]), u8> = Table::new("n");

impl Machine for Names {
    const TABLES: TableList = tables![NAMES];
    type Command = String;
    type Query = ();
    type Reply = usize;
    type Error = ();

    fn apply(&mut self, cx: &mut Context<'_, Self>, name: String) -> Result<usize, ()> {
        self.last.clone_from(&name);
        cx.insert(NAMES, &(name, -1, true, [0, 7]), &1).map(|_| 0).map_err(drop)
    }

    fn query(&self, tables: &Tables<'_>, (): ()) -> Result<usize, ()> {
        Ok(tables.range(NAMES, ..).count())
    }
}

/// Each step is a chunk.
pub(super) const SNAPSHOT: Format = Format {
    name: "typed-snapshot",
    parse: |data| {
        let (mut machine, mut reply) = (in_memory::<Names>(), BytesMut::new());
        if restore_chunks(&mut machine, steps(data).map(|(_, chunk)| chunk)).is_ok() {
            machine.query(&encode(&()).into(), &mut reply);
        }
        matches!(reply[..], [_, 0, 1..24])
    },
    examples: || {
        let mut machine = in_memory::<Names>();
        echo::apply(&mut machine, 1, &encode(&"ann").into());
        echo::apply(&mut machine, 2, &encode(&"bob").into());
        let chunks = machine.snapshot().and_then(snapshot_chunks).expect("it takes snapshots");
        vec![chunks.iter().flat_map(|chunk| step(0, chunk)).collect()]
    },
};
