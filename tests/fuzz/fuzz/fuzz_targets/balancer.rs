//! libFuzzer entry of the target `balancer`.
#![no_main]

coracle_fuzz_libfuzzer::entry!("balancer");
