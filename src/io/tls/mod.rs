//! TLS for clients, peers and the admin port, using rustls.
//!
//! A node has one certificate, and a [`TlsMode`] for each kind of port. TLS and plain text share a
//! port and are distinguished by the first byte, so the addresses in redirects work for both. Files
//! are reloaded when they change, and open connections keep the certificates that they started
//! with.
//!
//! [`TlsConfig`] configures a node, and [`Connector`] configures a program that connects to one.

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
