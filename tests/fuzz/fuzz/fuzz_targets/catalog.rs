//! libFuzzer entry of the target `catalog`.
#![no_main]

coracle_fuzz_libfuzzer::entry!("catalog");
