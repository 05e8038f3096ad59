//! The runtime of a core: a pinned executor, sockets, a clock and randomness.
//!
//! [`preflight::prepare`] runs once at startup and explains any reason why the host cannot run
//! cores. `resolve` turns host names into addresses before any core runs. [`spawn_core`] starts an
//! executor on its own thread and passes a [`GlommioEnv`] to its task.

mod core;
pub mod cpus;
mod env;
mod listener;
mod net;
mod pool;
pub mod resolve;
mod stream;
mod tls;

pub use env::{GlommioEnv, PORT_RELEASE_MAX, PORT_RETRY, connector_of, listen_as, with_tls};
pub use listener::TcpListener;
pub use net::listen_error;
pub use pool::spawn_client;
pub use preflight::allowed_cpus;
pub use resolve::{ResolveError, host_port, resolve};
pub use stream::{TcpReader, TcpWriter};

pub use self::core::{
    CoreHandle, CoreSpec, IO_MEMORY_BYTES, RuntimeError, core_thread, is_inherited, spawn_core,
};
pub use crate::uring::preflight;

#[cfg(all(test, feature = "glommio"))]
mod glommio_tests;
#[cfg(test)]
mod tests;
