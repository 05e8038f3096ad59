//! The versions of the peer protocol that this release supports.

/// Version of the peer protocol.
pub const VERSION: u8 = 10;

/// The oldest supported protocol version. Nodes of Coracle 0.4 run alongside this one during a
/// rolling upgrade.
pub const VERSION_MIN: u8 = 9;
