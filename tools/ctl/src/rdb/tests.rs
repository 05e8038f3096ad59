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
        (Reader::new(bytes).map_err(|error| error.to_string())?, Vec::new());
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
        (&with_commands, "append-only"),
    ] {
        assert!(read(bytes).unwrap_err().contains(cause), "{cause}");
    }
}

proptest! {
    #[test]
    fn nonsense_is_an_error(kind in 0_u8..26, packed: bool, length: u8, rest: Vec<u8>) {
        let head = if packed { vec![STRING, 0xc3, (rest.len() % 64) as u8, 0x40, length] } else { vec![kind] };
        prop_assert!(read(&[b"REDIS0012", &head[..], &rest].concat()).is_err());
    }
}
