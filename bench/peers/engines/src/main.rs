//! Runs the YCSB workloads of `coracle-bench scenario store` on another engine, and prints JSON.

mod embedded;
mod error;
mod etcd;
mod fjall;
mod lsm;
mod options;
mod redb;
mod workload;

use std::io::ErrorKind;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Instant;
use std::{fs, io};

use serde_json::{Value, json};

use crate::embedded::Engine;
use crate::error::Result;
use crate::options::{EngineName, Options, Workload, name_of};
use crate::workload::Phase;

fn main() -> ExitCode {
    match run(&Options::from_command_line()) {
        Ok(report) => {
            println!("{report}");
            ExitCode::SUCCESS
        }
        Err(error) => {
            eprintln!("error: {error}");
            ExitCode::FAILURE
        }
    }
}

fn run(options: &Options) -> Result<Value> {
    match options.engine {
        EngineName::Fjall => run_embedded::<fjall::Fjall>(options),
        EngineName::LsmTree => run_embedded::<lsm::Lsm>(options),
        EngineName::Redb => run_embedded::<redb::Redb>(options),
        EngineName::Etcd => {
            let etcd = etcd::Etcd::connect(&options.endpoints, options.in_flight, options.threads)?;
            run_workloads(options, None, |phase| etcd.run(phase))
        }
    }
}

fn run_embedded<E: Engine>(options: &Options) -> Result<Value> {
    let dir = options.dir.as_deref().expect("embedded engines require --dir");
    fs::create_dir_all(dir)?;
    let engine = E::open(dir, options.memory_mib << 20)?;
    let report = run_workloads(options, Some(dir), |phase| {
        embedded::run(&engine, phase, options.in_flight, options.threads)
    })?;
    engine.flush()?;
    Ok(report)
}

/// Times each workload. `run` returns the number of operations that it completed.
fn run_workloads(
    options: &Options,
    dir: Option<&Path>,
    run: impl Fn(&Arc<Phase>) -> Result<u64>,
) -> Result<Value> {
    let mut disk_bytes = dir.map(allocated_bytes).transpose()?;
    let (mut loaded, mut stored) = (options.records, options.records);
    let mut results = Vec::new();
    for &workload in &options.workloads {
        let phase = Arc::new(Phase::start(workload, options, loaded, stored));
        let start = Instant::now();
        let operations = run(&phase)?;
        let seconds = start.elapsed().as_secs_f64();
        stored = phase.stored();
        if workload == Workload::Load {
            loaded = stored;
            disk_bytes = dir.map(allocated_bytes).transpose()?;
        }
        let (name, per_second) = (name_of(workload), operations as f64 / seconds);
        eprintln!("{name}: {operations} operations in {seconds:.2} s, {per_second:.0} per second");
        results.push(json!({
            "name": name, "operations": operations, "seconds": seconds, "per_second": per_second,
        }));
    }
    let mut report = json!({ "engine": name_of(options.engine), "workloads": results });
    if let Some(bytes) = disk_bytes {
        report["disk_bytes"] = bytes.into();
    }
    Ok(report)
}

/// Returns the disk space that the files under `dir` occupy.
fn allocated_bytes(dir: &Path) -> io::Result<u64> {
    let mut total = 0;
    for entry in fs::read_dir(dir)? {
        let entry = entry?;
        total += match entry.metadata() {
            Ok(metadata) if metadata.is_dir() => allocated_bytes(&entry.path())?,
            Ok(metadata) => metadata.blocks() * 512,
            // A compaction has just deleted the file.
            Err(error) if error.kind() == ErrorKind::NotFound => 0,
            Err(error) => return Err(error),
        };
    }
    Ok(total)
}
