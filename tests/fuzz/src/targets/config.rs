//! Fuzzes configuration files with arbitrary text.

use coracle::ConfigFile;
use coracle_server::ServerConfig;

use crate::{Memory, Seed, Target};

pub(super) const TARGET: Target = Target {
    name: "config",
    run,
    mend: None,
    seeds,
    memory: Memory {
        constant: 1 << 20,
        factor: 512,
        reason: "the TOML reader keeps a node of some 100 bytes for a value of 2 bytes; two configurations and \
                 their texts are kept",
    },
};

fn run(data: &[u8]) {
    let Ok(text) = std::str::from_utf8(data) else { return };
    let (file, server) = match ConfigFile::parse_with::<ServerConfig>(text) {
        Ok(parsed) => parsed,
        Err(error) => {
            assert!(!error.to_string().is_empty());
            return;
        }
    };
    if let Err(error) = server.validate() {
        assert!(!error.to_string().is_empty());
    }
    let written = file.to_toml().expect("a parsed file can be written");
    let again = ConfigFile::parse(&written).expect("the decoded value round-trips");
    assert_eq!(settings(&again), settings(&file), "the round trip preserves the value");
    let config = file.config;
    let verdict = config.validate();
    assert_eq!(again.config.validate(), verdict);
    if verdict.is_ok() {
        let own = config.own_member().expect("a valid configuration names this node");
        assert_eq!(own.to_string().parse(), Ok(own.clone()), "a member reads as it prints");
        assert_eq!(config.shard_ids().count(), config.shards as usize);
    }
}

/// Describes the settings of `file`, without their positions in the text.
fn settings(file: &ConfigFile) -> String {
    format!("{:?}", (&file.config, &file.log, file.log_format))
}

fn seeds() -> Vec<Seed> {
    let member = "1=10.0.0.1:7001,10.0.0.1:8001";
    let small = format!("id = 1\ndata_dir = \"data\"\nmembers = [\"{member}\"]\n");
    let full = format!(
        "{small}cores = 1\nshards = 16\ncluster_id = \"coracle\"\nelection_timeout_ms = 500\n\
         heartbeat_interval_ms = 100\nsync_method = \"auto\"\nsegment_mib = 64\npin = \"auto\"\n\
         clients_max = 10000\nstart_on_damage = false\nzone = \"eu-1a\"\nmaxmemory = \"1gb\"\n\
         log = \"info\"\nlog_format = \"json\"\n"
    );
    let three = "id = 2\ndata_dir = \"/var/lib/coracle\"\ncores = 2\nshards = 64\nsync_method = \"linked\"\n\
                 pin = \"never\"\nmembers = [\n  \"1=a:7001,a:8001\",\n  \"2=[::1]:7001,[::1]:8001\",\n  \
                 \"3=c.example:7001,c.example:65534\",\n]\n";
    vec![
        Seed::new("small", small.clone()),
        Seed::new("full", full),
        Seed::new("three", three),
        Seed::new("unknown-key", format!("{small}shardz = 4\n")),
        Seed::new("no-toml", "id = [1, {"),
    ]
}
