//! Fuzzes the RDB files that `coraclectl import` reads. The seeds have a checksum of 0, which is not
//! verified, so that their mutations can be read to the end.

use std::io::BufReader;

use coracle_ctl::rewrite_rdb;

use crate::{Memory, Seed, Target};

pub(super) const TARGET: Target = Target {
    name: "rdb",
    run,
    mend: None,
    seeds,
    memory: Memory {
        constant: 20 << 20,
        factor: 1000,
        reason: "room is reserved for one value of up to 16 MiB; LZF expands by up to 88 times",
    },
};

fn run(data: &[u8]) {
    let whole = rewrite_rdb(data);
    let piece = super::steps(data).next().unwrap_or(1);
    assert_eq!(rewrite_rdb(BufReader::with_capacity(piece, data)), whole);
    if let Some(file) = whole {
        assert_eq!(rewrite_rdb(&file[..]), Some(file));
    }
}

fn seeds() -> Vec<Seed> {
    let files: [(&str, &[&[u8]]); 4] = [
        (
            "strings",
            &[
                b"REDIS0009\xfa\x01p\x01v\xfe\x00\xfb\x03\x01",
                b"\xfc\x01\x02\x03\x04\x05\0\0\0\x00\x01a\x03one",
                b"\x00\x01b\xc1\x39\x30",
                b"\x00\x01c\xc3\x05\x14\x00z\xe0\x0a\x00",
            ],
        ),
        (
            "collections",
            &[
                b"REDIS0014\x01\x01l\x02\x01a\x01b",
                b"\x03\x01z\x01\x01m\x011",
                b"\x04\x01h\x01\x01f\x01v",
                b"\x07\x01m\x09\x02\x07\x05\x01s\x00",
                b"\x1c\x01r\x01\x00\x04\x00\x01e",
            ],
        ),
        (
            "stream",
            &[
                b"REDIS0014\x1b\x01s\x01\x01i\x01e\0\0\0\0\0\0\0\0",
                b"\x01\x01g\0\0\0\x00\x01\x01c0123456701234567\x00\x00",
                b"\0\0\x01\x01p\x01\x01i\0\0\0\0",
            ],
        ),
        ("valkey", &[b"VALKEY080\xf3\x01j\x01\x00\x09", b"\x16\x01h\x01\x01f\x01v01234567"]),
    ];
    let seed = |(name, records): (&str, &[&[u8]])| {
        let file = [&records.concat()[..], &[0xff], &[0; 8]].concat();
        assert!(rewrite_rdb(&file[..]).is_some(), "{name}");
        Seed::new(name, file)
    };
    files.map(seed).into()
}
