//! Code shared by all libFuzzer entry points: the body of a target, and a mutator that repairs
//! checksums.

pub use libfuzzer_sys;

use coracle_fuzz::{Target, target};

/// Returns the target called `name`.
///
/// # Panics
/// If there is no such target.
pub fn named(name: &str) -> &'static Target {
    target(name).expect("a target of coracle-fuzz")
}

/// Applies libFuzzer's mutation, then repairs the checksums of half of the inputs.
pub fn mutate(target: &Target, data: &mut [u8], size: usize, max_size: usize, seed: u32) -> usize {
    let size = libfuzzer_sys::fuzzer_mutate(data, size, max_size);
    if let Some(mend) = target.mend
        && seed & 1 == 0
    {
        mend(&mut data[..size]);
    }
    size
}

/// Defines the entry point of one target.
#[macro_export]
macro_rules! entry {
    ($name:literal) => {
        use $crate::libfuzzer_sys;
        libfuzzer_sys::fuzz_mutator!(|data: &mut [u8], size: usize, max_size: usize, seed: u32| {
            $crate::mutate($crate::named($name), data, size, max_size, seed)
        });
        libfuzzer_sys::fuzz_target!(|data: &[u8]| ($crate::named($name).run)(data));
    };
}
