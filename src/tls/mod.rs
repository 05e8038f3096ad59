//! TLS for clients, peers and the admin port, with rustls.
//!
//! A node has one certificate and a [`TlsMode`] for each kind of port. TLS and plain text share a port and are told apart
//! by their first byte, so the addresses in redirections hold for both. Files are read again when they change; open
//! connections keep the certificates that they began with.
//!
//! [`TlsConfig`] configures a node, and a [`Connector`] a program that connects to one.

#[cfg(feature = "server")]
mod args;
mod config;
mod explain;
mod load;
mod stream;

#[cfg(feature = "server")]
#[doc(hidden)]
pub use args::ConnectorArgs;
pub use config::{TlsConfig, TlsMode};
pub(crate) use explain::{closed_in_handshake, explain};
pub use load::Connector;
pub(crate) use load::{NodeTls, Port, is_valid_for};
pub use stream::Stream;

/// The first byte of a TLS connection. None of our protocols begins with it.
pub(crate) const HANDSHAKE: u8 = 0x16;
