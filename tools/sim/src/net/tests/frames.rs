//! Tests of frame faults, taps and random network behavior.

#![allow(clippy::unwrap_used)]

use super::*;
use coracle_testkit::seeds::{assert_reached, seeds};

/// Sends ten frames numbered from 0 from A to B, and applies `fate` to the third. Returns the
/// numbers of the frames that arrive.
fn with_fate(seed: u64, fate: Fate) -> (Net, Result<Vec<u64>, String>) {
    let net = net(seed, NetWeather { frame_delay_max: ms(50), ..NetWeather::calm() });
    let ((_reader, writer), (far_reader, _far_writer)) = pair(&net);
    let there = collect(&net, SERVER, far_reader);
    let writer = send_frames(&net, writer, 0..2);
    net.next_frame(A, B, fate);
    let _writer = send_frames(&net, writer, 2..10);
    run_for(&net, Duration::from_secs(1));
    let rounds = there.rounds();
    (net, rounds)
}

/// Like `with_fate`, but also asserts that the fault counter `counter` is 1.
fn counted_once(seed: u64, fate: Fate, counter: &str) -> Result<Vec<u64>, String> {
    let (net, rounds) = with_fate(seed, fate);
    assert_eq!(net.world().counts()[counter], 1);
    rounds
}

#[test]
fn each_fate_of_a_frame_happens_and_is_counted() {
    for seed in 0..50 {
        let all: Vec<u64> = (0..10).collect();
        let (net, rounds) = with_fate(seed, Fate::Pass);
        assert_eq!(rounds.unwrap(), all);
        assert!(net.world().counts().is_empty());

        let rounds = counted_once(seed, Fate::Drop, "net.drop");
        assert_eq!(rounds.unwrap(), [0, 1, 3, 4, 5, 6, 7, 8, 9]);

        let rounds = counted_once(seed, Fate::Duplicate, "net.duplicate");
        assert_eq!(rounds.unwrap(), [0, 1, 2, 2, 3, 4, 5, 6, 7, 8, 9]);

        let mut rounds = counted_once(seed, Fate::Delay, "net.delay").unwrap();
        assert_ne!(rounds, all);
        rounds.sort_unstable();
        assert_eq!(rounds, all);

        let rounds = counted_once(seed, Fate::Replay, "net.replay").unwrap();
        assert!(rounds[2] < 2 && rounds[3] == 2 && rounds.len() == 11, "{rounds:?}");
    }
}

#[test]
fn every_damaged_frame_is_noticed_by_the_decoder() {
    for seed in 0..2000 {
        let rounds = counted_once(seed, Fate::Corrupt, "net.corrupt");
        assert!(rounds.is_err(), "seed {seed}: {rounds:?}");
    }
}

#[test]
fn a_ghost_of_an_earlier_connection_appears_on_a_later_one() {
    let net = net(1, NetWeather::calm());
    let listener = Rc::new(net.listen(SERVER, B, ADDRESS).unwrap());
    let ((reader, writer), far) = dial(&net, &listener);
    drop((reader, send_frames(&net, writer, 0..3), far));
    let ((_reader, writer), (far_reader, _far_writer)) = dial(&net, &listener);
    let there = collect(&net, SERVER, far_reader);
    // A second listener represents another core of the host, which must not receive the first
    // core's frames.
    let other = Rc::new(net.listen(SERVER, B, "n2:7101").unwrap());
    let dialling = net.clone();
    let dialled = async move { dialling.connect(DIALLER, A, "n2:7101", TIMEOUT).await };
    let (other_reader, other_writer) = finish(&net, DIALLER, dialled).unwrap().unwrap();
    net.next_frame(A, B, Fate::Ghost);
    let other_writer = send_frames(&net, other_writer, 20..21);
    assert!(net.world().counts().is_empty(), "nothing was ever sent to this address");
    drop((other, other_reader, other_writer));
    net.next_frame(A, B, Fate::Ghost);
    let _writer = send_frames(&net, writer, 10..12);
    run_for(&net, ms(10));
    let rounds = there.rounds().unwrap();
    assert!(rounds.len() == 3 && rounds[0] < 3, "{rounds:?}");
    assert_eq!(rounds[1..], [10, 11]);
    assert_eq!(net.world().counts()["net.ghost"], 1);
}

#[test]
fn greetings_and_node_heartbeats_are_only_ever_damaged() {
    let all = FrameRates { drop: 1.0, ..FrameRates::NONE };
    let net = net(1, NetWeather::calm());
    let ((_reader, mut writer), (far_reader, _far_writer)) = pair(&net);
    net.set_frame_rates(A, B, all);
    net.next_frame(A, B, Fate::Drop);
    let there = collect(&net, SERVER, far_reader);
    let mut out = OutBuf::new();
    (0..20).for_each(|_| out.push_node_heartbeat(&NodeHeartbeat::default()).unwrap());
    let (bytes, mut bufs) = (out.bytes(), Vec::new());
    out.take(&mut bufs);
    let _writer = finish(&net, DIALLER, async move {
        writer.write_all(&mut bufs).await.unwrap();
        writer
    });
    run_for(&net, ms(10));
    assert_eq!(there.len(), bytes);
}

#[test]
fn the_tap_sees_each_frame_when_it_is_sent_and_the_other_when_it_arrives() {
    let net = net(1, NetWeather { window_bytes: (55, 55), ..NetWeather::calm() });
    let sent: Shelf<Vec<(Duration, u64)>> = Rc::default();
    let arrived: Shelf<Vec<u64>> = Rc::default();
    let (sent_in_tap, arrived_in_tap, world) = (sent.clone(), arrived.clone(), net.world().clone());
    let round = |frame: &SentFrame| match frame.decode() {
        Ok(Some(Frame::Raft { message: Message::HeartbeatReply(m), .. })) => m.round,
        other => panic!("{other:?}"),
    };
    net.set_tap(Rc::new(move |frame| {
        assert_eq!((frame.from, frame.from_process, frame.to), (A, DIALLER, B));
        assert_eq!((frame.kind(), frame.is_raft(), frame.shard()), (23, true, ShardId(5)));
        sent_in_tap.borrow_mut().push((world.now(), round(frame)));
    }));
    net.set_arrival_tap(Rc::new(move |frame| arrived_in_tap.borrow_mut().push(round(frame))));
    net.world().keep_story();
    let ((_reader, writer), (far_reader, _far_writer)) = pair(&net);
    net.block(A, B);
    let there = collect(&net, SERVER, far_reader);
    let now = net.world().now();
    let writer = send_frames(&net, writer, 0..1);
    assert_eq!(*sent.borrow(), [(now, 0)]);
    assert!(arrived.borrow().is_empty());
    net.unblock(A, B);
    let _writer = send_frames(&net, writer, 1..20);
    run_for(&net, Duration::from_secs(1));
    let all: Vec<u64> = (0..20).collect();
    assert_eq!((there.rounds().unwrap(), &*arrived.borrow()), (all.clone(), &all));
    let story = net.world().take_story();
    assert!(
        story.iter().any(|l| l.contains("n1 -> n2 #1: s5 t3 HeartbeatReply round=7")),
        "{story:#?}"
    );
}

#[test]
fn healing_ends_all_faults_and_lets_flow_what_was_held() {
    let rates = FrameRates { drop: 0.3, corrupt: 0.3, delay: 0.3, ..FrameRates::NONE };
    let weather = NetWeather {
        frames: rates,
        blackout: 0.1,
        blackout_max: ms(500),
        stall: 0.1,
        stall_max: ms(500),
        reset_after_block: 1.0,
        ..NetWeather::calm()
    };
    for seed in 0..50 {
        let net = net(seed, weather.clone());
        let ((_reader, writer), (far_reader, _far_writer)) = pair(&net);
        net.clog(A, B, 1e5);
        net.stall(A, B);
        let there = collect(&net, SERVER, far_reader);
        let writer = send(&net, writer, b"held");
        net.block(A, B);
        run_for(&net, ms(20));
        net.heal();
        let writer = send_frames(&net, writer, 0..100);
        run_for(&net, Duration::from_secs(1));
        assert_eq!(there.len(), 4 + 100 * frame(0).iter().map(Bytes::len).sum::<usize>());
        drop(writer);
    }
}

/// Runs three consecutive connections under the network behavior drawn from `seed`.
fn troubled(seed: u64) -> (u64, BTreeMap<&'static str, u64>) {
    let net = net(seed, NetWeather::draw(&mut Rng::with_seed(seed)));
    let listener = Rc::new(net.listen(SERVER, B, ADDRESS).unwrap());
    for _ in 0..3 {
        let (accepting, dialling) = (listener.clone(), connect(&net, TIMEOUT));
        let world = net.world().clone();
        net.world().spawn(SERVER, async move {
            let (reader, _writer, _) = accepting.accept().await.unwrap();
            drop(read_all(reader, Rng::with_seed(seed)).await);
        });
        let _ = finish(&net, DIALLER, async move {
            let Ok((_reader, mut writer)) = dialling.await else { return };
            for round in 0..300 {
                if writer.write_all(&mut frame(round)).await.is_err() {
                    return;
                }
                world.sleep(ms(1)).await;
            }
        });
    }
    let outcome = (net.world().trace_hash(), net.world().counts());
    net.world().end();
    outcome
}

#[test]
fn each_kind_of_trouble_comes_with_the_weather_of_some_seed_and_repeats_itself() {
    let expected = [
        "net.blackout",
        "net.corrupt",
        "net.delay",
        "net.drop",
        "net.duplicate",
        "net.ghost",
        "net.replay",
        "net.reset",
        "net.reset_after_block",
        "net.stall",
    ];
    assert_reached::<&str>(&seeds(0..20), &expected, &|seed| {
        let outcome = troubled(seed);
        if seed % 5 == 0 {
            assert_eq!(outcome, troubled(seed), "seed {seed}");
        }
        outcome.1.into_keys().collect()
    });
}
