//! libFuzzer entry of the target `client_messages`.
#![no_main]

coracle_fuzz_libfuzzer::entry!("client_messages");
