//! Secrets, and the files that hold certificates, passwords and users. The files are read at
//! startup and reloaded when they change.

mod error;
mod secret;
mod text;
pub mod watch;

pub use error::CredentialsError;
pub use secret::{Secret, trimmed};
pub use text::{decode_text, read_text};
pub use watch::{Rejection, Reloaded, Watcher, watch};
