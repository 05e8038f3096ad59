//! libFuzzer entry of the target `formats`.
#![no_main]

coracle_fuzz_libfuzzer::entry!("formats");
