//! Tests that run an embedder's glommio tasks on a core.

#![allow(clippy::unwrap_used)]

use std::io::{Read, Write};
use std::sync::mpsc;
use std::thread;
use std::time::{Duration, Instant};

use bytes::{Bytes, BytesMut};
use coracle_base::env::{Env, StreamReader, StreamWriter};
use coracle_wal::Disk;
use futures_channel::oneshot;
use futures_util::StreamExt;

use super::{CoreSpec, GlommioEnv, preflight, spawn_core};
use crate::executor;
use crate::executor::host;
use crate::uring::{SyncMethod, UringDisk};

const MILLISECOND: Duration = Duration::from_millis(1);

fn on_core<Fut: Future<Output = ()> + 'static>(test: fn(GlommioEnv) -> Fut) {
    assert_ne!(preflight::io(), preflight::Io::Threads);
    spawn_core(CoreSpec::new("test"), test).unwrap().join().unwrap();
}

/// Repeats `step` until it has been fast ten times. A busy machine delays some steps; a missed
/// wake-up delays every step by 40 ms or more.
async fn assert_prompt(what: &str, mut step: impl AsyncFnMut()) {
    let (deadline, mut fast) = (Instant::now() + Duration::from_secs(60), 0);
    while fast < 10 {
        let start = Instant::now();
        assert!(start < deadline, "{what}: only {fast} steps were fast");
        step().await;
        fast += u32::from(start.elapsed() < Duration::from_millis(30));
    }
}

/// Starts a server that echoes single bytes after a pause, so that the core is sleeping by then.
fn slow_echo() -> String {
    let listener = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap().to_string();
    thread::spawn(move || {
        let (mut stream, mut byte) = (listener.accept().unwrap().0, [0]);
        while stream.read_exact(&mut byte).is_ok() {
            thread::sleep(MILLISECOND);
            stream.write_all(&byte).unwrap();
        }
    });
    address
}

async fn glommio_events_are_prompt() {
    use futures_util::{AsyncReadExt, AsyncWriteExt};
    assert_prompt("timer", async || glommio::timer::sleep(MILLISECOND).await).await;
    let mut stream = glommio::net::TcpStream::connect(slow_echo()).await.unwrap();
    assert_prompt("socket", async || {
        stream.write_all(b"x").await.unwrap();
        stream.read_exact(&mut [0]).await.unwrap();
    })
    .await;
}

async fn core_events_are_prompt(env: GlommioEnv) {
    assert_prompt("timer", async || env.sleep(MILLISECOND).await).await;
    assert_prompt("yield", async || env.yield_now().await).await;
    assert_prompt("other thread", async || executor::unblock(|| thread::sleep(MILLISECOND)).await)
        .await;

    let (mut reader, mut writer) = env.connect(&slow_echo(), 60_000 * MILLISECOND).await.unwrap();
    assert_prompt("socket", async || {
        writer.write_all(&mut vec![Bytes::from_static(b"x")]).await.unwrap();
        assert_eq!(reader.read(&mut BytesMut::with_capacity(1)).await.unwrap(), 1);
    })
    .await;

    let dir = tempfile::tempdir().unwrap();
    let disk = UringDisk::open(dir.path(), SyncMethod::Auto).await.unwrap();
    assert_prompt("disk", async || assert!(disk.remove("missing").await.is_err())).await;

    let (requests, mut queue) = futures_channel::mpsc::unbounded::<oneshot::Sender<()>>();
    env.spawn(async move {
        while let Some(answer) = queue.next().await {
            answer.send(()).unwrap();
        }
    });
    assert_prompt("task of the core", async || {
        glommio::timer::sleep(MILLISECOND).await;
        let (answer, answered) = oneshot::channel();
        requests.unbounded_send(answer).unwrap();
        answered.await.unwrap();
    })
    .await;
}

#[test]
#[ignore = "needs io_uring"]
fn a_core_without_glommio_tasks_keeps_its_own_poller() {
    on_core(|env| async move {
        for _ in 0..5 {
            env.sleep(130 * MILLISECOND).await; // at least one probe
            env.yield_now().await;
        }
        assert!(!host::is_shared());
    });
}

#[test]
#[ignore = "needs io_uring"]
fn glommio_tasks_are_detected() {
    on_core(|_| async {
        let (done, finished) = mpsc::channel();
        // This task wakes no task of the core.
        let task = glommio::spawn_local(async move {
            glommio_events_are_prompt().await;
            done.send(()).unwrap();
        });
        while finished.try_recv().is_err() {
            executor::sleep(50 * MILLISECOND).await;
        }
        task.await;
    });
}

#[test]
#[ignore = "needs io_uring"]
fn glommio_futures_in_a_task_of_the_core_are_detected() {
    on_core(|_| glommio_events_are_prompt());
}

#[test]
#[ignore = "needs io_uring"]
fn glommio_tasks_run_on_a_busy_core() {
    on_core(|env| async move {
        env.enable_glommio().unwrap();
        env.spawn(async {
            loop {
                executor::yield_now().await;
            }
        });
        glommio::spawn_local(glommio_events_are_prompt()).await;
    });
}

#[test]
#[ignore = "needs io_uring"]
fn a_core_that_sleeps_in_glommio_misses_none_of_its_own_events() {
    on_core(|env| async move {
        env.enable_glommio().unwrap();
        core_events_are_prompt(env.clone()).await;
        glommio::spawn_local(core_events_are_prompt(env)).await;
    });
}

#[test]
#[ignore = "needs io_uring"]
fn a_busy_glommio_task_does_not_starve_the_core() {
    on_core(|env| async move {
        env.enable_glommio().unwrap();
        let latency = glommio::Latency::Matters(2 * MILLISECOND);
        let queue = glommio::executor().create_task_queue(Default::default(), latency, "busy");
        let busy = async {
            loop {
                glommio::yield_if_needed().await;
            }
        };
        let _busy = glommio::spawn_local_into(busy, queue).unwrap();
        assert_prompt("timer", async || env.sleep(MILLISECOND).await).await;
    });
}
