//! Fuzzes the requests and replies that balancers exchange.

use bytes::Bytes;
use coracle_engine::fuzzing::reencode_balancer_message as reencode;

use crate::{Memory, Seed, Target};

pub(super) const TARGET: Target = Target {
    name: "balancer",
    run,
    mend: None,
    seeds,
    memory: Memory { constant: 64 << 10, factor: 30, reason: "lists grow only as they are read" },
};

fn run(data: &[u8]) {
    if let Some(message) = reencode(Bytes::copy_from_slice(data)) {
        assert_eq!(reencode(message.clone()), Some(message));
    }
}

fn seeds() -> Vec<Seed> {
    let golden = include_str!("../../../../engine/core/src/balancer/wire/messages.hex");
    let seed = |(line, name): (&str, &str)| {
        let byte = |at| u8::from_str_radix(&line[at..at + 2], 16).expect("the file is hexadecimal");
        let message: Bytes = (0..line.len()).step_by(2).map(byte).collect();
        Seed::new(name, reencode(message).expect("the message is valid"))
    };
    golden.lines().zip(["share", "orders", "report"]).map(seed).collect()
}
