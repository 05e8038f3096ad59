//! Tests of shapes, and of types that grow: each program reads what the other one stores.

use std::num::NonZeroU8;

use super::super::fit::fit_in;
use super::super::limits::SHAPE_BYTES_MAX;
use super::*;

macro_rules! types {
    ($($item:item)*) => {$(
        #[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
        $item
    )*};
}

trait Stored: Debug + PartialEq + Serialize + DeserializeOwned {}
impl<T: Debug + PartialEq + Serialize + DeserializeOwned> Stored for T {}

mod old {
    use super::*;

    types! {
        pub struct Account { pub id: u8, pub amount: u32 }
        pub struct Counter(pub u64);
        pub enum Change {
            Reset,
            Pause,
            Halt,
            Open { account: Account },
            Sold((u32, u32)),
            Move(u8, u8),
            Wrap(Account),
            Count(Counter, Counter),
            List(Vec<u64>),
            Settings(Option<()>),
            Many(Vec<Change>),
            Pair(Box<Change>, BTreeMap<String, Change>),
        }
        #[serde(tag = "type")]
        pub enum Tagged { Ping, Pay { to: String, seat: (u8, u8), lines: Vec<Plain> }, Note { text: Option<String> } }
        #[serde(tag = "t", content = "c")]
        pub enum Adjacent { Pay { to: u8 }, Open(Account), Ping }
        pub struct Flat { pub first: Account, #[serde(flatten)] pub rest: Account }
        pub struct Plain { pub id: u8 }
        #[serde(untagged)]
        pub enum Untagged { A { a: u8 }, B { b: u8, note: Option<u8> } }
    }
}

mod new {
    use super::*;

    types! {
        pub struct Account {
            #[serde(alias = "amount")] pub balance: u64,
            #[serde(default)] pub fee: u8,
            pub id: Option<u8>,
        }
        pub struct Counter(pub u64, #[serde(default)] pub u8);
        #[derive(Default)] #[serde(default)]
        pub struct Named { pub fee: u8, #[serde(alias = "0")] pub total: u64 }
        #[derive(Default)] #[serde(default)]
        pub struct Settings { pub fee: u8, pub range: (u8, u8) }
        pub enum Change {
            Reset { fee: Option<u8> },
            Pause(Option<u8>),
            #[serde(alias = "Halt")] Stop,
            Open { account: Account, #[serde(default)] tags: Vec<u8> },
            Sold((u32, u32), #[serde(default)] u8),
            Move { #[serde(alias = "1")] to: u8, #[serde(default)] fee: u8, #[serde(alias = "0")] from: u8 },
            Wrap { #[serde(alias = "0")] inner: Account, #[serde(default)] id: u8 },
            Count(Counter, Named, #[serde(default)] u8),
            List(Vec<u64>, #[serde(default)] u8),
            Settings(Option<Settings>),
            Many(Vec<Change>),
            Pair(Box<Change>, BTreeMap<String, Change>),
            Refund,
        }
        #[serde(tag = "type")]
        pub enum Tagged {
            #[serde(alias = "Ping")] Probe { fee: Option<u8> },
            Pay { to: String, seat: (u8, u8), lines: Vec<Plain> },
            Note { text: Option<String> },
            Refund,
        }
        #[serde(tag = "t", content = "c")]
        pub enum Adjacent { Pay { to: u8, fee: Option<u8> }, Open(Account), Ping }
        pub struct Flat { pub first: Account, #[serde(flatten)] pub rest: Renamed }
        pub struct Renamed { pub id: u8, #[serde(alias = "amount")] pub balance: u32, pub fee: Option<u8> }
        pub struct Plain { pub id: u8, pub fee: Option<u8> }
        #[serde(untagged)]
        pub enum Untagged { A { a: u8, fee: Option<u8>, tax: Option<u8> }, B { b: u8, note: Option<u8> } }
    }
}

const OLD: old::Account = old::Account { id: 1, amount: 2 };
const NEW: new::Account = new::Account { balance: 2, fee: 0, id: Some(1) };

fn fitted<T: Stored>(value: &T, shape: &Shape, sample: Option<Vec<u8>>) -> Result<Vec<u8>, String> {
    let mut bytes = row(value);
    let result = fit_in::<T>(Form::Compact, &mut bytes, shape, &|| sample.clone());
    assert_eq!(decode_request::<T>(&bytes).as_ref(), Ok(value));
    result.map(|()| bytes)
}

/// Checks that these are the same value in both directions.
#[track_caller]
fn assert_grows<O: Stored, N: Stored>(old: O, new: N) {
    let (bytes, shape) = (row(&old), Shape::of::<O>());
    assert_eq!(decode_request::<N>(&bytes).as_ref(), Ok(&new));
    assert_eq!(through_reply::<N>(&old).as_ref(), Some(&new));
    assert_eq!([fits(&bytes, &shape), fits(&bytes, &Shape::of::<N>())], [Ok(()), Ok(())]);
    assert_eq!(fitted(&new, &shape, None), Ok(bytes));
    let mut request = encode_request(&new).unwrap();
    fit_request::<N>(&mut request, &shape);
    assert_eq!(Ok(request), encode_request(&old));
}

#[track_caller]
fn assert_too_new<O: Stored>(new: impl Stored, expected: &str) {
    let reason = fitted(&new, &Shape::of::<O>(), None).unwrap_err();
    assert!(reason.contains(expected), "{reason}");
}

fn changes() -> impl Strategy<Value = (old::Change, new::Change)> {
    use new::Change as N;
    use old::Change as O;
    let leaf =
        (0..10, any::<(u8, u32)>(), vec(0..300u64, 0..4)).prop_map(|(kind, (a, b), list)| {
            let total = u64::from(b);
            match kind {
                0 => (O::Reset, N::Reset { fee: None }),
                1 => (O::Pause, N::Pause(None)),
                2 => (O::Halt, N::Stop),
                3 => (O::Open { account: OLD }, N::Open { account: NEW, tags: vec![] }),
                4 => (O::Sold((b, 1)), N::Sold((b, 1), 0)),
                5 => (O::Move(a, 1), N::Move { from: a, to: 1, fee: 0 }),
                6 => (O::Wrap(OLD), N::Wrap { inner: NEW, id: 0 }),
                7 => (
                    O::Count(old::Counter(1), old::Counter(total)),
                    N::Count(new::Counter(1, 0), new::Named { total, fee: 0 }, 0),
                ),
                8 => (O::List(list.clone()), N::List(list, 0)),
                _ => (
                    O::Settings((a > 99).then_some(())),
                    N::Settings((a > 99).then(Default::default)),
                ),
            }
        });
    leaf.prop_recursive(3, 12, 3, |inner| {
        let many = vec(inner.clone(), 0..4).prop_map(|it| it.into_iter().unzip());
        prop_oneof![
            many.prop_map(|(old, new)| (O::Many(old), N::Many(new))),
            (inner.clone(), inner).prop_map(|(a, b)| (
                O::Pair(a.0.into(), [("key".into(), b.0)].into()),
                N::Pair(a.1.into(), [("key".into(), b.1)].into()),
            )),
        ]
    })
}

fn assert_fits_if_read<T: Serialize + DeserializeOwned>(bytes: &[u8]) {
    let verdict = fits(bytes, &Shape::of::<T>());
    assert!(verdict.is_ok() || decode_request::<T>(bytes).is_err(), "{verdict:?}: {bytes:x?}");
}

proptest! {
    #![proptest_config(ProptestConfig {
        rng_seed: RngSeed::Fixed(1),
        failure_persistence: None,
        ..ProptestConfig::default()
    })]

    #[test]
    fn types_grow_at_any_depth((old, new) in changes()) {
        let is_read = decode_request::<old::Change>(&row(&new)).is_ok();
        assert_eq!(fits(&row(&new), &Shape::of::<old::Change>()).is_ok(), is_read);
        assert_grows(old, new);
    }

    #[test]
    fn a_sample_replaces_an_unknown_shape((old, new) in changes(), (other, _) in changes()) {
        let bytes = fitted(&new, &Shape::default(), Some(row(&old))).unwrap();
        assert_eq!(digest_stored(&bytes), digest_stored(&row(&old)));
        fitted(&new, &Shape::default(), Some(row(&other))).unwrap();
    }

    #[test]
    fn an_unchanged_type_keeps_its_bytes(value in samples(), other in samples()) {
        for shape in [Shape::of::<Sample>(), Shape::default()] {
            let mut bytes = row(&value);
            fit::<Sample>(&mut bytes, &shape, &|| Some(row(&other))).unwrap();
            assert_eq!(bytes, row(&value));
        }
    }

    #[test]
    fn a_shape_refuses_nothing_that_its_type_reads(
        value in samples(),
        (old, new) in changes(),
        edits in vec(any::<(Index, u8)>(), 8),
    ) {
        for (index, byte) in edits {
            let edit = |mut bytes: Vec<u8>| {
                *index.get_mut(&mut bytes) = byte;
                bytes
            };
            assert_fits_if_read::<Sample>(&edit(row(&value)));
            assert_fits_if_read::<new::Change>(&edit(row(&old)));
            assert_fits_if_read::<new::Change>(&edit(row(&new)));
        }
    }

    #[test]
    fn a_damaged_shape_never_changes_a_value((_, new) in changes(), index: Index, byte in 0..20u8) {
        let mut bytes = row(&Shape::of::<old::Change>());
        *index.get_mut(&mut bytes) = byte;
        if let Ok(shape) = decode_request(&bytes) {
            let _ = fitted(&new, &shape, None);
        }
    }
}

#[test]
fn a_shape_matches_its_golden_bytes() {
    types! { struct Account { id: u32, note: Option<String> } }
    let golden = b"\x01\x0d\x02\x03\x62id\x02\x02\x64note\x03\x07\x04\x00\x01\x08\x04\x05";
    let (shape, mut reply) = (Shape::of::<Account>(), BytesMut::new());
    put_shapes(7, &shape, &Shape::default(), &mut reply);
    assert_eq!(reply, [&b"\x01\x00\x83\x07\x56"[..], golden, b"\x40"].concat());
    assert_eq!(decode_shapes(&reply), Some((7, shape, Shape::default())));
    assert!((1..golden.len()).all(|len| Shape::decode(&golden[..len]).is_none()));
    assert!(decode_request::<Json>(SHAPES_QUERY).is_err());
}

#[test]
fn whole_values_grow() {
    types! {
        enum Command { Reset, #[serde(alias = "0")] Add(u64) }
        enum Query { #[serde(alias = "0")] Total, Fees }
        #[derive(Default)] #[serde(default)]
        struct Names { #[serde(alias = "0")] names: BTreeMap<String, u8>, count: u8 }
    }
    assert_grows((), new::Settings::default());
    assert_grows(old::Counter(5), new::Counter(5, 0));
    assert_grows(5u32, new::Named { total: 5, fee: 0 });
    assert_grows(5u32, Command::Add(5));
    assert_grows((), Query::Total);
    assert_too_new::<()>(Query::Fees, "variant `Fees`");
    for names in [BTreeMap::new(), [("a".to_owned(), 1), ("count".to_owned(), 2)].into()] {
        assert_grows(names.clone(), Names { names, count: 0 });
    }
}

#[test]
fn new_data_is_refused_by_name() {
    use new::Change as N;
    let open = |account| N::Many(vec![N::Open { account, tags: vec![] }]);
    for (change, expected) in [
        (N::Refund, "variant `Refund`"),
        (N::Reset { fee: Some(0) }, "field `fee`"),
        (N::Sold((1, 2), 3), "field `1`"),
        (N::Wrap { inner: NEW, id: 1 }, "field `id`"),
        (open(new::Account { fee: 1, ..NEW }), "field `fee`"),
        (open(new::Account { id: None, ..NEW }), "`id`: invalid type: null"),
        (open(new::Account { balance: 1 << 32, ..NEW }), "`amount`: an integer is out of range"),
    ] {
        assert_too_new::<old::Change>(change, expected);
    }
    assert_too_new::<old::Account>(old::Plain { id: 1 }, "missing field `amount`");
    assert_too_new::<old::Plain>(OLD, "`amount`; if it is new, add `#[serde(default)]`");
    assert_too_new::<NonZeroU8>(0u32, "out of range");
}

#[test]
fn errors_say_how_to_read_old_data() {
    assert!(refusal::<new::Plain>(&1).unwrap().contains("`#[serde(alias = \"0\")]`"));
    assert!(refusal::<new::Plain>(&()).unwrap().contains("`id`; if it is new, add"));
    assert!(refusal::<(u8, u8)>(&1).unwrap().contains("`#[serde(default)]`"));
    assert!(refusal::<new::Counter>(&(1, 2, 3)).is_some());
}

#[test]
fn old_clients_ignore_new_fields() {
    assert_eq!(through_reply(&new::Change::Reset { fee: Some(1) }), Some(old::Change::Reset));
    assert_eq!(through_reply(&new::Settings::default()), Some(()));
    assert_eq!(through_reply(&(1, 2, 3)), Some((1u8, 2u8)));
    assert_eq!(through_reply::<[u8; 4]>(&[0; 16]), None);
    assert_eq!(through_reply::<old::Change>(&new::Change::Refund), None);
}

#[test]
fn tagged_and_flattened_types_grow() {
    let pay = |fee| new::Tagged::Pay {
        to: "a".into(),
        seat: (1, 2),
        lines: vec![new::Plain { id: 1, fee }],
    };
    assert_grows(
        old::Tagged::Pay { to: "a".into(), seat: (1, 2), lines: vec![old::Plain { id: 1 }] },
        pay(None),
    );
    assert_grows(old::Tagged::Ping, new::Tagged::Probe { fee: None });
    assert_grows(old::Tagged::Note { text: None }, new::Tagged::Note { text: None });
    assert_too_new::<old::Tagged>(pay(Some(1)), "field `fee`");
    assert_too_new::<old::Tagged>(new::Tagged::Refund, "variant `Refund`");

    assert_grows(old::Adjacent::Pay { to: 1 }, new::Adjacent::Pay { to: 1, fee: None });
    assert_grows(old::Adjacent::Open(OLD), new::Adjacent::Open(NEW));
    assert_grows(old::Adjacent::Ping, new::Adjacent::Ping);

    let rest = new::Renamed { id: 1, balance: 2, fee: None };
    assert_grows(old::Flat { first: OLD, rest: OLD }, new::Flat { first: NEW, rest });
}

#[test]
fn enums_and_maps_within_a_tagged_enum_grow() {
    types! {
        enum OldState { Open, Paid { id: u8 }, Held(old::Plain) }
        enum NewState {
            #[serde(alias = "Open")] Pending,
            Paid { id: u8, fee: Option<u8> },
            Held(new::Plain),
            Void,
        }
        #[serde(tag = "t")]
        enum Order<S, P> {
            One { state: S },
            Many { last: Option<S>, all: Vec<S> },
            Maps { by_name: BTreeMap<String, P>, by_id: BTreeMap<u32, S> },
        }
    }
    fn orders<S: Clone, P: Clone>(state: S, plain: P) -> Vec<Order<S, P>> {
        vec![
            Order::One { state: state.clone() },
            Order::Many { last: Some(state.clone()), all: vec![state.clone()] },
            Order::Many { last: None, all: Vec::new() },
            Order::Maps { by_name: [("a".into(), plain)].into(), by_id: [(1, state)].into() },
        ]
    }
    let (old, new) = (old::Plain { id: 1 }, new::Plain { id: 1, fee: None });
    for states in [
        (OldState::Open, NewState::Pending),
        (OldState::Paid { id: 1 }, NewState::Paid { id: 1, fee: None }),
        (OldState::Held(old.clone()), NewState::Held(new.clone())),
    ] {
        assert_grows(orders(states.0, old.clone()), orders(states.1, new.clone()));
    }
    assert_too_new::<Vec<Order<OldState, old::Plain>>>(orders(NewState::Void, new), "`Void`");
}

#[test]
fn a_field_that_is_skipped_when_empty_is_still_stored_for_the_old_program() {
    fn is_default<T: Default + PartialEq>(value: &T) -> bool {
        *value == T::default()
    }
    types! {
        #[derive(Default)]
        struct Old { notes: Vec<u8>, id: u8, name: String, count: u32 }
        #[derive(Default)] #[serde(default)]
        struct New {
            #[serde(skip_serializing_if = "is_default")] notes: Vec<u8>,
            id: u8,
            #[serde(skip_serializing_if = "is_default")] name: String,
            #[serde(skip_serializing_if = "is_default")] count: u32,
        }
    }
    assert_grows(Old::default(), New::default());
    assert_grows(Old { count: 1, ..Old::default() }, New { count: 1, ..New::default() });
}

#[test]
fn only_a_sample_of_the_same_variant_is_evidence() {
    let (shape, sample) = (Shape::of::<old::Untagged>(), row(&old::Untagged::A { a: 1 }));
    let fit = |value| fitted(&value, &shape, Some(sample.clone())).unwrap();
    assert_eq!(fit(new::Untagged::A { a: 1, fee: None, tax: None }), sample);
    // The sample could be of a variant that has fewer fields.
    let larger = new::Untagged::A { a: 1, fee: Some(2), tax: None };
    assert_eq!(fit(larger.clone()), row(&larger));
    assert_eq!(
        fit(new::Untagged::B { b: 1, note: None }),
        row(&old::Untagged::B { b: 1, note: None })
    );

    let note = new::Tagged::Note { text: None };
    assert_eq!(fitted(&note, &Shape::default(), Some(row(&old::Tagged::Ping))), Ok(row(&note)));
    assert_eq!(fitted(&NEW, &Shape::default(), None), Ok(row(&NEW)));
}

#[test]
fn defaults_affect_neither_the_version_nor_the_value() {
    fn both<T: From<[u8; 2]>>() -> T {
        [1, 2].into()
    }
    fn peer() -> Peer {
        Peer::At { host: HOST }
    }
    types! {
        struct Old { host: Ipv4Addr }
        #[serde(tag = "t")] enum Peer { At { host: Ipv4Addr } }
        struct New {
            host: Ipv4Addr,
            #[serde(default = "both")] list: Vec<u8>,
            #[serde(default = "both")] set: HashSet<u8>,
            #[serde(default = "peer")] peer: Peer,
        }
    }
    let new = |list| New { host: HOST, list, set: both(), peer: peer() };
    for _ in 0..8 {
        assert_grows(Old { host: HOST }, new(both()));
        assert_too_new::<Old>(new(vec![2, 1]), "field `list`");
    }
}

#[test]
fn a_recursive_tagged_enum_does_not_hide_later_fields() {
    types! {
        #[serde(tag = "op")]
        enum Expr { Add { a: Box<Expr>, b: Box<Expr> }, Not { a: Box<Expr> }, One }
        struct Rule<T> { expr: Option<Expr>, account: T }
    }
    let expr = || Some(Expr::Not { a: Expr::One.into() });
    assert_grows(Rule { expr: expr(), account: OLD }, Rule { expr: expr(), account: NEW });
}

#[test]
fn a_variant_without_an_example_keeps_its_name() {
    types! {
        #[serde(try_from = "u8")] struct Seven(u8);
        enum Old { Send(Seven) }
        enum New { #[serde(alias = "Send")] Transfer(Seven) }
        enum Newer { #[serde(alias = "Send", alias = "Pay")] Transfer(Seven) }
        #[serde(tag = "t")] enum OldTagged { Send { fee: Seven } }
        #[serde(tag = "t")] enum NewTagged { Send { fee: Seven }, Refund }
    }
    impl TryFrom<u8> for Seven {
        type Error = u8;

        fn try_from(number: u8) -> Result<Self, u8> {
            if number == 7 { Ok(Self(7)) } else { Err(number) }
        }
    }
    assert_grows(Old::Send(Seven(7)), New::Transfer(Seven(7)));
    assert_grows(New::Transfer(Seven(7)), Newer::Transfer(Seven(7)));
    assert_grows(OldTagged::Send { fee: Seven(7) }, NewTagged::Send { fee: Seven(7) });
}

#[test]
fn fields_that_are_only_written_belong_to_the_shape() {
    for case in [Case::Named(Named {}), Case::Account(Account::default())] {
        assert_eq!(fits(&row(&case), &Shape::of::<Case>()), Ok(()));
    }
}

#[test]
fn validating_and_panicking_types_are_traced() {
    types! {
        #[derive(Eq, PartialOrd, Ord)] #[serde(from = "String")]
        struct Code(String);
    }
    impl From<String> for Code {
        fn from(text: String) -> Self {
            assert_eq!(text, "code");
            Self(text)
        }
    }
    let code = || Code("code".into());
    assert_grows(BTreeMap::from([(code(), OLD)]), BTreeMap::from([(code(), NEW)]));
    assert!(!Shape::of::<(Code, u8)>().is_complete());
    assert!(Shape::of::<(NonZeroU8, SocketAddr, [[u8; 32]; 32], new::Change)>().is_complete());
}

#[test]
fn a_type_without_end_has_a_bounded_shape() {
    types! { #[serde(transparent)] struct Tree(Vec<(Tree, Tree)>); }
    let shape = Shape::of::<Tree>();
    assert!(!shape.is_complete() && row(&shape).len() <= SHAPE_BYTES_MAX);
    assert_eq!(fits(&row(&Tree(vec![(Tree(vec![]), Tree(vec![]))])), &shape), Ok(()));
}

#[test]
fn deep_and_large_states_are_fitted() {
    let old = (0..1000).fold(old::Change::Reset, |it, _| old::Change::Many(vec![it]));
    let old = (old, (0..2000u32).map(|it| (it, OLD)).collect::<HashMap<_, _>>());
    let stored = encode_state(&old).unwrap();
    type State = (new::Change, HashMap<u32, new::Account>);
    for shape in [Shape::of::<(old::Change, HashMap<u32, old::Account>)>(), Shape::default()] {
        let mut bytes = encode_state(&decode_state::<State>(&stored).unwrap()).unwrap();
        fit_state::<State>(&mut bytes, &shape, &|| Some(stored.clone())).unwrap();
        assert!(bytes.len() == stored.len() && decode_state(&bytes).as_ref() == Ok(&old));
    }
}
