//! Values of every shape that the encoding has, each of which follows from a number.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::fmt::{self, Debug};
use std::net::{IpAddr, SocketAddr};
use std::ops::Range;
use std::time::{Duration, SystemTime};

use coracle::newtype_key;
use serde::{Deserialize, Serialize};

/// Its variants need each version of the encoding: 1, 2, 3, 5, 6 and 7.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub enum Value {
    Nothing,
    Unsigned(u8, u16, u32, u64, u128),
    Signed { a: i8, b: i16, c: i32, d: i64, e: i128 },
    Floats(Vec<f64>, Vec<f32>),
    Order(Box<Order>),
    Options(Vec<Option<Option<()>>>),
    Option(u8, Option<Option<bool>>),
    Addresses(Vec<IpAddr>, SocketAddr),
    Tagged(Vec<Tagged>),
    TaggedPair(u8, Tagged),
    Adjacent(Vec<Adjacent>),
    Untagged(Vec<Untagged>),
    Flat(Flat),
    Maps(BTreeMap<(i8, String), BTreeSet<u32>>, BTreeMap<Option<u8>, [u8; 4]>),
    Hashed(Hashed),
    Json(serde_json::Value),
    Times(SystemTime, Duration, Range<u16>),
    Result(Result<char, (Unit, Id)>),
    Nested(Vec<Value>),
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Order {
    #[serde(rename = "número")]
    number: u64,
    customer: String,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    note: Option<String>,
    items: Vec<(String, u32)>,
    data: Vec<u8>,
    raw: std::ffi::CString,
    is_paid: bool,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(tag = "type")]
pub enum Tagged {
    Host { address: IpAddr },
    Name { name: String },
    Unknown,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(tag = "t", content = "c")]
pub enum Adjacent {
    One(i32),
    Two(bool, String),
    Zero,
}

#[derive(Clone, Debug, Serialize, Deserialize)]
#[serde(untagged)]
pub enum Untagged {
    Number(i64),
    Text(String),
    Point { x: f64, y: f64 },
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Flat {
    name: String,
    #[serde(flatten)]
    rest: BTreeMap<u32, String>,
}

#[derive(Clone, Serialize, Deserialize)]
pub struct Hashed(HashMap<String, u64>, HashSet<u64>);

impl Debug for Hashed {
    fn fmt(&self, f: &mut fmt::Formatter) -> fmt::Result {
        (BTreeMap::from_iter(&self.0), BTreeSet::from_iter(&self.1)).fmt(f)
    }
}

#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Unit;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Id(pub u64);
newtype_key!(Id(u64));

/// The number of different shapes that `value` returns.
pub const SHAPES: u64 = 20;

pub fn value(i: u64) -> Value {
    let (n, name) = (i / SHAPES, format!("é\0\u{1F6F6} {}", i / SHAPES));
    let v4 = IpAddr::from([192, 0, 2, n as u8]);
    let v6 = IpAddr::from([0x2001, 0xdb8, 0, 0, 0, 0, 0, n as u16]);
    let shift = n as u32 % 8 * 9;
    match i % SHAPES {
        0 => Value::Nothing,
        1 => Value::Unsigned(n as u8, !0, 1 << (n % 32), !0 >> shift, !0 >> (2 * shift)),
        2 => {
            let (d, e) = (i64::MIN >> shift, i128::MIN >> (2 * shift));
            Value::Signed { a: -24 - n as i8 % 2, b: i16::MIN, c: n as i32, d, e }
        }
        3 => {
            let wide = vec![n as f64 + 0.1, 1.5, -0.0, f64::NAN, f64::INFINITY, 5e-324];
            Value::Floats(wide, vec![0.1, f32::MAX, f32::NEG_INFINITY])
        }
        4 => Value::Order(Box::new(Order {
            number: n,
            customer: name,
            note: (n.is_multiple_of(2)).then(|| "note ".repeat(n as usize % 70)),
            items: (0..n % 4).map(|it| (format!("item {it}"), 256 << it)).collect(),
            data: vec![0, 23, 24, 255],
            raw: c"\xff bytes".into(),
            is_paid: n.is_multiple_of(3),
        })),
        5 => Value::Options(vec![None, Some(None), Some(Some(()))]),
        6 => Value::Option(n as u8, [Some(None), None, Some(Some(false))][n as usize % 3]),
        7 => Value::Addresses(vec![v4, v6], SocketAddr::new(v6, 443)),
        8 => Value::Tagged(vec![
            Tagged::Host { address: v4 },
            Tagged::Name { name },
            Tagged::Unknown,
        ]),
        9 => Value::TaggedPair(n as u8, Tagged::Host { address: v6 }),
        10 => Value::Adjacent(vec![Adjacent::One(-1), Adjacent::Two(true, name), Adjacent::Zero]),
        11 => {
            let point = Untagged::Point { x: 1.0, y: -2.5 };
            Value::Untagged(vec![Untagged::Number(n as i64 - 9), Untagged::Text(name), point])
        }
        12 => {
            Value::Flat(Flat { name, rest: (0..n as u32 % 3).map(|it| (it, "x".into())).collect() })
        }
        13 => Value::Maps(
            [((-1, name), [n as u32, 70_000].into()), ((1, String::new()), [].into())].into(),
            [(None, [0; 4]), (Some(0), [1, 2, 3, n as u8])].into(),
        ),
        14 => {
            Value::Hashed(Hashed((0..3).map(|it| (format!("{it}"), n)).collect(), [n, !0].into()))
        }
        15 => {
            Value::Json(serde_json::json!({"a": [n, -1, 0.25, u64::MAX, null], "b": {"c": name}}))
        }
        16 => {
            let time = SystemTime::UNIX_EPOCH + Duration::new(1 << 33, n as u32);
            Value::Times(time, Duration::from_millis(n), 1..n as u16)
        }
        17 => Value::Result(if n.is_multiple_of(2) { Ok('ß') } else { Err((Unit, Id(n))) }),
        18 => Value::Nested([4, 5, 8, 13].map(|it| value(n * SHAPES + it)).into()),
        _ => (0..n % 4 * 8).fold(Value::Nothing, |inner, _| Value::Nested(vec![inner])),
    }
}

/// A long text that compresses well.
pub fn page(label: &str, bytes: usize) -> String {
    format!("{label};").repeat(bytes / (label.len() + 1))
}

/// Shortens a `page` without losing anything.
pub fn brief(page: &str) -> String {
    let unit = page.split_inclusive(';').next().unwrap_or(";");
    let count = page.len() / unit.len();
    if unit.repeat(count) == page { format!("{count} times {unit}") } else { page.into() }
}
