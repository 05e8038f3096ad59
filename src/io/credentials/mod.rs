//! Secrets, and the files that hold certificates, passwords and users. The files are read at
//! startup and reloaded when they change.

mod error;
mod secret;
mod text;
mod watch;

pub use error::CredentialsError;
pub use secret::Secret;
#[cfg(feature = "server")]
pub(crate) use secret::sha256_hex;
pub use text::decode_text;
pub(crate) use text::read_text;
pub(crate) use watch::{Rejection, Reloaded, Watcher, watch};
