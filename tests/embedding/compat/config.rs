//! Tests of `Config::from_toml`.

use coracle::{Config, NodeId};

#[test]
fn from_toml_reads_the_fields_of_a_config() {
    let config = Config::from_toml("id = 2\nshards = 5").unwrap();
    assert_eq!((config.id, config.shards), (NodeId(2), 5));
}

#[test]
fn from_toml_refuses_what_a_config_cannot_hold() {
    for (key, value) in
        [("zone", "a"), ("maxmemory", "1gb"), ("log", "info"), ("log_format", "json")]
    {
        let error =
            Config::from_toml(&format!("id = 1\n{key} = '{value}'")).unwrap_err().to_string();
        assert!(error.starts_with(key) && error.ends_with("ConfigFile` (line 2)"), "{error}");
    }
    assert!(Config::from_toml("requirepass = '<hidden>'").is_err());
}
