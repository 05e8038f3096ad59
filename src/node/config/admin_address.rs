//! The configured address of a node's admin port.

use std::str::FromStr;

use serde::{Deserialize, Serialize};

/// The usual offset of the admin port from the client port of core 0. Peer ports are usually 1000
/// above the client ports.
pub const ADMIN_PORT_OFFSET: u16 = 2000;

/// The address of a node's admin port.
#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(try_from = "String", into = "String")]
#[non_exhaustive]
pub enum AdminAddress {
    /// Leaves the choice to the program. There is no admin port unless the program opens one.
    #[default]
    Default,
    /// Disables the admin port.
    Off,
    /// Listens on this `host:port`. Port 0 selects a free port, which is logged.
    At(String),
}

impl FromStr for AdminAddress {
    type Err = String;

    /// Parses `HOST:PORT` or `off`.
    fn from_str(text: &str) -> Result<Self, String> {
        let text = text.trim();
        if text == "off" {
            return Ok(Self::Off);
        }
        let parts = text.rsplit_once(':');
        match parts.map(|(host, port)| (host, port.parse::<u16>())) {
            Some((host, Ok(_))) if !host.is_empty() => Ok(Self::At(text.to_owned())),
            _ => Err(format!("the admin address '{text}' is neither HOST:PORT nor off")),
        }
    }
}

impl AdminAddress {
    /// Returns true if the choice is left to the program.
    pub(crate) fn is_default(&self) -> bool {
        *self == Self::Default
    }
}

impl From<AdminAddress> for String {
    /// Formats the address as it is parsed. The default becomes an empty string.
    fn from(address: AdminAddress) -> Self {
        match address {
            AdminAddress::Default => Self::new(),
            AdminAddress::Off => "off".to_owned(),
            AdminAddress::At(address) => address,
        }
    }
}

impl TryFrom<String> for AdminAddress {
    type Error = String;

    fn try_from(text: String) -> Result<Self, String> {
        text.parse()
    }
}
