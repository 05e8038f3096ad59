//! libFuzzer entry of the target `store`.
#![no_main]

coracle_fuzz_libfuzzer::entry!("store");
