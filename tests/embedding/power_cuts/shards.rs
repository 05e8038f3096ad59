//! Interrupts a node at each kind of sync that its tables and feeds need.

use std::sync::mpsc::{self, TryRecvError};
use std::thread;

use super::host::{Host, NODE};
use super::{Accident, with_seeds};
use crate::embedding::workload::control::ask;
use crate::embedding::workload::node::Request;
use crate::embedding::workload::writer::Writer;
use crate::support::faulty_disk::{Call, Fault, Trigger};
use crate::support::random::Random;
use crate::support::wait::{self, SOON};

/// The files of tables, of the feeds of machines and stores, and of logs.
const DATA: [&str; 3] = ["store/tables/*", "state/events-*/*", "state/log-*/*"];

/// The other files and directories that a snapshot syncs.
const METADATA: [&str; 9] = [
    "store/tables",
    "state/events-*",
    "state/log-*",
    // The list of tables, and the file that names the list, before and after it is renamed.
    "store/v*",
    "store/.tmp*",
    "store/current",
    "store",
    // The checkpoints that say where the logs end.
    "state/shard-*/*",
    "state/shard-*",
];

/// Writes and takes snapshots until `accident` happens, and restarts the node.
fn interrupt(
    (host, writer): (&mut Host, &mut Writer),
    accident: Accident,
    trigger: Trigger,
    random: &mut Random,
) {
    let control = host.admin_address(NODE);
    let fault = match accident.fault(random) {
        // In a feed of small events, the next write would replace the only page that was lost.
        Fault::FailOnce(error) => Fault::FailOncePerPath(error),
        fault => fault,
    };
    println!("{accident:?} ({fault:?}) at {trigger:?}");
    // Every file has something to lose.
    writer.write().unwrap();
    host.disk.inject(fault, trigger);
    thread::scope(|scope| {
        let (stop, stopped) = mpsc::channel::<()>();
        scope.spawn(move || {
            // Each snapshot runs beside a round of writes. The fault may fail either of them.
            while stopped.try_recv() == Err(TryRecvError::Empty) {
                let snapshot = scope.spawn(move || ask(control, &Request::Snapshot));
                let _ = (writer.write(), snapshot.join());
            }
        });
        wait::until("the fault", 4 * SOON, || {
            host.disk.has_failed().then_some(()).ok_or(format!("no call matches {trigger:?}"))
        });
        drop(stop);
        if accident == Accident::Error {
            // A node that ignores the error, or repeats the sync, now relies on lost pages.
            let _ = ask(control, &Request::Snapshot);
        }
        host.kill(NODE);
        accident.finish(&mut host.disk, random);
        host.start();
    });
}

#[test]
#[ignore = "needs root and FUSE"]
fn tables_and_feeds_keep_every_acknowledged_write() {
    with_seeds(|random| {
        let (mut host, mut writer) = Host::with_data();
        host.cut_power_after_snapshots();
        host.check(&writer);

        // Data gets every accident. Metadata gets one, which depends on the seed.
        let mut metadata = METADATA;
        metadata.sort_by_cached_key(|_| random.bits());
        for paths in DATA.map(|path| [path; 3]).iter().chain(metadata.as_chunks().0) {
            for (path, accident) in paths.iter().zip(Accident::ALL) {
                let skip = if accident == Accident::Error { 0 } else { random.below(2) };
                let trigger = Trigger { call: Call::Sync, path, skip };
                interrupt((&mut host, &mut writer), accident, trigger, random);
            }
            host.check(&writer);
        }

        // Compactions and retention remove files, which no durable state may still need. The
        // name of a feed's file begins with zeros.
        for path in ["store/tables/*", "state/*/0*"] {
            let trigger = Trigger { call: Call::Remove, path, skip: 1 };
            interrupt((&mut host, &mut writer), Accident::PowerCut, trigger, random);
        }
        writer.write().unwrap();
        host.cut_power_after_snapshots();
        host.check(&writer);
    });
}
