//! The runtime of a core: a pinned executor, sockets, a clock and randomness.
//!
//! [`preflight::prepare`] runs once at startup and explains any reason why the host cannot run
//! cores. `resolve` turns host names into addresses before any core runs. [`spawn_core`] starts an
//! executor on its own thread and passes a [`GlommioEnv`] to its task.

mod core;
pub(crate) mod cpus;
mod env;
mod listener;
mod net;
mod pool;
mod resolve;
mod stream;
mod tls;

pub(crate) use self::core::core_thread;
pub use self::core::{CoreHandle, CoreSpec, IO_MEMORY_BYTES, RuntimeError, spawn_core};
pub use crate::io::uring::preflight;
pub use env::GlommioEnv;
pub(crate) use env::{PORT_RELEASE_MAX, PORT_RETRY};
pub use listener::TcpListener;
pub(crate) use net::listen_error;
pub(crate) use pool::spawn_client;
pub use preflight::allowed_cpus;
pub use resolve::{ResolveError, host_port, resolve};
pub use stream::{TcpReader, TcpWriter};

#[cfg(all(test, feature = "glommio"))]
mod glommio_tests;
#[cfg(test)]
mod tests;
