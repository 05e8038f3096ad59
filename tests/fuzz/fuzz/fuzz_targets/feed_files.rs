//! libFuzzer entry of the target `feed_files`.
#![no_main]

coracle_fuzz_libfuzzer::entry!("feed_files");
