//! Tests of cores, streams and listeners over loopback.

#![allow(unsafe_code, reason = "a socket with a full backlog, and the CPU of a thread")]
#![allow(clippy::unwrap_used)]

use std::assert_matches;
use std::cell::RefCell;
use std::io::ErrorKind;
use std::rc::Rc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use coracle_base::env::{Env, Listener, StreamReader, StreamWriter};
use coracle_wal::AlignedBuf;

use super::{CoreSpec, GlommioEnv, RuntimeError, TcpListener, TcpReader, spawn_core};

const ANY_PORT: &str = "127.0.0.1:0";
const TIMEOUT: Duration = Duration::from_secs(10);

fn on_core<F, Fut>(test: F)
where
    F: FnOnce(GlommioEnv) -> Fut + Send + 'static,
    Fut: Future<Output = ()> + 'static,
{
    spawn_core(CoreSpec::new("test"), test).unwrap().join().unwrap();
}

#[test]
fn a_task_of_a_core_has_as_much_stack_as_a_main_thread() {
    on_core(|_| async { assert!(stacker::remaining_stack().unwrap() >= 8 << 20) });
}

async fn listen(env: &GlommioEnv) -> (TcpListener, String) {
    let listener = env.listen(ANY_PORT).await.unwrap();
    let address = listener.address().to_string();
    (listener, address)
}

async fn read_exactly(reader: &mut TcpReader, len: usize) -> Vec<u8> {
    let mut buf = BytesMut::new();
    while buf.len() < len {
        buf.reserve(len - buf.len());
        assert_ne!(reader.read(&mut buf).await.unwrap(), 0, "ended after {} bytes", buf.len());
    }
    buf.to_vec()
}

#[test]
fn a_core_whose_backlog_never_ends_still_accepts_and_receives() {
    on_core(|env| async move {
        for _ in 0..200 {
            env.spawn(std::future::poll_fn(|cx| {
                cx.waker().wake_by_ref();
                std::task::Poll::Pending
            }));
        }
        let listener = env.listen(ANY_PORT).await.unwrap();
        for _ in 0..20 {
            let address = listener.address().to_string();
            let (accepted, connected) =
                futures_util::join!(listener.accept(), env.connect(&address, TIMEOUT));
            let (mut reader, mut writer) = (accepted.unwrap().0, connected.unwrap().1);
            let mut bufs = vec![Bytes::from_static(b"hello")];
            let (read, written) =
                futures_util::join!(read_exactly(&mut reader, 5), writer.write_all(&mut bufs));
            assert_eq!((&read[..], written.ok()), (&b"hello"[..], Some(())));
        }
    });
}

#[test]
fn bytes_come_back_whole_and_in_order_whatever_the_slices_and_sizes() {
    on_core(|env| async move {
        let (listener, address) = listen(&env).await;
        env.spawn(async move {
            let (mut reader, mut writer, peer) = listener.accept().await.unwrap();
            assert!(peer.starts_with("127.0.0.1:"), "{peer}");
            let mut buf = BytesMut::new();
            loop {
                buf.reserve(10_000);
                if reader.read(&mut buf).await.unwrap() == 0 {
                    return;
                }
                writer.write_all(&mut vec![buf.split().freeze()]).await.unwrap();
            }
        });
        let (mut reader, mut writer) = env.connect(&address, TIMEOUT).await.unwrap();
        for (slices, len) in [(1, 1), (1, 511), (3, 512), (200, 7), (1, 4096), (5, 100_000)] {
            let bytes: Vec<Bytes> = (0..slices).map(|i| Bytes::from(vec![i as u8; len])).collect();
            let all: Vec<u8> = bytes.concat();
            let mut bufs = bytes;
            bufs.insert(0, Bytes::new());
            writer.write_all(&mut bufs).await.unwrap();
            assert!(bufs.is_empty());
            assert!(read_exactly(&mut reader, all.len()).await == all, "{slices} x {len}");
        }
    });
}

#[test]
fn aligned_reads_take_exactly_what_they_ask_for() {
    on_core(|env| async move {
        let (listener, address) = listen(&env).await;
        let all: Vec<u8> = (0..3_000_000_usize).map(|i| (i % 251) as u8).collect();
        let sent = Bytes::from(all.clone());
        env.spawn(async move {
            let (_reader, mut writer, _) = listener.accept().await.unwrap();
            writer.write_all(&mut vec![sent]).await.unwrap();
        });
        let (mut reader, _writer) = env.connect(&address, TIMEOUT).await.unwrap();
        let mut found = Vec::new();
        let lens = [1, 511, 512, 513, 40, 1 << 20, 0, 40, 4096, 70_000];
        for (at, len) in lens.into_iter().enumerate() {
            let buf = AlignedBuf::zeroed(at + len + 1);
            let (result, buf) = reader.read_aligned(buf, at, len).await;
            result.unwrap();
            assert!(buf[..at].iter().chain(&buf[at + len..]).all(|byte| *byte == 0), "{len}");
            found.extend_from_slice(&buf[at..at + len]);
            found.extend(read_exactly(&mut reader, 100).await);
        }
        assert!(all.starts_with(&found));
        let (refused, buf) = reader.read_aligned(AlignedBuf::zeroed(4096), 4000, 97).await;
        assert_eq!(refused.unwrap_err().kind(), ErrorKind::InvalidInput);
        let left = all.len() - found.len();
        let (result, buf) =
            reader.read_aligned(AlignedBuf::zeroed(left + buf.len()), 0, left).await;
        result.unwrap();
        assert!(buf[..left] == all[found.len()..]);
        let (ended, _) = reader.read_aligned(buf, 0, 1).await;
        assert_eq!(ended.unwrap_err().kind(), ErrorKind::UnexpectedEof);
    });
}

#[test]
fn a_writer_waits_for_a_slow_reader_and_loses_nothing() {
    const LEN: usize = 24 << 20; // more than the socket buffers of both ends
    on_core(|env| async move {
        let (listener, address) = listen(&env).await;
        let sent = Rc::new(RefCell::new(false));
        let done = sent.clone();
        env.spawn(async move {
            let (_reader, mut writer, _) = listener.accept().await.unwrap();
            let mut bufs: Vec<Bytes> =
                (0..LEN / 4096).map(|i| Bytes::from(vec![i as u8; 4096])).collect();
            writer.write_all(&mut bufs).await.unwrap();
            *done.borrow_mut() = true;
        });
        let (mut reader, _writer) = env.connect(&address, TIMEOUT).await.unwrap();
        for _ in 0..100 {
            env.yield_now().await;
        }
        assert!(!*sent.borrow(), "the writer did not wait");
        let bytes = read_exactly(&mut reader, LEN).await;
        for (i, block) in bytes.chunks(4096).enumerate() {
            assert!(block.iter().all(|b| *b == i as u8), "block {i}");
        }
    });
}

/// Streams that are not being read exhaust the pool of receive buffers. Other streams must still
/// make progress.
#[test]
fn streams_that_nobody_reads_hold_up_no_others() {
    const STREAMS: usize = 200;
    const LEN: usize = 300_000;
    on_core(|env| async move {
        let (listener, address) = listen(&env).await;
        let sender = env.clone();
        env.spawn(async move {
            for i in 0..=STREAMS {
                let (_reader, mut writer, _) = listener.accept().await.unwrap();
                sender.spawn(async move {
                    writer.write_all(&mut vec![Bytes::from(vec![i as u8; LEN])]).await.unwrap();
                });
            }
        });
        let mut unread = Vec::new();
        for i in 0..STREAMS {
            let (mut reader, _writer) = env.connect(&address, TIMEOUT).await.unwrap();
            assert_eq!(read_exactly(&mut reader, 100).await, [i as u8; 100]);
            unread.push(reader);
        }
        let (mut reader, _writer) = env.connect(&address, TIMEOUT).await.unwrap();
        assert!(read_exactly(&mut reader, LEN).await == vec![STREAMS as u8; LEN]);
        for (i, reader) in unread.iter_mut().enumerate() {
            assert!(read_exactly(reader, LEN - 100).await == vec![i as u8; LEN - 100], "{i}");
        }
    });
}

#[test]
fn shutdown_ends_a_pending_read_here_and_there() {
    on_core(|env| async move {
        let (listener, address) = listen(&env).await;
        let (mut reader, mut writer) = env.connect(&address, TIMEOUT).await.unwrap();
        let (mut far, _far_writer, _) = listener.accept().await.unwrap();
        let stopper = env.clone();
        env.spawn(async move {
            stopper.yield_now().await;
            writer.shutdown();
        });
        let mut buf = BytesMut::with_capacity(64);
        assert_eq!(reader.read(&mut buf).await.unwrap(), 0);
        assert_eq!(far.read(&mut buf).await.unwrap(), 0);
    });
}

#[test]
fn dropping_both_halves_closes_the_connection_for_the_peer() {
    on_core(|env| async move {
        let (listener, address) = listen(&env).await;
        let near = env.connect(&address, TIMEOUT).await.unwrap();
        let (mut far, mut far_writer, _) = listener.accept().await.unwrap();
        drop(near);
        let mut buf = BytesMut::with_capacity(64);
        assert_eq!(far.read(&mut buf).await.unwrap(), 0);
        let mut last = Ok(());
        for _ in 0..1000 {
            last = far_writer.write_all(&mut vec![Bytes::from_static(b"x")]).await;
            if last.is_err() {
                break;
            }
            env.sleep(Duration::from_millis(1)).await;
        }
        let kind = last.unwrap_err().kind();
        assert_matches!(kind, ErrorKind::BrokenPipe | ErrorKind::ConnectionReset);
    });
}

#[test]
fn a_port_in_use_and_nonsense_addresses_are_explained() {
    on_core(|env| async move {
        let (_listener, address) = listen(&env).await;
        let error = env.listen(&address).await.err().unwrap();
        assert_eq!(error.kind(), ErrorKind::AddrInUse);
        assert!(error.to_string().contains(&address), "{error}");
        let error = env.listen("not an address").await.err().unwrap();
        assert_eq!(error.kind(), ErrorKind::InvalidInput);
        let error = env.connect("example.org:80", TIMEOUT).await.err().unwrap();
        assert_eq!(error.kind(), ErrorKind::InvalidInput);
    });
}

#[test]
fn a_port_is_free_again_at_once_after_its_listener_went() {
    on_core(|env| async move {
        let (listener, address) = listen(&env).await;
        let near = env.connect(&address, TIMEOUT).await.unwrap();
        let far = listener.accept().await.unwrap();
        drop((far, near, listener));
        let mut result = env.listen(&address).await;
        for _ in 0..1000 {
            if result.is_ok() {
                break;
            }
            env.sleep(Duration::from_millis(1)).await;
            result = env.listen(&address).await;
        }
        result.err().map_or(Ok(()), Err::<(), _>).unwrap();
    });
}

#[test]
fn nobody_listening_and_nobody_answering_are_told_apart() {
    on_core(|env| async move {
        let (listener, address) = listen(&env).await;
        drop(listener);
        let error = env.connect(&address, TIMEOUT).await.err().unwrap();
        assert_eq!(error.kind(), ErrorKind::ConnectionRefused, "{error}");
        assert!(error.to_string().contains(&address), "{error}");
        // A listener with a full backlog does not respond, so fill the smallest possible one.
        let mute = std::net::TcpListener::bind(ANY_PORT).unwrap();
        // SAFETY: an open listening socket; listening again only sets the backlog.
        unsafe { libc::listen(std::os::fd::AsRawFd::as_raw_fd(&mute), 0) };
        let address = mute.local_addr().unwrap().to_string();
        let mut held = Vec::new();
        let error = loop {
            match env.connect(&address, Duration::from_millis(50)).await {
                Ok(stream) => held.push(stream),
                Err(error) => break error,
            }
            assert!(held.len() < 64, "a backlog of 0 took {} connections", held.len());
        };
        assert_eq!(error.kind(), ErrorKind::TimedOut, "{error}");
    });
}

#[test]
fn tasks_start_later_than_spawn_and_time_goes_on() {
    on_core(|env| async move {
        let log = Rc::new(RefCell::new(Vec::new()));
        let borrowed = log.borrow_mut();
        let inner = log.clone();
        env.spawn(async move { inner.borrow_mut().push("task") });
        drop(borrowed);
        let before = env.now();
        env.sleep(Duration::from_millis(2)).await;
        assert_eq!(*log.borrow(), ["task"]);
        assert!(env.now() - before >= Duration::from_millis(2));
        assert!(env.unix_ms() > 1_600_000_000_000);
        assert_ne!(env.random(), env.random());
    });
}

#[test]
fn tasks_are_woken_by_other_threads_while_the_core_sleeps_and_while_it_works() {
    on_core(|env| async move {
        let (asked, answers) = std::sync::mpsc::channel::<futures_channel::oneshot::Sender<u32>>();
        let thread = std::thread::spawn(move || {
            for (number, answer) in answers.into_iter().enumerate() {
                answer.send(number as u32).unwrap();
            }
        });
        for number in 0..2000 {
            let (sender, mut answer) = futures_channel::oneshot::channel();
            asked.send(sender).unwrap();
            if number % 2 == 0 {
                while answer.try_recv().unwrap().is_none() {
                    env.yield_now().await;
                }
            } else {
                assert_eq!(answer.await.unwrap(), number);
            }
        }
        drop(asked);
        thread.join().unwrap();
    });
}

/// A task that computes and yields in a loop must delay a round trip by only a few of its steps.
#[test]
fn io_is_not_forgotten_beside_a_task_that_computes() {
    on_core(|env| async move {
        let (listener, address) = listen(&env).await;
        let (mut reader, _writer) = env.connect(&address, TIMEOUT).await.unwrap();
        let (_far, mut far_writer, _) = listener.accept().await.unwrap();
        let steps = Rc::new(std::cell::Cell::new(0));
        let (counter, own) = (steps.clone(), env.clone());
        env.spawn(async move {
            loop {
                let began = own.now();
                while own.now() - began < Duration::from_millis(1) {}
                counter.set(counter.get() + 1);
                own.yield_now().await;
            }
        });
        for _ in 0..10 {
            let before = steps.get();
            far_writer.write_all(&mut vec![Bytes::from_static(b"x")]).await.unwrap();
            assert_eq!(read_exactly(&mut reader, 1).await, b"x");
            assert!(steps.get() - before <= 5, "{} steps", steps.get() - before);
        }
    });
}

#[test]
fn what_tasks_hold_is_dropped_when_their_core_ends() {
    struct Held(std::sync::Arc<std::sync::atomic::AtomicU32>);
    impl Drop for Held {
        fn drop(&mut self) {
            self.0.fetch_add(1, std::sync::atomic::Ordering::Relaxed);
        }
    }
    let dropped = std::sync::Arc::<std::sync::atomic::AtomicU32>::default();
    let counter = std::sync::Arc::clone(&dropped);
    on_core(move |env| async move {
        for at in 0..4 {
            let (held, own) = (Held(counter.clone()), env.clone());
            env.spawn(async move {
                let _held = held;
                match at {
                    0 => own.sleep(TIMEOUT).await,
                    1 => std::future::pending().await,
                    2 => own.yield_now().await,
                    _ => loop {
                        own.yield_now().await;
                    },
                }
            });
        }
        env.sleep(Duration::from_millis(2)).await;
        let held = Held(counter);
        env.spawn(async move { drop(held) });
    });
    assert_eq!(dropped.load(std::sync::atomic::Ordering::Relaxed), 5);
}

#[test]
fn a_cpu_that_is_not_there_is_a_refusal_to_start() {
    let spec = CoreSpec::new("far").pinned_to(Some(1_000_000));
    let error = spawn_core(spec, |_| async {}).err().unwrap();
    assert_matches!(error, RuntimeError::Start { .. });
    assert!(error.to_string().contains("1000000"), "{error}");
}

#[test]
fn a_panic_on_a_core_is_an_error_of_join_with_its_message() {
    let core = spawn_core(CoreSpec::new("odd"), |_| async { panic!("what now") });
    let error = core.unwrap().join().unwrap_err();
    assert!(error.to_string().contains("odd") && error.to_string().contains("what now"), "{error}");
}

#[test]
fn a_pinned_core_runs_where_it_was_told() {
    let core = spawn_core(CoreSpec::new("pinned").pinned_to(Some(0)), |_| async {
        // SAFETY: takes no arguments, and returns the CPU of this thread.
        unsafe { libc::sched_getcpu() }
    });
    assert_eq!(core.unwrap().join().unwrap(), 0);
}

/// Polling a pending accept repeatedly, as a busy task does, must not accumulate wakers. The
/// runtime panics at 32,768 of them.
#[test]
fn waiting_for_a_connection_beside_something_busy_costs_nothing() {
    on_core(|env| async move {
        let listener = env.listen(ANY_PORT).await.unwrap();
        let mut accept = std::pin::pin!(listener.accept());
        for _ in 0..40_000 {
            assert!(futures_util::poll!(accept.as_mut()).is_pending());
        }
        let address = listener.address().to_string();
        let connect = std::pin::pin!(env.connect(&address, TIMEOUT));
        let (accepted, connected) = futures_util::future::join(accept, connect).await;
        assert!(accepted.is_ok() && connected.is_ok());
    });
}
