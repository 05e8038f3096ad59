//! `coracle-bench log`: the write-ahead log alone as a target of the [driver](coracle_bench::driver).

use std::future::ready;
use std::path::{Path, PathBuf};

use clap::{Args, value_parser};
use coracle::ShardId;
use coracle_base::env::Env;
use coracle_bench::driver::calls::{self, Cause, Failure, Shape};
use coracle_bench::driver::parallel::{Job, spread};
use coracle_bench::driver::{Driver, DriverArgs, PaceArgs, Results};
use coracle_bench::flame::CORE_THREAD;
use coracle_bench::frame::{self, Fallible};
use coracle_bench::report::grouped;
use coracle_bench::scratch::scratch;
use coracle_io::runtime::{CoreSpec, GlommioEnv, IO_MEMORY_BYTES, preflight, spawn_core};
use coracle_io::uring::{SyncMethod, UringDisk, UringOptions};
use coracle_wal::{AppendError, Lsn, Options, Record, RecordView, Wal};
use futures_channel::mpsc::{UnboundedReceiver, unbounded};
use futures_util::{FutureExt, StreamExt, TryFutureExt};
use serde::Serialize;

/// The log keeps at least this many bytes, and is trimmed at twice as many to reuse its segments.
const KEPT_BYTES: u64 = 16 << 20;

/// Options of `coracle-bench log`.
#[derive(Args, Clone, Debug)]
pub struct LogArgs {
    /// Parent of the log's temporary directory; choose one on the disk to measure
    #[arg(long, default_value = ".")]
    dir: PathBuf,
    /// How durable writes reach the device: auto, linked, dsync, buffered-none
    #[arg(long, default_value_t)]
    sync_method: SyncMethod,
    /// Size of each record in bytes
    #[arg(long, default_value_t = 256, value_parser = value_parser!(u32).range(8..=1 << 19))]
    value_bytes: u32,
    /// Records that wait to become durable; with --rate, the upper limit
    #[arg(long, default_value_t = 4096, value_parser = value_parser!(u32).range(1..=1 << 20))]
    in_flight: u32,
    #[command(flatten)]
    pace: PaceArgs,
    #[command(flatten)]
    driver: DriverArgs,
}

#[derive(Serialize)]
struct Outcome {
    value_bytes: u32,
    in_flight: u32,
    #[serde(flatten)]
    results: Results,
    mib_per_second: f64,
    /// The records that were read back in sequence after the run.
    verified: u64,
}

/// Runs the command.
pub fn run(args: &LogArgs) -> Fallible {
    let LogArgs { value_bytes, in_flight, sync_method, .. } = *args;
    let plan = args.pace.plan(in_flight, 1.0);
    args.driver.check(&plan, 0)?;
    frame::begin_in(&args.dir)?;
    preflight::prepare(1, IO_MEMORY_BYTES)?;
    let (dir, mut driver) = (scratch(&args.dir)?, Driver::new(&args.driver)?);
    let ((jobs, queue), path) = (unbounded(), dir.path().to_owned());
    let core = spawn_core(CoreSpec::new(CORE_THREAD), move |env| async move {
        let appended =
            append(&env, open(&env, &path, sync_method, |_| {}).await?, value_bytes, queue).await?;
        verify(&env, &path, sync_method, appended).await
    })?;
    let measured = driver.run(&plan, None, &mut |plan, mark| {
        spread(plan, 1, mark, |_, job| Ok(jobs.unbounded_send(job)?))
    });
    drop(jobs);
    let ending = core.join()?;
    // A failure of the log explains that of the load.
    let Ok(results) = measured else { return ending.and(measured).map(drop) };
    let mib_per_second = results.per_second * f64::from(value_bytes) / f64::from(1 << 20);
    let verified = *ending.as_ref().unwrap_or(&0);
    let rows =
        [("MiB/s", format!("{mib_per_second:.1}")), ("records read back", grouped(verified))];
    results.print(&format!("the log, {value_bytes} B, {in_flight} in flight"), &rows, &[]);
    let ending = ending.and(results.check_no_failures());
    frame::record(&Outcome { value_bytes, in_flight, results, mib_per_second, verified });
    ending
}

async fn open(
    env: &GlommioEnv,
    dir: &Path,
    sync: SyncMethod,
    mut replay: impl FnMut(RecordView<'_>),
) -> Fallible<Wal<UringDisk>> {
    let disk =
        UringDisk::open_with(dir, UringOptions { sync_method: sync, ..UringOptions::default() })
            .await?;
    let (wal, writer, _) = Wal::open(disk, Options::default(), &mut replay).await?;
    // The log keeps its failure, so the writer's result is not needed.
    env.spawn_first(writer.run().map(drop));
    Ok(wal)
}

/// Runs the `jobs` with numbered records, and closes the log. Returns the number of records.
async fn append(
    env: &GlommioEnv,
    wal: Wal<UringDisk>,
    bytes: u32,
    mut jobs: UnboundedReceiver<Job>,
) -> Fallible<u64> {
    let (body, mut number, mut kept) = (vec![0x5a; bytes as usize - 8], 0_u64, wal.durable());
    let mut append = |_| {
        if wal.durable().0 - kept.0 > KEPT_BYTES {
            wal.trim(std::mem::replace(&mut kept, wal.durable()));
        }
        let record = Record { stream: 1, kind: 1, head: &number.to_le_bytes(), body: &body };
        let failed = || Failure::new(Cause::Unknown, "the log has failed");
        let failure = match wal.append(&[record]) {
            Ok(appended) => {
                number += 1;
                let durable = wal.durable_beyond(Lsn(appended.end.0 - 1));
                return durable.map_err(move |_| failed()).left_future();
            }
            Err(AppendError::Full { .. }) => Failure::new(Cause::Overloaded, "a full buffer"),
            Err(AppendError::NoSpace) => Failure::new(Cause::Refused, "no space"),
            Err(_) => failed(),
        };
        ready(Err(failure)).right_future()
    };
    while let Some(job) = jobs.next().await {
        calls::run_in_task(env, &Shape::new([ShardId(0)]), job, &mut append).await;
    }
    wal.close().await;
    wal.failure().map_or(Ok(number), |failure| Err(failure.into()))
}

/// Opens the log again, and checks that it has the last of the `appended` records without a gap.
/// Returns their number.
async fn verify(env: &GlommioEnv, dir: &Path, sync: SyncMethod, appended: u64) -> Fallible<u64> {
    let (mut next, mut found, mut gaps) = (0, 0, 0);
    let replay = |record: RecordView<'_>| {
        let number = record.payload.first_chunk().map_or(0, |head| u64::from_le_bytes(*head));
        gaps += u64::from(found > 0 && number != next);
        (next, found) = (number.wrapping_add(1), found + 1);
    };
    open(env, dir, sync, replay).await?.close().await;
    if (next, gaps) != (appended, 0) {
        Err(format!(
            "the check failed: the log has {gaps} gaps, and ends at record {next} of {appended}"
        ))?;
    }
    Ok(found)
}

#[cfg(test)]
mod tests {
    #[test]
    fn an_open_loop_appends_its_records_and_reads_them_back() {
        let options = "--rate 1000 --requests 50 --warmup 0 --seconds 600";
        let found = coracle_bench::testing::run_to_json(super::run, options);
        assert!(found["ok"] == 50 && found["verified"] == 50, "{found}");
        assert!(found["seconds"].as_f64() > Some(0.049), "{found}");
    }
}
