//! The serialized forms of the settings whose types have no form of their own.

use serde::de::Error as _;
use serde::{Deserialize, Deserializer};

use crate::node::memory::parse_size;

/// Reads a number of bytes, or a size with a unit.
pub(super) fn size<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<u64>, D::Error> {
    #[derive(Deserialize)]
    #[serde(untagged)]
    enum Size {
        Bytes(u64),
        Text(String),
    }

    let text = match Size::deserialize(deserializer) {
        Ok(Size::Bytes(bytes)) => bytes.to_string(),
        Ok(Size::Text(text)) => text,
        // Unlike serde's error, that of the parser says what a size looks like.
        Err(_) => String::new(),
    };
    parse_size(&text).map(Some).map_err(D::Error::custom)
}

/// A node ID as a number.
pub(super) mod node_id {
    use coracle_base::NodeId;
    use serde::{Deserialize, Deserializer, Serializer};

    pub fn serialize<S: Serializer>(id: &NodeId, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_u64(id.0)
    }

    pub fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<NodeId, D::Error> {
        u64::deserialize(deserializer).map(NodeId)
    }
}

/// A zone as its name.
pub(super) mod zone {
    use coracle_engine::placement::Zone;
    use serde::de::Error as _;
    use serde::{Deserialize, Deserializer, Serialize, Serializer};

    pub fn serialize<S: Serializer>(zone: &Option<Zone>, serializer: S) -> Result<S::Ok, S::Error> {
        zone.as_ref().map(Zone::to_string).serialize(serializer)
    }

    pub fn deserialize<'de, D>(deserializer: D) -> Result<Option<Zone>, D::Error>
    where
        D: Deserializer<'de>,
    {
        let name = Option::<String>::deserialize(deserializer)?;
        name.map(|name| name.parse()).transpose().map_err(D::Error::custom)
    }
}
