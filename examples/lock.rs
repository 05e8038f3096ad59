//! A lock that expires, and a fencing token that keeps a former holder from writing.

use std::error::Error;
use std::time::Duration;

use coracle::store::{KeyRange, WriteBatch};
use coracle::{App, LocalCluster, Shard, Store};

/// Waits for the lock, and returns its token. Each holder gets a higher one.
fn acquire(store: &Shard<Store>, owner: &str, ttl: Duration) -> Result<u64, Box<dyn Error>> {
    let mut changes = store.watch(KeyRange::key("lock")).wait()?;
    loop {
        let claim = WriteBatch::new().if_absent("lock").put_expiring("lock", owner, ttl);
        if let Some(token) = store.commit(claim).wait()? {
            return Ok(token);
        }
        changes.blocking().next().transpose()?;
    }
}

pub(crate) fn main() -> Result<(), Box<dyn Error>> {
    let cluster = LocalCluster::for_app("data/lock", &App::new().kind("store", Store::new()))?;
    let store = cluster.client().connect().wait()?.create::<Store>("jobs", "store").wait()?;

    // Ada stalls while she holds the lock, so Bob gets it when it expires.
    let ada = acquire(&store, "ada", Duration::from_millis(500))?;
    let bob = acquire(&store, "bob", Duration::from_secs(60))?;
    for (owner, token) in [("ada", ada), ("bob", bob)] {
        let finish = WriteBatch::new().if_revision("lock", token).put("result", owner);
        let is_applied = store.write(finish.delete("lock")).wait()?.is_applied();
        println!("{owner} writes with token {token}: {is_applied}");
    }
    Ok(())
}
