//! The layout rules as data. Changing them changes the architecture, so update
//! `docs/architecture.md` as well.

/// A crate of the workspace.
#[derive(Debug)]
pub struct Crate {
    /// Directory, relative to the repository root.
    pub dir: &'static str,
    /// Package name.
    pub package: &'static str,
    /// Workspace crates that this crate may depend on, including for tests.
    pub may_use: &'static [&'static str],
}

/// All crates, lowest layer first. `docs/architecture.md` says what each one holds.
pub const CRATES: &[Crate] = &[
    Crate { dir: "wal", package: "coracle-wal", may_use: &["coracle-testkit"] },
    // The next five crates are independent of Coracle. No installed program may depend on the test
    // kit.
    Crate { dir: "tools/resp", package: "coracle-resp", may_use: &[] },
    Crate { dir: "tools/process", package: "coracle-process", may_use: &[] },
    Crate {
        dir: "tests/testkit",
        package: "coracle-testkit",
        may_use: &["coracle-process", "coracle-resp"],
    },
    Crate { dir: "tests/features", package: "coracle-test-features", may_use: &[] },
    Crate { dir: "tests/support", package: "coracle-test-support", may_use: &["coracle-testkit"] },
    Crate {
        dir: "engine/base",
        package: "coracle-base",
        may_use: &["coracle-wal", "coracle-test-features"],
    },
    Crate {
        dir: "engine/raft",
        package: "coracle-raft",
        may_use: &["coracle-wal", "coracle-base", "coracle-test-features"],
    },
    Crate {
        dir: "engine/shard",
        package: "coracle-shard",
        may_use: &["coracle-wal", "coracle-base", "coracle-raft", "coracle-test-features"],
    },
    Crate {
        dir: "engine/codec",
        package: "coracle-codec",
        may_use: &[
            "coracle-base",
            "coracle-shard",
            "coracle-test-features",
            "coracle-test-support",
        ],
    },
    Crate {
        dir: "engine/tables",
        package: "coracle-tables",
        may_use: &["coracle-wal", "coracle-test-features"],
    },
    Crate {
        dir: "engine/core",
        package: "coracle-engine",
        may_use: &[
            "coracle-wal",
            "coracle-base",
            "coracle-raft",
            "coracle-shard",
            "coracle-test-features",
        ],
    },
    Crate {
        dir: "engine/io",
        package: "coracle-io",
        may_use: &["coracle-wal", "coracle-base", "coracle-test-features"],
    },
    Crate {
        dir: "engine/health",
        package: "coracle-health",
        may_use: &["coracle-base", "coracle-test-features"],
    },
    Crate {
        dir: ".",
        package: "coracle",
        may_use: &[
            "coracle-wal",
            "coracle-base",
            "coracle-raft",
            "coracle-shard",
            "coracle-codec",
            "coracle-tables",
            "coracle-engine",
            "coracle-io",
            "coracle-health",
            "coracle-test-support",
            "coracle-testkit",
        ],
    },
    Crate {
        dir: "python",
        package: "coracle-python",
        may_use: &["coracle-shard", "coracle-codec", "coracle", "coracle-test-features"],
    },
    Crate { dir: "examples", package: "coracle-examples", may_use: &["coracle"] },
    Crate {
        dir: "tools/server",
        package: "coracle-server",
        may_use: &[
            "coracle-wal",
            "coracle-raft",
            "coracle-engine",
            "coracle",
            "coracle-test-support",
            "coracle-testkit",
        ],
    },
    Crate { dir: "tools/check", package: "coracle-check", may_use: &[] },
    Crate {
        dir: "tools/ctl",
        package: "coracle-ctl",
        may_use: &[
            "coracle-wal",
            "coracle-base",
            "coracle-raft",
            "coracle-shard",
            "coracle-codec",
            "coracle-engine",
            "coracle-health",
            "coracle",
            "coracle-resp",
            "coracle-server",
        ],
    },
    // With the feature `server`, simulated clients use the server's real state machine.
    Crate {
        dir: "tools/sim",
        package: "coracle-sim",
        may_use: &[
            "coracle-wal",
            "coracle-base",
            "coracle-raft",
            "coracle-shard",
            "coracle-engine",
            "coracle",
            "coracle-resp",
            "coracle-server",
            "coracle-testkit",
        ],
    },
    // Only the tests of this package use the test kit.
    Crate {
        dir: "tools",
        package: "coracle-tools",
        may_use: &[
            "coracle-wal",
            "coracle-base",
            "coracle-raft",
            "coracle-shard",
            "coracle-engine",
            "coracle",
            "coracle-ctl",
            "coracle-server",
            "coracle-sim",
            "coracle-test-support",
            "coracle-testkit",
        ],
    },
    // Applications depend on this library, so it must not bring the server.
    Crate {
        dir: "bench",
        package: "coracle-bench",
        may_use: &["coracle-base", "coracle-io", "coracle", "coracle-process"],
    },
    // Only the criterion benchmarks of this package use the server.
    Crate {
        dir: "bench/scenarios",
        package: "coracle-scenarios",
        may_use: &[
            "coracle-wal",
            "coracle-base",
            "coracle-raft",
            "coracle-shard",
            "coracle-engine",
            "coracle-io",
            "coracle",
            "coracle-bench",
            "coracle-server",
        ],
    },
    Crate {
        dir: "tools/server/bench",
        package: "coracle-server-bench",
        may_use: &[
            "coracle-wal",
            "coracle",
            "coracle-bench",
            "coracle-process",
            "coracle-resp",
            "coracle-scenarios",
            "coracle-server",
        ],
    },
    Crate { dir: HTTP_BENCH, package: "coracle-http-bench", may_use: &["coracle"] },
    Crate { dir: ORACLE, package: "coracle-oracle", may_use: &["coracle-base", "coracle-raft"] },
    Crate {
        dir: "tests/fuzz",
        package: "coracle-fuzz",
        may_use: &[
            "coracle-wal",
            "coracle-base",
            "coracle-raft",
            "coracle-shard",
            "coracle-engine",
            "coracle-io",
            "coracle",
            "coracle-ctl",
            "coracle-server",
        ],
    },
];

/// The comparison with another Raft implementation. Only `--workspace` builds that implementation.
pub const ORACLE: &str = "tests/oracle";

/// The only member that enables the feature `http`. Only `--workspace` builds it, so other builds need no axum.
pub const HTTP_BENCH: &str = "bench/http";

/// Packages that only the [`RUNTIME_OWNERS`] may depend on. The runtime and io_uring are details of one
/// implementation of the I/O abstraction.
pub const RUNTIME_PACKAGES: &[&str] = &["glommio", "glommio-ng", "io-uring"];

/// The crate that has dependencies but no code. It needs its own lints to allow that.
pub const WITHOUT_CODE: &str = "tests/features";

/// The package that owns the runtime, and the one that passes glommio on to its users.
pub const RUNTIME_OWNERS: [&str; 2] = ["coracle-io", "coracle"];
