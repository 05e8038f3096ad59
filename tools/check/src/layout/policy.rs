//! The rules of the layout as data. A change here is a change of the architecture: say so in
//! `docs/architecture.md` as well.

/// A crate of the workspace.
#[derive(Debug)]
pub struct Crate {
    /// Its directory, relative to the root of the repository.
    pub dir: &'static str,
    /// Its package name.
    pub package: &'static str,
    /// The crates of this workspace it may depend on, for any purpose, tests included.
    pub may_use: &'static [&'static str],
}

/// All crates, lowest first. `wal <- engine <- root`; tools, bench and fuzz targets
/// stand on top.
pub const CRATES: &[Crate] = &[
    Crate { dir: "wal", package: "coracle-wal", may_use: &[] },
    Crate { dir: "engine", package: "coracle-engine", may_use: &["coracle-wal"] },
    // For tests, the load tester and the simulator: nothing in it knows Coracle.
    Crate { dir: "testkit", package: "coracle-testkit", may_use: &[] },
    Crate {
        dir: ".",
        package: "coracle",
        may_use: &["coracle-wal", "coracle-engine", "coracle-testkit"],
    },
    Crate { dir: "python", package: "coracle-python", may_use: &["coracle"] },
    Crate { dir: "tools/check", package: "coracle-check", may_use: &[] },
    // The simulator's clients speak to the server's own state machine.
    Crate {
        dir: "tools",
        package: "coracle-tools",
        may_use: &["coracle-wal", "coracle-engine", "coracle", "coracle-testkit"],
    },
    Crate {
        dir: "bench",
        package: "coracle-bench",
        may_use: &["coracle-wal", "coracle-engine", "coracle", "coracle-testkit"],
    },
    // A crate of its own, so that the other implementation and what it needs are built for this
    // comparison only.
    Crate { dir: "tests/oracle", package: "coracle-oracle", may_use: &["coracle-engine"] },
    Crate {
        dir: "tests/fuzz",
        package: "coracle-fuzz",
        may_use: &["coracle-wal", "coracle-engine", "coracle"],
    },
];

/// Packages that only the root package may depend on: the runtime and the ring are details of one
/// implementation of the seam.
pub const RUNTIME_PACKAGES: &[&str] = &["glommio", "glommio-ng", "io-uring"];

/// The package that owns the runtime.
pub const RUNTIME_OWNER: &str = "coracle";
