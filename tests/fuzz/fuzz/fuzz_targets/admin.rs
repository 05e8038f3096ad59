//! libFuzzer entry of the target `admin`.
#![no_main]

coracle_fuzz_libfuzzer::entry!("admin");
