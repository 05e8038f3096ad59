//! Clients that write each key once and record which writes were acknowledged.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::thread::JoinHandle;
use std::time::Duration;

use crate::support::client::{Client, Outcome};
use crate::support::wait::{self, SOON};

/// Timeout for one write.
const WRITE_BOUND: Duration = Duration::from_secs(2);

/// Pause between two writes of one client.
const PAUSE: Duration = Duration::from_millis(20);

/// Running clients.
pub struct Journal {
    acknowledged: Arc<Mutex<Vec<String>>>,
    stop: Arc<AtomicBool>,
    threads: Vec<JoinHandle<()>>,
}

impl Journal {
    /// Starts `count` clients, each created by `client`.
    pub fn start(count: usize, client: &dyn Fn() -> Client) -> Self {
        let acknowledged = Arc::new(Mutex::new(Vec::new()));
        let stop = Arc::new(AtomicBool::new(false));
        let threads = (0..count).map(|writer| {
            let (acknowledged, stop, mut client) = (acknowledged.clone(), stop.clone(), client());
            std::thread::spawn(move || {
                for number in 0_u64.. {
                    if stop.load(Ordering::Relaxed) {
                        return;
                    }
                    let key = format!("key-{writer}-{number}");
                    if let Outcome::Done(_) = client.set(&key, &key, WRITE_BOUND) {
                        acknowledged.lock().unwrap().push(key);
                    }
                    std::thread::sleep(PAUSE);
                }
            })
        });
        let threads = threads.collect();
        Self { acknowledged, stop, threads }
    }

    /// Waits until `count` more writes are acknowledged.
    #[track_caller]
    pub fn wait_for_more(&self, count: usize) {
        let now = || self.acknowledged.lock().unwrap().len();
        let target = now() + count;
        wait::until(&format!("{count} more writes"), SOON, || {
            if now() >= target { Ok(()) } else { Err(format!("{} of {target}", now())) }
        });
    }

    /// Stops the clients and returns the keys whose writes were acknowledged.
    pub fn end(self) -> Vec<String> {
        self.stop.store(true, Ordering::Relaxed);
        self.threads.into_iter().for_each(|thread| thread.join().unwrap());
        std::mem::take(&mut *self.acknowledged.lock().unwrap())
    }
}
