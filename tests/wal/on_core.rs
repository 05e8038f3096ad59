//! Mistakes with the interface for cores.

use coracle::wal::{self, Options, Record, RecordView, UringOptions};

#[test]
fn opening_outside_a_core_says_what_to_use_and_creates_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("log");
    let panic = std::panic::catch_unwind(|| {
        let mut skip = |_: RecordView<'_>| ();
        let open = wal::open(&path, UringOptions::default(), Options::default(), &mut skip);
        futures_executor::block_on(open).is_ok()
    });
    let message = panic.unwrap_err().downcast::<String>().unwrap();
    assert!(message.contains("SharedLog::open") && message.contains("wal::run"), "{message}");
    assert!(!path.exists());
}

#[test]
fn a_reader_at_the_end_of_a_record_says_where_to_start() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().to_owned();
    let read = wal::run(move |_| async move {
        let (mut options, mut skip) = (Options::default(), |_: RecordView<'_>| ());
        options.first_segment_bytes = 64 << 10;
        let (log, _) = wal::open(&path, UringOptions::default(), options, &mut skip).await.unwrap();
        let end = log.append(&[Record { stream: 0, kind: 1, head: b"", body: b"x" }]).unwrap().end;
        wal::until_durable(&log, end).await.unwrap();
        let read = log.reader(end).next().await.map(drop);
        log.close().await;
        read
    });
    let message = read.unwrap().unwrap_err().to_string();
    assert!(message.contains("inside a batch") && message.contains("Appended::batch"), "{message}");
}
