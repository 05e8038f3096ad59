//! Tests of the RDB reader and writer. Compatibility with a real Redis is tested in
//! `tools/tests/operations`.
#![allow(clippy::unwrap_used)]

use proptest::prelude::*;

use super::*;

fn write(keys: &[Key]) -> Vec<u8> {
    let file = tempfile::NamedTempFile::new().unwrap();
    let mut writer = Writer::new(file.as_file()).unwrap();
    for key in keys {
        let mark = writer.mark();
        writer.key(b"taken back", &[0; 100], None).unwrap();
        writer.rewind(mark).unwrap();
        writer.key(&key.name, &key.value, key.deadline_ms).unwrap();
    }
    writer.finish().unwrap();
    std::fs::read(file).unwrap()
}

fn read(bytes: &[u8]) -> Result<Vec<Key>, String> {
    let (mut reader, mut keys) =
        (Reader::new(bytes, None).map_err(|error| error.to_string())?, Vec::new());
    loop {
        match reader.next().map_err(|error| error.to_string())? {
            Record::Key(key) => keys.push(key),
            Record::Unsupported(_) => {}
            Record::End(_) => return Ok(keys),
        }
    }
}

fn key(bytes: usize) -> Key {
    Key {
        name: vec![0xff; bytes % 70],
        value: vec![b'v'; bytes],
        deadline_ms: (bytes % 2 == 1).then_some(1 << 41),
    }
}

#[test]
fn keys_come_back_at_the_bounds_of_each_form_of_length() {
    let keys = [0, 63, 64, 16_383, 16_384, 2 << 20].map(key);
    assert_eq!(read(&write(&keys)).unwrap(), keys);
}

#[test]
fn every_changed_bit_and_every_cut_is_noticed() {
    let whole = write(&[3, 70].map(key));
    for at in 0..whole.len() {
        assert!(read(&whole[..at]).is_err(), "cut at {at}");
        for bit in 0..8 {
            let mut changed = whole.clone();
            changed[at] ^= 1 << bit;
            assert!(read(&changed).is_err(), "bit {bit} of byte {at}");
        }
    }
}

#[test]
fn other_files_are_named_as_such() {
    let with_commands = [&write(&[])[..], b"*1\r\n"].concat();
    for (bytes, cause) in [
        (&b""[..], "not an RDB"),
        (b"key,value\na,b", "not an RDB"),
        (b"REDIS0099", "version 99"),
        (b"REDIS0015", "version 15"),
        (b"REDIS0080", "version 80"),
        (b"VALKEY081", "import --scan"),
        (b"VALKEY080\x18", "unknown value type"),
        (&with_commands, "append-only"),
    ] {
        assert!(read(bytes).unwrap_err().contains(cause), "{cause}");
    }
}

/// Returns a stream with one entry, one group and one consumer, without the parts that only
/// revisions 4 and 5 have.
fn stream() -> Vec<u8> {
    let (id, time) = (&[7; 16][..], &[8; 8][..]);
    let entries = [b"\x01\x10", id, b"\x04pack", &[1; 8]].concat();
    let group = [b"\x01\x01g\x01\x01\x01\x01", id, time, b"\x01"].concat();
    [&entries, &group, &b"\x01\x01c"[..], time, time, b"\x01", id].concat()
}

#[test]
fn the_newer_types_and_opcodes_of_each_dialect_are_skipped() {
    let (redis, valkey, time) = (&b"REDIS0014"[..], &b"VALKEY080"[..], &[0xff; 8][..]);
    let (stream, fields) = (&stream()[..], &b"\x02\x00\x01f\x01v\x43\xe8\x01g\xc0\x02"[..]);
    let producers = &b"\x40\x64\x40\x64\x01\x01p\x02\x01i\x05\x00\x01j\x05\x01\x02\x00"[..];
    let module_fields = [b"\x01\x09\x02\x09\x03flot\x04", time, b"\x05\x01s\x00"].concat();
    let cases: [(_, &[&[u8]], _); 17] = [
        (redis, &[b"\x16\x01k", fields], Some("hashes")),
        (redis, &[b"\x17\x01k\x04pack"], Some("hashes")),
        (redis, &[b"\x18\x01k", time, fields], Some("hashes")),
        (redis, &[b"\x19\x01k", time, b"\x04pack"], Some("hashes")),
        (valkey, &[b"\x16\x01k\x02\x01f\x01v", time, b"\x01g\xc0\x02", time], Some("hashes")),
        (valkey, &[b"\x15\x01k", stream], Some("streams")),
        (redis, &[b"\x1a\x01k", stream, producers], Some("streams")),
        (redis, &[b"\x1b\x01k", stream, b"\x02", &[7; 32], producers], Some("streams")),
        (redis, &[b"\x1c\x01k\x02\x00\x00\x00\x04long\x43\xe8\x03\x01s"], Some("arrays")),
        (redis, &[b"\x1c\x01k\x02\x01\x43\xe8\x00\x01", time, b"\x01\x02", time], Some("arrays")),
        (redis, &[b"\x07\x01k\x81", time, &module_fields], Some("values of modules")),
        (valkey, &[b"\xf7\x81", time, b"\x02\x02", &module_fields], None),
        (redis, &[b"\xf3\x02spec", &module_fields, b"more\x00"], None),
        (valkey, &[b"\xf3\x03job\x02\x00\x09\x43\xe8\x7f\xff"], None),
        (redis, &[b"\xf4\x7f\xff\x02\x01"], None),
        (valkey, &[b"\xf4\x7f\xff\x02\x01"], None),
        (redis, &[b"\xf5\x04code"], None),
    ];
    for (head, parts, kind) in cases {
        let bytes = [head, &parts.concat(), b"\x00\x01a\x01b\xff", &[0; 8]].concat();
        let mut reader = Reader::new(&bytes[..], None).unwrap();
        let key = Key { name: b"a".into(), value: b"b".into(), deadline_ms: None };
        for expected in kind.map(Record::Unsupported).into_iter().chain([Record::Key(key)]) {
            assert_eq!(reader.next().ok(), Some(expected), "{}", bytes.escape_ascii());
        }
        assert!(matches!(reader.next(), Ok(Record::End(_))), "{}", bytes.escape_ascii());
    }
}

#[test]
fn a_key_with_metadata_keeps_its_expiry() {
    let expiry = (1_u64 << 41).to_le_bytes();
    let bytes = [&b"REDIS0013\xfc"[..], &expiry, b"\xf3\x01spec\x00\x00\x01\xff\x01v\xff", &[0; 8]];
    assert_eq!(read(&bytes.concat()).unwrap(), [key(1)]);
}

#[test]
fn data_from_a_server_must_be_followed_by_its_marker() {
    let ends = |after: &[u8]| {
        let bytes = [&write(&[]), after].concat();
        Reader::new(&bytes[..], Some([b'm'; 40])).unwrap().next().is_ok()
    };
    assert!(ends(&[b'm'; 40]) && ends(&[b'm'; 50]));
    assert!(!ends(&[b'm'; 39]) && !ends(&[b'n'; 40]));
}

proptest! {
    #[test]
    fn nonsense_is_an_error(kind in 0_u8..30, packed: bool, length: u8, rest: Vec<u8>) {
        let head = if packed { vec![STRING, 0xc3, (rest.len() % 64) as u8, 0x40, length] } else { vec![kind] };
        prop_assert!(read(&[b"REDIS0014", &head[..], &rest].concat()).is_err());
    }
}
