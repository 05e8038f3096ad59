//! The programs of earlier releases, and the data that they wrote.

use std::env;
use std::fs::File;
use std::path::{Path, PathBuf};

const REPOSITORY: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../..");

/// Unpacks `tools/testdata/released/RELEASE/NAME.tar.zst` into `directory`.
pub fn unpack(release: &str, name: &str, directory: &Path) {
    let path = format!("{REPOSITORY}/tools/testdata/released/{release}/{name}.tar.zst");
    let archive = zstd::Decoder::new(File::open(path).unwrap()).unwrap();
    tar::Archive::new(archive).unpack(directory).unwrap();
}

/// Returns the server of `release`.
pub fn program(release: &str) -> PathBuf {
    built("coracle", release)
}

/// Returns the program `name` of `release`, from `CORACLE_RELEASES_DIR` or else `target/released`.
pub fn built(name: &str, release: &str) -> PathBuf {
    let default = || Path::new(REPOSITORY).join("target/released");
    let directory = env::var_os("CORACLE_RELEASES_DIR").map_or_else(default, PathBuf::from);
    let program = directory.join(format!("{name}-{release}"));
    assert!(program.exists(), "{program:?} is missing; run .ci/build-releases");
    program
}
