//! [`AnyEnv`]: one type for the real environment and the one in memory.
//!
//! The engine and the client are generic over their environment, and are compiled again for each
//! type that they run on. Nodes, clients and `MemoryCluster` therefore all use this one, at the cost
//! of a predictable branch per operation.

// A method that fell back to its default would silently lose a check or a fast path.
#![deny(clippy::missing_trait_methods)]

/// Evaluates `$body` with `$it` bound to the content of either variant.
macro_rules! either {
    ($any:expr, $it:ident => $body:expr) => {
        match $any {
            Any::Real($it) => $body,
            Any::Memory($it) => $body,
        }
    };
}

mod disk;
mod network;

use std::io;
use std::rc::Rc;
use std::time::Duration;

use coracle_base::env::Env;
use futures_util::future::LocalBoxFuture;

pub use self::disk::AnyDisk;
use self::network::{AnyListener, AnyReader, AnyWriter};
use super::memory::MemoryEnv;
use super::runtime::GlommioEnv;

/// A part of either environment.
#[derive(Clone)]
pub enum Any<R, M> {
    /// The real implementation.
    Real(R),
    /// The implementation in memory.
    Memory(M),
}

/// Keeps the code of an operation out of its callers. Use it where the operation takes far longer than
/// an allocation.
fn boxed<'a, F: Future + 'a>(operation: F) -> LocalBoxFuture<'a, F::Output> {
    Box::pin(operation)
}

/// The environment of a real core, or one in memory.
pub type AnyEnv = Any<GlommioEnv, Rc<MemoryEnv>>;

impl Env for AnyEnv {
    type Disk = AnyDisk;
    type Listener = AnyListener;
    type Reader = AnyReader;
    type Writer = AnyWriter;

    fn now(&self) -> Duration {
        either!(self, env => env.now())
    }

    fn unix_ms(&self) -> u64 {
        either!(self, env => env.unix_ms())
    }

    fn random(&self) -> u64 {
        either!(self, env => env.random())
    }

    fn spawn(&self, task: impl Future<Output = ()> + 'static) {
        either!(self, env => env.spawn(task));
    }

    fn spawn_first(&self, task: impl Future<Output = ()> + 'static) {
        either!(self, env => env.spawn_first(task));
    }

    async fn sleep(&self, duration: Duration) {
        either!(self, env => env.sleep(duration).await);
    }

    async fn yield_now(&self) {
        either!(self, env => env.yield_now().await);
    }

    fn connect(
        &self,
        address: &str,
        timeout: Duration,
    ) -> impl Future<Output = io::Result<(AnyReader, AnyWriter)>> {
        let address = address.to_owned();
        boxed(async move {
            match self {
                Self::Real(env) => {
                    let (reader, writer) = env.connect(&address, timeout).await?;
                    Ok((Any::Real(reader), Any::Real(writer)))
                }
                Self::Memory(env) => {
                    let (reader, writer) = env.connect(&address, timeout).await?;
                    Ok((Any::Memory(reader), Any::Memory(writer)))
                }
            }
        })
    }

    fn listen(&self, address: &str) -> impl Future<Output = io::Result<AnyListener>> {
        let address = address.to_owned();
        boxed(async move {
            match self {
                Self::Real(env) => env.listen(&address).await.map(Any::Real),
                Self::Memory(env) => env.listen(&address).await.map(Any::Memory),
            }
        })
    }
}
