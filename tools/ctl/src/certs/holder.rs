//! [`Holder`]: whom a certificate is for, parsed from the command line.

use rcgen::SanType;
use rustls_pki_types::ServerName;

/// Every node is also reached at these hosts, by `coraclectl` on its own machine.
const LOOPBACK: [&str; 3] = ["localhost", "127.0.0.1", "::1"];

/// The limit of RFC 5280 on a common name.
const NAME_BYTES_MAX: usize = 64;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Role {
    Node,
    Operator,
    App,
}

impl Role {
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Node => "node",
            Self::Operator => "operator",
            Self::App => "application",
        }
    }
}

#[derive(Clone, Debug)]
pub(super) struct Holder {
    pub(super) role: Role,
    /// The name of the directory, and the common name of the certificate.
    pub(super) name: String,
    /// The hosts of a node, or the rights of an application.
    pub(super) alternative_names: Vec<SanType>,
}

impl Holder {
    /// Parses `HOST[,HOST...]`.
    pub(super) fn node(text: &str) -> Result<Self, String> {
        let hosts = Vec::from_iter(text.split(',').map(|host| host.trim_matches(['[', ']'])));
        let mut alternative_names = Vec::new();
        for host in hosts.iter().chain(&LOOPBACK) {
            let name = host_name(host)?;
            if !alternative_names.contains(&name) {
                alternative_names.push(name);
            }
        }
        Ok(Self { role: Role::Node, name: hosts[0].to_owned(), alternative_names })
    }

    pub(super) fn operator(text: &str) -> Result<Self, String> {
        Ok(Self { role: Role::Operator, name: checked_name(text)?, alternative_names: Vec::new() })
    }

    /// Parses `NAME[,RIGHT...]`.
    pub(super) fn app(text: &str) -> Result<Self, String> {
        let mut words = text.split(',');
        let name = checked_name(words.next().unwrap_or_default())?;
        let rights = Vec::from_iter(words);
        if rights.contains(&"read-only") && rights.contains(&"manage-shards") {
            return Err("read-only and manage-shards cannot be combined".to_owned());
        }
        let mut alternative_names = Vec::new();
        for right in rights {
            let uri = uri_of(right)?.try_into().map_err(|error| format!("{right:?}: {error}"))?;
            alternative_names.push(SanType::URI(uri));
        }
        Ok(Self { role: Role::App, name, alternative_names })
    }
}

fn host_name(host: &str) -> Result<SanType, String> {
    let invalid = || format!("{host:?} is not a host name or an IP address; leave out any port");
    match ServerName::try_from(host) {
        Ok(ServerName::IpAddress(ip)) => Ok(SanType::IpAddress(ip.into())),
        Ok(_) => host.try_into().map(SanType::DnsName).map_err(|_| invalid()),
        Err(_) => Err(invalid()),
    }
}

fn checked_name(name: &str) -> Result<String, String> {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || "-_.@".contains(c);
    let starts_well = name.starts_with(|c: char| c.is_ascii_alphanumeric());
    if starts_well && name.len() <= NAME_BYTES_MAX && name.chars().all(is_allowed) {
        return Ok(name.to_owned());
    }
    Err(format!(
        "a name starts with a letter or a digit, and has up to {NAME_BYTES_MAX} characters from \
         a-z A-Z 0-9 - _ . @"
    ))
}

/// Returns the URI that states `right` in a certificate.
fn uri_of(right: &str) -> Result<String, String> {
    match (right, right.strip_prefix("prefix:")) {
        ("read-only" | "manage-shards", _) => Ok(format!("coracle:{right}")),
        ("send-anywhere", _) => Ok(format!("urn:coracle:{right}")),
        (_, Some(prefix)) if !prefix.is_empty() && !prefix.contains(char::is_control) => {
            Ok(format!("coracle:prefix:{}", percent_encode(prefix)))
        }
        _ => Err(format!(
            "{right:?} is not one of read-only, manage-shards, prefix:TEXT and send-anywhere"
        )),
    }
}

fn percent_encode(text: &str) -> String {
    let mut encoded = String::new();
    for byte in text.bytes() {
        if byte.is_ascii_alphanumeric() || b"-._~/:".contains(&byte) {
            encoded.push(byte.into());
        } else {
            encoded += &format!("%{byte:02X}");
        }
    }
    encoded
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hosts_names_and_rights_are_checked() {
        for good in ["db1", "db1.example.com,10.0.0.1", "[fe80::1]", "localhost"] {
            assert!(Holder::node(good).is_ok(), "{good}");
        }
        for bad in ["", "db1:8001", "db1,", "..", "../db1", "1=db1", "dé"] {
            assert!(Holder::node(bad).is_err(), "{bad}");
        }
        for bad in [
            "",
            "..",
            "a/b",
            "prefix:eu/",
            "web,readonly",
            "web,prefix:",
            "web,prefix:a\n",
            "web,read-only,manage-shards",
        ] {
            assert!(Holder::app(bad).is_err(), "{bad}");
        }
        assert_eq!(uri_of("prefix:café 9%/").as_deref(), Ok("coracle:prefix:caf%C3%A9%209%25/"));
    }
}
