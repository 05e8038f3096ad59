//! libFuzzer entry of the target `bundles`.
#![no_main]

coracle_fuzz_libfuzzer::entry!("bundles");
