//! TLS for clients, peers and the admin port, using rustls.
//!
//! A node has one certificate, and a [`TlsMode`] for each kind of port. TLS and plain text share a
//! port and are distinguished by the first byte, so the addresses in redirects work for both. Files
//! are reloaded when they change, and open connections keep the certificates that they started
//! with.
//!
//! [`TlsConfig`] configures a node, and [`Connector`] configures a program that connects to one.

mod config;
mod connector;
mod denials;
mod expiry;
mod explain;
mod fields;
mod inspect;
mod load;
mod node;
mod provider;
mod records;
mod rights;
mod stream;
mod validity;

pub use config::{TlsConfig, TlsMode, config_flaw};
pub use connector::Connector;
pub use denials::Denials;
pub(crate) use explain::closed_in_handshake;
pub use inspect::Hosts;
pub(crate) use load::is_valid_for;
pub use node::{NodeTls, Port};
pub(crate) use records::process;
pub use rights::Rights;
pub use stream::{Stream, accept, close, is_certified};

/// The first byte of a TLS connection. None of our protocols begins with it.
pub const HANDSHAKE: u8 = 0x16;
