//! libFuzzer entry of the target `backup`.
#![no_main]

coracle_fuzz_libfuzzer::entry!("backup");
