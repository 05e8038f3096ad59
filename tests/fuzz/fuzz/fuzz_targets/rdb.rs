//! libFuzzer entry of the target `rdb`.
#![no_main]

coracle_fuzz_libfuzzer::entry!("rdb");
