//! libFuzzer entry of the target `store_state`.
#![no_main]

coracle_fuzz_libfuzzer::entry!("store_state");
