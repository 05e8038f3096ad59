//! Tests of the mapping.

#![allow(clippy::unwrap_used)]

use std::collections::BTreeMap;
use std::ffi::CString;
use std::net::IpAddr;

use proptest::prelude::*;
use serde::{Deserialize, Serialize};
use serde_json::json;

use super::*;
use crate::format::{decode_event, encode_request};

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
enum Command {
    Close,
    Pay {
        to: String,
        cents: u64,
        note: Option<String>,
    },
    Wide(u128, i128),
    Rates(Vec<f32>),
    /// Serde stores this as bytes.
    Blobs(BTreeMap<CString, CString>),
    Seats(BTreeMap<(u8, bool), i64>),
    Hosts(BTreeMap<u64, IpAddr>),
    Job(Job),
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(tag = "type")]
enum Job {
    Mail { id: u64 },
    Scale { by: f64 },
}

fn parse(json: &str) -> Result<Command, String> {
    parse_json(json.as_bytes(), &Shape::of::<Command>())
}

fn json_of(value: &impl Serialize) -> String {
    let any: AnyValue = decode_event(&encode_text(value).unwrap()).unwrap();
    serde_json::to_string(&any.json()).unwrap()
}

fn commands() -> impl Strategy<Value = Command> {
    use prop::collection::{btree_map, vec};
    let blob = || vec(1..=255_u8, 0..4).prop_map(|it| CString::new(it).unwrap());
    prop_oneof![
        Just(Command::Close),
        any::<(String, u64, Option<String>)>().prop_map(|(to, cents, note)| Command::Pay {
            to,
            cents,
            note
        }),
        any::<(u128, i128)>().prop_map(|(one, two)| Command::Wide(one, two)),
        vec(prop::num::f32::NORMAL | prop::num::f32::INFINITE, 0..300).prop_map(Command::Rates),
        btree_map(blob(), blob(), 0..3).prop_map(Command::Blobs),
        btree_map(any::<(u8, bool)>(), any::<i64>(), 0..40).prop_map(Command::Seats),
        btree_map(any::<u64>(), any::<IpAddr>(), 0..3).prop_map(Command::Hosts),
        prop::num::f64::NORMAL.prop_map(|by| Command::Job(Job::Scale { by })),
        any::<u64>().prop_map(|id| Command::Job(Job::Mail { id })),
    ]
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(256))]

    #[test]
    fn a_value_survives_json(command in commands()) {
        prop_assert_eq!(parse(&json_of(&command)), Ok(command));
    }

    #[test]
    fn a_value_survives_a_program_that_lacks_its_type(command in commands()) {
        let any: AnyValue = decode_request(&encode_request(&command).unwrap()).unwrap();
        prop_assert_eq!(decode_request(&encode_request(&any).unwrap()), Ok(command));
    }

    #[test]
    fn damaged_json_is_refused_or_converted_to_a_readable_value(
        command in commands(),
        at in any::<prop::sample::Index>(),
        byte in prop::sample::select(&b"{}[]\",:-0e.n\\\xff"[..]),
    ) {
        let mut json = json_of(&command).into_bytes();
        *at.get_mut(&mut json) = byte;
        if let Ok(converted) = from_json(&json, &Shape::of::<Command>()) {
            prop_assert_eq!(decode_event(&converted.bytes), Ok(converted.into_value()));
        }
    }
}

#[test]
fn json_has_no_number_that_javascript_would_round() {
    let value = (9_007_199_254_740_991_u64, 1_u64 << 53, -(1_i64 << 53), u128::MAX, f64::NAN);
    assert_eq!(
        serde_json::from_str::<serde_json::Value>(&json_of(&value)).unwrap(),
        json!([
            9_007_199_254_740_991_u64,
            "9007199254740992",
            "-9007199254740992",
            u128::MAX.to_string(),
            "NaN"
        ])
    );
}

#[test]
fn json_is_read_as_people_write_it() {
    let wide = format!(r#"{{"Wide": [{}, {}]}}"#, u128::MAX, i128::MIN);
    assert_eq!(parse(&wide), Ok(Command::Wide(u128::MAX, i128::MIN)));
    assert_eq!(parse(r#"{"Rates": [1, 0.1, -2]}"#), Ok(Command::Rates(vec![1.0, 0.1, -2.0])));
    for close in ["\"Close\"", "\u{feff} \"Close\"\r\n", r#"{"Close": null}"#, r#"{"Close": {}}"#] {
        assert_eq!(parse(close), Ok(Command::Close), "{close}");
    }
    assert_eq!(
        parse(r#"{"Job": {"id": 7, "type": "Mail"}}"#),
        Ok(Command::Job(Job::Mail { id: 7 }))
    );
    assert_eq!(parse_json(b"", &Shape::of::<()>()), Ok(()));
}

#[test]
fn a_mistake_is_named_with_its_field() {
    for (json, message) in [
        (r#"{"Pay": {"to": 5, "cents": 1}}"#, "`Pay.to`: expected a string, not an integer"),
        (r#"{"Pay": {"to": "a", "cents": -1}}"#, "`Pay.cents`: the integer is out of range"),
        (r#"{"Pay": {"to": "a", "cents": 1.5}}"#, "`Pay.cents`: expected an integer, not a float"),
        (r#"{"Pay": {"to": "a"}}"#, "`Pay`: the field `cents` is missing"),
        (
            r#"{"Pay": {"to": "a", "cent": 1}}"#,
            "`Pay`: there is no field `cent`, only `to`, `cents`",
        ),
        (r#"{"Pay": {"to": 'a'}}"#, "`Pay.to`: it is not valid JSON"),
        (r#"{"Rates": [1, true]}"#, "`Rates[1]`: expected a number, not a boolean"),
        (r#"{"Hosts": {"1": "nowhere"}}"#, "`Hosts.1`: invalid IP address"),
        (r#"{"Rates": [1e999]}"#, "`Rates[0]`: it is not valid JSON: number out of range"),
        (r#""Open""#, "there is no variant `Open`, only `Close`, `Pay`"),
        (r#""Pay""#, "the variant `Pay` lacks its content"),
        (r#""Close" 1"#, "it is not valid JSON: trailing characters"),
    ] {
        let found = parse(json).unwrap_err();
        assert!(found.starts_with(message), "{json}: {found}");
    }
    assert!(parse(&"[".repeat(100_000)).is_err());
}

#[test]
fn a_type_with_two_forms_is_read_in_either_from_another_language() {
    let address: IpAddr = "10.0.0.1".parse().unwrap();
    for form in [json!("10.0.0.1"), json!({"V4": [10, 0, 0, 1]})] {
        assert_eq!(
            decode_request(&convert(form, &Shape::of::<IpAddr>()).unwrap().bytes),
            Ok(address)
        );
    }
}

#[test]
fn a_value_that_an_older_shape_lacks_still_reaches_its_type() {
    #[derive(Serialize, Deserialize)]
    enum Old {
        Close,
    }
    let converted = from_json(br#"{"Pay": {"to": "a", "cents": 1}}"#, &Shape::of::<Old>()).unwrap();
    assert!(converted.mistake.is_some());
    let pay = Command::Pay { to: "a".into(), cents: 1, note: None };
    assert_eq!(decode_request(&converted.bytes), Ok(pay));
}
