//! Tests of round trips, compatibility with ciborium, exact decoding, limits and digests.
#![allow(clippy::unwrap_used)]

mod growth;

use std::collections::{BTreeMap, HashMap, HashSet};
use std::fmt::Debug;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::rc::Rc;

use coracle_test_support::child;
use proptest::collection::{btree_map, vec};
use proptest::prelude::{Just, ProptestConfig, Strategy, any, prop_oneof, proptest};
use proptest::sample::Index;
use proptest::test_runner::RngSeed;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use serde::Deserialize;
use serde_json::{Value as Json, json};

use super::stack::NO_STACK;
use super::*;

/// Any value that serde can buffer, which excludes 128-bit integers.
#[derive(Clone, Debug, Serialize, Deserialize)]
enum Value {
    Empty,
    Unit(()),
    Scalars(bool, i8, i64, u64, char),
    Floats { single: f32, double: f64 },
    Text(String),
    Bytes(std::ffi::CString),
    Options(Option<Option<Option<u8>>>, Option<()>),
    Json(Option<Json>),
    List(Vec<Value>),
    Map(BTreeMap<(i16, Option<bool>), Value>),
    Flat(Box<Flat<Value>>),
    Internal(Box<Internal<Value>>),
    Adjacent(Box<Adjacent<Value>>),
    Untagged(Box<Untagged<Value>>),
}

#[derive(Clone, Debug, Serialize, Deserialize)]
struct Plain<T> {
    value: T,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
struct Flat<T> {
    #[serde(flatten)]
    inner: Plain<T>,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(tag = "t")]
enum Internal<T> {
    A { value: T },
    B,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(tag = "t", content = "c")]
enum Adjacent<T> {
    A { value: T },
}

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(untagged)]
enum Untagged<T> {
    A { value: T },
}

type Sample = (Value, i128, u128);

fn samples() -> impl Strategy<Value = Sample> {
    let text =
        || prop_oneof![4 => ".{0,30}", 1 => (4096..4098usize).prop_map(|len| "x".repeat(len))];
    let leaf = prop_oneof![
        Just(Value::Empty),
        Just(Value::Unit(())),
        any::<(bool, i8, i64, u64, char)>()
            .prop_map(|(a, b, c, d, e)| Value::Scalars(a, b, c, d, e)),
        (proptest::num::f32::ANY, proptest::num::f64::ANY)
            .prop_map(|(single, double)| Value::Floats { single, double }),
        text().prop_map(Value::Text),
        any::<std::ffi::CString>().prop_map(Value::Bytes),
        any::<(Option<Option<Option<u8>>>, Option<()>)>().prop_map(|(a, b)| Value::Options(a, b)),
        Just(Value::Json(Some(Json::Null))),
        text().prop_map(|key| Value::Json(Some(json!({ key: [null, -1, 0.5] })))),
    ];
    let value = leaf.prop_recursive(5, 32, 3, |inner| {
        let wrap = |(value, kind)| match kind {
            0 => Value::Flat(Flat { inner: Plain { value } }.into()),
            1 => Value::Internal(Internal::A { value }.into()),
            2 => Value::Adjacent(Adjacent::A { value }.into()),
            _ => Value::Untagged(Untagged::A { value }.into()),
        };
        prop_oneof![
            vec(inner.clone(), 0..4).prop_map(Value::List),
            btree_map(any::<(i16, Option<bool>)>(), inner.clone(), 0..4).prop_map(Value::Map),
            (inner, 0..4).prop_map(wrap),
        ]
    });
    (value, any::<(i128, u128)>(), 0..128).prop_map(|(it, (a, b), bits)| (it, a >> bits, b >> bits))
}

fn by_ciborium(value: &impl Serialize) -> Vec<u8> {
    let mut bytes = vec![PLAIN];
    ciborium::into_writer(value, &mut bytes).unwrap();
    bytes
}

/// Makes values comparable, such that NaN equals NaN and 0.0 differs from -0.0.
fn shown(value: &impl Debug) -> String {
    format!("{value:?}")
}

fn through_reply<T: DeserializeOwned>(value: &(impl Serialize + DeserializeOwned)) -> Option<T> {
    let mut reply = BytesMut::new();
    put_reply(OK, value, Form::Compact, &mut reply);
    decode_reply::<T, ()>(&reply.freeze()).ok()?.ok()
}

proptest! {
    #![proptest_config(ProptestConfig {
        rng_seed: RngSeed::Fixed(1),
        failure_persistence: None,
        ..ProptestConfig::default()
    })]

    #[test]
    fn values_round_trip(value in samples()) {
        let (request, state) = (encode_request(&value).unwrap(), encode_state(&value).unwrap());
        assert_eq!(shown(&decode_request::<Sample>(&request).unwrap()), shown(&value));
        assert_eq!(shown(&decode_state::<Sample>(&state).unwrap()), shown(&value));
        assert_eq!(shown(&through_reply::<Sample>(&value).unwrap()), shown(&value));
    }

    #[test]
    fn values_that_ciborium_round_trips_keep_their_bytes(value in samples()) {
        let old = by_ciborium(&value);
        let works = decode_unchecked::<Sample>(&old).is_ok_and(|it| shown(&it) == shown(&value));
        let (request, state) = (encode_request(&value).unwrap(), encode_state(&value).unwrap());
        assert_eq!((state == old, needs_upgrade(&state)), (works, !works));
        assert_eq!(request[1..], state[1..]);
        assert_ne!(request == old, needs_upgrade(&request));
    }

    #[test]
    fn mutated_input_is_refused_or_means_the_same_as_to_ciborium(
        value in samples(),
        changes in vec(any::<(Index, u8)>(), 16),
    ) {
        for (index, byte) in changes {
            let mut bytes = encode_request(&value).unwrap();
            assert!(decode_request::<Sample>(&bytes[..index.index(bytes.len())]).is_err());
            *index.get_mut(&mut bytes) = byte;
            match (decode_request::<Sample>(&bytes), decode_unchecked::<Sample>(&bytes)) {
                (Ok(new), Ok(old)) => assert_eq!(shown(&new), shown(&old)),
                (Ok(_), Err(_)) => {}
                (Err(reason), _) => assert!(!reason.contains("panicked")),
            }
        }
    }
}

fn refusal<T: Serialize + DeserializeOwned>(input: &impl Serialize) -> Option<String> {
    decode_request::<T>(&by_ciborium(input)).err()
}

/// One type for all cases, because each wrapper of each type compiles to a whole decoder.
#[derive(Serialize, Deserialize)]
enum Case {
    Account(Account),
    List(Vec<Account>),
    Set(HashSet<Account>),
    Plain(Plain<Account>),
    Flat(Flat<u8>),
    Internal(Internal<u8>),
    Named(Named),
    Single(f32),
    Double(f64),
    Byte(u8),
    Tuples(((u8,), u8)),
    Numbers((Option<i64>, f32)),
}

#[derive(Serialize, Deserialize)]
#[serde(tag = "type")]
struct Named {}

/// Checks the outcome of decoding `value` as the content of a variant of [`Case`], directly and
/// within each type that serde buffers.
#[track_caller]
fn assert_outcome(variant: &str, value: Json, expected: Result<(), &str>) {
    let value = json!({ variant: value });
    let refusals = [
        refusal::<Case>(&value),
        refusal::<Flat<Case>>(&json!({ "value": value })),
        refusal::<Internal<Case>>(&json!({ "t": "A", "value": value })),
        refusal::<Adjacent<Case>>(&json!({ "c": { "value": value }, "t": "A" })),
        refusal::<Untagged<Case>>(&json!({ "value": value })),
    ];
    for refusal in &refusals {
        match (refusal, expected) {
            (None, Ok(())) => {}
            (Some(reason), Err(text)) if reason.contains(text) => {}
            _ => panic!("{value}: {refusals:?}"),
        }
    }
}

#[derive(Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(default)]
struct Account {
    #[serde(alias = "amount")]
    balance: u64,
    #[serde(alias = "owner", skip_serializing_if = "Option::is_none")]
    parent: Option<Box<Account>>,
    #[serde(skip_deserializing)]
    label: String,
    #[serde(skip_deserializing)]
    cache: BTreeMap<String, u8>,
    plan: Plan,
}

#[derive(Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
enum Plan {
    #[default]
    #[serde(alias = "Trial")]
    Free,
    #[serde(other)]
    Other,
}

#[test]
fn input_that_would_be_lost_is_refused() {
    let unknown = "unknown field `fee`";
    assert_outcome("Account", json!({ "fee": 0 }), Err(unknown));
    assert_outcome("Account", json!({ "owner": { "amount": 1, "fee": null } }), Err(unknown));
    assert_outcome("List", json!([{ "amount": 1 }, { "fee": 1 }]), Err(unknown));
    assert_outcome("Flat", json!({ "value": 1, "fee": 1 }), Err(unknown));
    assert_outcome("Internal", json!({ "t": "B", "fee": 1 }), Err(unknown));
    assert_outcome("Plain", json!({ "value": {}, "balance": 0 }), Err("`balance`"));
    assert_outcome("Account", json!({ "plan": "Gold" }), Err("unknown variant `Gold`"));
    assert_outcome("Single", json!(0.1), Err("round the number 0.1"));
    assert_outcome("Double", json!(u64::MAX), Err(""));
    assert_outcome("Byte", json!(256), Err(""));
    assert_outcome("Tuples", json!([[1, 2], 3]), Err(""));

    let newer = json!({ "balance": 1, "fee": 1 });
    assert_eq!(decode_state::<Account>(&by_ciborium(&newer)).err().unwrap(), unknown);
    assert_eq!(decode_unchecked::<Account>(&by_ciborium(&newer)).unwrap().balance, 1);
    assert_eq!(through_reply::<Account>(&newer).unwrap().balance, 1);
}

#[test]
fn changes_that_lose_nothing_are_accepted() {
    assert_outcome("Account", json!({}), Ok(()));
    assert_outcome("Account", json!({ "amount": 0, "parent": null, "plan": "Trial" }), Ok(()));
    assert_outcome("Account", json!({ "owner": { "amount": 1 } }), Ok(()));
    assert_outcome("Set", (0..200).map(|it| json!({ "amount": it })).collect(), Ok(()));
    assert_outcome("Numbers", json!([1, 0.5]), Ok(()));
}

#[test]
fn a_type_may_write_fields_that_it_does_not_read() {
    assert_outcome("Named", json!(Named {}), Ok(()));
    let cache = [("key".into(), 1)].into();
    let account = Account { label: "new".into(), cache, ..Account::default() };
    assert_outcome("Account", json!(account), Ok(()));
    assert!(encode_state(&account).unwrap_err().contains("different state"));
}

#[test]
fn the_output_of_other_encoders_is_accepted() {
    let bytes = b"\x01\x83\x7f\x61a\x61b\xff\xd9\x01\x02\x9f\x18\x01\xff\x42\x01\x02";
    assert_eq!(decode_request(bytes), Ok(("ab".to_owned(), vec![1u64], vec![1u8, 2])));

    use ciborium::tag::Captured;
    let tags =
        (ciborium::Value::Tag(7, Box::new(1.into())), Captured(Some(8), 2), Captured(None, 3));
    assert_eq!(encode_state(&tags), Ok(by_ciborium(&tags)));
    assert_eq!(decode_state(&by_ciborium(&tags)), Ok(tags));
}

#[test]
fn malformed_input_is_explained() {
    let cases: [(&[u8], _); 6] = [
        (b"\x04\x80", "format version is 4"),
        (b"\x01\x80\x00", "more data"),
        (b"\x01\x1c", "invalid at byte 0"),
        (b"\x01\x9a\xff\xff\xff\xff\x00", "truncated"),
        (&[&[1][..], &[0x81; 1000], &[0x80]].concat(), "more than 64 levels"),
        (&[&[1][..], &[0xc6; 1000], &[0x80]].concat(), "more than 64 levels"),
    ];
    for (bytes, expected) in cases {
        let reason = decode_request::<Vec<u8>>(bytes).unwrap_err();
        assert!(reason.contains(expected), "{reason}");
    }
}

#[test]
fn only_some_requests_need_the_new_version() {
    let long = "x".repeat(5000);
    assert_eq!(encode_request(&Some(Some(()))).unwrap(), b"\x02\xdaSome\xdaSome\xf6");
    assert_eq!(encode_request(&Some([None, Some(1)])).unwrap(), b"\x01\x82\xf6\x01");
    assert!(!needs_upgrade(&encode_request(&json!({ "key": long })).unwrap()));
    assert!(needs_upgrade(&encode_request(&json!({ long: 1 })).unwrap()));
}

#[test]
fn states_round_trip_up_to_the_depth_limit() {
    #[derive(Serialize, Deserialize)]
    struct Buffered(Box<Internal<Option<Buffered>>>);

    fn check<T: Serialize + DeserializeOwned + Default>(wrap: impl Fn(T) -> T) {
        let nested = |depth| (0..depth).fold(T::default(), |inner, _| wrap(inner));
        assert!(!needs_upgrade(&encode_state(&nested(128)).unwrap()));
        assert!(needs_upgrade(&encode_state(&nested(129)).unwrap()));
        let bytes = encode_state(&nested(STATE_DEPTH_MAX)).unwrap();
        let deeper = wrap(decode_state(&bytes).unwrap());
        assert_eq!(encode_state(&deeper).unwrap_err(), "it is nested more than 2048 levels deep");
    }
    check(|inner| Json::from_iter([("key", inner)]));
    check(|value| Some(Buffered(Internal::A { value }.into())));
}

#[test]
fn endless_nesting_does_not_overflow_a_small_stack() {
    #[derive(Serialize, Deserialize)]
    struct Chain(Option<Box<Chain>>);

    let run = || {
        let mut chain = (0..200_000).fold(Chain(None), |inner, _| Chain(Some(inner.into())));
        assert!(encode_state(&chain).is_err() && encode_request(&chain).is_err());
        assert!(digest(&chain).is_none() && through_reply::<Chain>(&chain).is_none());
        assert!(decode_state::<Chain>(b"\x01\x00").is_err());
        while let Some(inner) = chain.0 {
            chain = *inner;
        }
    };
    std::thread::Builder::new().stack_size(128 << 10).spawn(run).unwrap().join().unwrap();
}

/// The stack overflowed while serde buffered the variant, before the encoder saw any of its levels.
#[test]
fn a_recursive_variant_of_a_flattened_enum_meets_the_depth_limit() {
    #[derive(Serialize, Deserialize)]
    struct Tree {
        #[serde(flatten)]
        kind: Kind,
    }

    #[derive(Serialize, Deserialize)]
    enum Kind {
        Leaf {},
        Branch { child: Box<Tree> },
    }

    let tree = |nodes| {
        let branch = |child: Tree, _| Tree { kind: Kind::Branch { child: child.into() } };
        (1..nodes).fold(Tree { kind: Kind::Leaf {} }, branch)
    };
    child::alone(move || {
        assert_eq!(encode_request(&tree(3)), Ok(by_ciborium(&tree(3))));
        assert_eq!(digest(&tree(3)), digest(&json!(tree(3))));
        assert!(through_reply::<Tree>(&tree(3)).is_some());
        let deepest = tree(STATE_DEPTH_MAX / 2);
        assert!(digest(&deepest).is_some() && encode_request(&deepest).is_err());
    });
}

#[test]
fn digests_ignore_only_the_order_of_collections() {
    let pairs = || (0..100).map(|it| (it, it * it));
    assert_eq!(digest(&pairs().collect::<HashMap<_, _>>()), digest(&BTreeMap::from_iter(pairs())));
    assert_eq!(digest(&pairs().collect::<HashSet<_>>()), digest(&Vec::from_iter(pairs())));
    assert_eq!(digest(&f64::NAN), digest(&-f64::NAN));
    let distinct = [
        digest(&(1, 2)),
        digest(&(2, 1)),
        digest(&json!([1, 1])),
        digest(&json!([2, 2])),
        digest(&json!([1, 3])),
        digest(&json!([[1], [2, 3]])),
        digest(&json!([[1, 2], [3]])),
        digest(&json!({ "a": 1, "b": 2 })),
        digest(&json!({ "a": 2, "b": 1 })),
        digest(&Some(())),
        digest(&None::<()>),
        digest(&""),
        digest(&"\0"),
    ];
    assert_eq!(HashSet::from(distinct).len(), distinct.len());
}

/// Replicas of different releases compare digests, so this value must not change.
#[test]
fn the_digest_matches_the_golden_value() {
    let value = (json!({ "a longer key": [1, -2, 0.5, true] }), u128::MAX, Ok::<_, ()>(Some(())));
    assert_eq!(digest(&value), Some(12_495_590_918_755_827_157));
}

#[test]
fn headers_are_written_and_read_as_ciborium_does() {
    use ciborium_ll::Header::{Array, Bytes, Float, Map, Negative, Positive, Simple, Tag, Text};
    for number in [0, 23, 24, 0xff, 0x100, 0xffff, 0x1_0000, 0xffff_ffff, 1 << 32, u64::MAX] {
        let numbers = [
            Positive(number),
            Negative(number),
            Tag(number),
            Simple(number as u8),
            Float(number as f64),
        ];
        for header in
            numbers.into_iter().chain([Bytes, Text, Array, Map].map(|it| it(Some(number as usize))))
        {
            let (mut ours, mut theirs) = (Vec::new(), Vec::new());
            super::encode::Sink::header(&mut ours, header);
            ciborium_ll::Encoder::from(&mut theirs).push(header).unwrap();
            assert_eq!(ours, theirs);
            let dialect = Dialect::of(PLAIN);
            assert_eq!(Decoder::new(&ours, dialect, 1).header().unwrap(), header);
            assert!(Decoder::new(&ours[..ours.len() - 1], dialect, 1).header().is_err());
        }
    }
}

const HOST: Ipv4Addr = Ipv4Addr::new(192, 0, 2, 1);

fn encode_effect<T>(value: &T, form: Form, readers: Readers) -> Result<Vec<u8>, String>
where
    T: Serialize + DeserializeOwned,
{
    let mut bytes = Vec::new();
    put_effect(value, form, readers, &mut bytes).map(|()| bytes)
}

fn row<T: Serialize + DeserializeOwned>(value: &T) -> Vec<u8> {
    encode_effect(value, Form::Compact, Readers::Replicas).unwrap()
}

#[track_caller]
fn assert_round_trips<T: Debug + Serialize + DeserializeOwned>(value: T, version: u8) {
    for bytes in [encode_request(&value).unwrap(), encode_state(&value).unwrap(), row(&value)] {
        assert_eq!(shown(&decode_state::<T>(&bytes).unwrap()), shown(&value));
        assert_eq!(bytes[0] & !ORDERED, version);
    }
    assert_eq!(shown(&through_reply::<T>(&value).unwrap()), shown(&value));
}

#[test]
fn only_values_that_need_it_have_the_text_form() {
    let host = IpAddr::from(HOST);
    let value = (host, SocketAddr::new(host, 80), Some(()));
    assert_round_trips((host, u128::MAX, Internal::A { value }), TEXT);
    assert_round_trips((host, Untagged::A { value }), TEXT);
    assert_round_trips((host, Flat { inner: Plain { value } }), TEXT);
    assert_round_trips((Adjacent::A { value: host }, Internal::A { value: 1 }), PLAIN);
}

#[test]
fn an_address_does_not_turn_into_another_untagged_variant() {
    #[derive(Debug, Serialize, Deserialize)]
    #[serde(untagged)]
    enum Peer {
        Address(Ipv4Addr),
        Id([u8; 4]),
    }
    assert_round_trips(Peer::Address(HOST), TEXT);
    assert_round_trips(Peer::Id(HOST.octets()), PLAIN);

    #[derive(Serialize, Deserialize)]
    #[serde(untagged)]
    enum Host {
        Name(String),
        Address(IpAddr),
    }
    assert!(encode_effect(&Host::Address(HOST.into()), Form::Compact, Readers::Replicas).is_err());
}

#[test]
fn the_keys_of_a_flattened_map_need_not_be_names() {
    #[derive(Debug, Serialize, Deserialize)]
    struct Open<K: Ord> {
        id: u8,
        #[serde(flatten)]
        rest: BTreeMap<K, u8>,
    }
    assert_round_trips(Open { id: 1, rest: [(-1, 2), (0, 3)].into() }, TEXT);
    assert_round_trips(Open { id: 1, rest: [(HOST, 2)].into() }, TEXT);
    assert_round_trips(Open { id: 1, rest: [('a', 2)].into() }, PLAIN);
}

#[test]
fn the_new_versions_match_their_golden_bytes_and_stay_out_of_old_entries() {
    let (value, mut reply) = (Untagged::A { value: HOST }, BytesMut::new());
    assert_eq!(row(&value), b"\x03\xa1\x65value\x69192.0.2.1");
    assert!(encode_effect(&value, Form::Original, Readers::Replicas).is_err());
    put_reply(OK, &value, Form::Original, &mut reply);
    assert_eq!(reply[..], *b"\x01\x00\xa1\x65value\x84\x18\xc0\x00\x02\x01");

    assert_eq!(row(&(1, 2)), b"\x05\x82\x01\x02");
    for (form, readers) in [(Form::Original, Readers::Replicas), (Form::Compact, Readers::Clients)]
    {
        assert_eq!(encode_effect(&(1, 2), form, readers).unwrap(), b"\x01\x82\x01\x02");
    }
}

#[test]
fn arbitrary_precision_does_not_change_how_a_json_number_is_written() {
    /// Serializes as `serde_json::Number` does with that feature.
    #[derive(Serialize, Deserialize)]
    #[serde(rename = "$serde_json::private::Number")]
    struct Precise {
        #[serde(rename = "$serde_json::private::Number")]
        digits: String,
    }
    let precise = |digits: &str| Precise { digits: digits.into() };
    let (numbers, plain) = (["1", "-2", "0.5"].map(precise), (1, -2, 0.5));
    assert_eq!(
        (encode_request(&numbers), digest(&numbers)),
        (encode_request(&plain), digest(&plain))
    );
    assert_eq!(
        encode_effect(&numbers, Form::Original, Readers::Clients),
        Ok(by_ciborium(&numbers))
    );
    let others = ["0.10", "-0", "123456789012345678901234567890"].map(precise);
    assert_eq!(encode_request(&others), Ok(by_ciborium(&others)));
}

#[test]
fn a_digest_with_order_tells_lists_from_sets() {
    use std::collections::VecDeque;

    /// Encodes a map as a list of pairs, as types with keys that JSON lacks do.
    struct Pairs(HashMap<u32, u32>);
    impl Serialize for Pairs {
        fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
            Vec::from_iter(&self.0).serialize(serializer)
        }
    }
    let (up, down) = (vec![1, 2, 3], vec![3, 2, 1]);
    assert_eq!(digest(&up), digest(&down));
    assert_ne!(digest_with_order(&up), digest_with_order(&down));
    assert_ne!(digest_with_order(&&up[..]), digest_with_order(&&down[..]));
    assert_eq!(digest_with_order(&up), digest_with_order(&VecDeque::from(up.clone())));

    let sets = || vec![HashSet::<u32>::from_iter(0..50), HashSet::from_iter(50..99)];
    let pairs = || Pairs((0..50).map(|key| (key, key)).collect());
    assert_eq!(digest_with_order(&(sets(), pairs())), digest_with_order(&(sets(), pairs())));

    type Queues = HashMap<u8, Vec<i32>>;
    let queues =
        |queue: &Vec<i32>| row(&Queues::from_iter((0..50).map(|key| (key, queue.clone()))));
    let of = |queue| digest_of_lists::<Queues>(&queues(queue));
    assert_eq!(of(&up), of(&up));
    assert_ne!(of(&up), of(&down));
    assert_eq!(digest_of_lists::<HashSet<i32>>(&row(&up)), None);
}

#[test]
fn the_digest_of_a_row_ignores_only_the_order_of_collections() {
    let of = |bytes: Vec<u8>| u64::from(digest_stored(&bytes));
    let map = || (0..20).map(|it| (it, (it, 1))).collect::<HashMap<_, _>>();
    let set = || map().into_iter().collect::<HashSet<_>>();
    assert_eq!([row(&map()), row(&set())].map(of), [row(&map()), by_ciborium(&set())].map(of));
    let distinct = [
        row(&(1, 2)),
        row(&(2, 1)),
        row(&json!([1, 1])),
        row(&json!([2, 2])),
        row(&json!([[1], [2, 3]])),
        row(&json!([[1, 2], [3]])),
        row(&json!({ "a": "b" })),
        row(&json!({ "b": "a" })),
        row(&json!({ "a": 1, "b": 2 })),
        row(&json!({ "a": 2, "b": 1 })),
        row(&Some(())),
        row(&None::<()>),
        b"\x01\xf6\x00".into(),
    ]
    .map(of);
    assert_eq!(HashSet::from(distinct).len(), distinct.len());
    // Replicas of different releases compare these.
    assert_eq!([distinct[0], distinct[8]], [9_937_473_643_676_667_580, 9_233_234_518_956_136_213]);
}

#[test]
fn a_name_that_differs_in_one_byte_is_unknown() {
    #[derive(Default, Serialize, Deserialize)]
    #[serde(default)]
    struct Names {
        a: (),
        abc: (),
        seven_b: (),
        nine_byte: (),
        seventeen_letters: (),
        a_name_with_a_long_header: (),
    }
    for name in json!(Names::default()).as_object().unwrap().keys() {
        assert_eq!(refusal::<Names>(&json!({ name: null })), None);
        for at in 0..name.len() {
            let other = format!("{}?{}", &name[..at], &name[at + 1..]);
            let expected = format!("unknown field `{other}`");
            assert_eq!(refusal::<Names>(&json!({ other: null })), Some(expected));
        }
    }
}

#[test]
fn a_loss_is_found_among_large_items() {
    let account = json!({ "label": "x".repeat(200), "owner": { "amount": 1 } });
    let mut accounts = vec![account; 3];
    assert_outcome("List", json!(accounts), Ok(()));
    accounts[2]["owner"]["fee"] = json!(vec![0; 200]);
    assert_outcome("List", json!(accounts), Err("unknown field `fee`"));
}

#[test]
fn only_a_changed_state_has_a_new_encoding() {
    fn check<T: Serialize + DeserializeOwned>(state: T) {
        let bytes = encode_state(&state).unwrap();
        assert_eq!(encode_changed_state(&state, &bytes), Ok(None));
        assert_eq!(encode_changed_state(&state, &bytes[..1]), Ok(Some(bytes)));
    }
    check(arrays(1));
    check(arrays(REQUEST_DEPTH_MAX + 1));
    check(Untagged::A { value: HOST });
}

fn decode_state<M: Serialize + DeserializeOwned>(bytes: &[u8]) -> Result<M, String> {
    try_decode_state(bytes)?
}

fn arrays(depth: usize) -> Json {
    (0..depth).fold(Json::Null, |inner, _| Json::Array(vec![inner]))
}

fn in_steps<T: Serialize + DeserializeOwned + 'static>(state: T) -> Result<Vec<u8>, String> {
    let mut encoding = Encoding::new(Rc::new(state))?;
    std::iter::repeat_with(|| encoding.step()).flatten().next().unwrap()?.check::<T>()?
}

/// Calls `run` while the process can map only `mib` more.
fn with_spare_memory<T>(mib: u64, run: impl FnOnce() -> T) -> T {
    let status = std::fs::read_to_string("/proc/self/status").unwrap();
    let used = status.lines().find_map(|it| it.strip_prefix("VmData:")).unwrap();
    let used = used.trim_end_matches("kB").trim().parse::<u64>().unwrap() << 10;
    let before = getrlimit(Resource::Data);
    setrlimit(Resource::Data, Rlimit { current: Some(used + (mib << 20)), ..before }).unwrap();
    let result = run();
    setrlimit(Resource::Data, before).unwrap();
    result
}

#[test]
fn the_check_for_losses_needs_little_memory() {
    child::alone(|| {
        let files: HashMap<u8, _> = (0..32).map(|it| (it, vec![0u8; 2048])).collect();
        let stack_mib = 16;
        with_spare_memory(stack_mib + 4, || encode_state(&(Named {}, files))).unwrap();
    });
}

#[test]
fn a_snapshot_needs_stacks_only_for_its_depth_and_fails_without_them() {
    child::alone(|| {
        for (depth, expected) in [(1, None), (100, None), (600, Some(NO_STACK))] {
            let bytes = by_ciborium(&arrays(depth));
            let errors = with_spare_memory(40, || {
                let decoded = decode_state::<Json>(&bytes);
                [decoded.err(), encode_state(&arrays(depth)).err(), in_steps(arrays(depth)).err()]
            });
            assert_eq!(errors.each_ref().map(Option::as_deref), [expected; 3]);
        }
    });
}

/// A flat state overflowed the stack of its thread, because only its depth counted.
#[test]
fn a_state_with_a_large_type_is_saved_and_restored() {
    #[derive(Serialize, Deserialize)]
    #[serde(from = "Vec<u8>")]
    struct Large(Vec<u8>);

    impl From<Vec<u8>> for Large {
        fn from(bytes: Vec<u8>) -> Self {
            std::hint::black_box(&[bytes[0]; 3 << 20]);
            Self(bytes)
        }
    }

    child::alone(|| {
        let state = || Large(vec![0]);
        for bytes in [encode_state(&state()), in_steps(state())] {
            let restore = || decode_state::<Large>(&bytes.unwrap()).unwrap().0;
            assert_eq!(stacker::grow(2 << 20, restore), state().0);
        }
    });
}

#[test]
fn a_deep_state_is_saved_even_if_its_serialize_unwraps_errors() {
    #[derive(Deserialize)]
    #[serde(transparent)]
    struct Unwrapping(Json);

    impl Serialize for Unwrapping {
        fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
            Ok(self.0.serialize(serializer).unwrap())
        }
    }

    assert_eq!(in_steps(Unwrapping(arrays(200))), Ok(encode_state(&arrays(200)).unwrap()));
}

/// Other replicas store the row, so the command must not see an error.
#[test]
fn a_row_is_not_refused_for_lack_of_a_stack() {
    child::alone(|| {
        let put = || encode_effect(&arrays(60), Form::Compact, Readers::Replicas);
        let outcome = stacker::grow(1 << 20, || with_spare_memory(4, || catch_unwind(put)));
        assert_eq!(outcome.unwrap_err().downcast_ref(), Some(&NO_STACK));
    });
}
