//! The resources that another process has used, from `/proc`.

use std::fs;
use std::time::Duration;

/// The unit of the times in `/proc/PID/stat`.
const CLOCK_TICK: Duration = Duration::from_millis(10);

/// Returns the CPU time of a process. Coarser than [`cpu_seconds`], but includes ended threads.
pub fn processor_time(pid: u32) -> Option<Duration> {
    Some(CLOCK_TICK * used_ticks(&fs::read_to_string(format!("/proc/{pid}/stat")).ok()?)?)
}

/// Returns the sum of the user and system times in the text of `/proc/PID/stat`.
fn used_ticks(stat: &str) -> Option<u32> {
    // The second field is the program's name in parentheses, which may contain anything.
    let times = stat.rsplit_once(')')?.1.split_whitespace().skip(11).take(2);
    times.map(|ticks| ticks.parse::<u32>().ok()).sum()
}

/// Returns the CPU time used by the threads of a process, or `None` if the kernel reports none.
pub fn cpu_seconds(pid: u32) -> Option<f64> {
    let tasks = fs::read_dir(format!("/proc/{pid}/task")).ok()?;
    // The first field is the time on a processor in nanoseconds
    // (Documentation/scheduler/sched-stats.rst).
    let nanos = tasks.flatten().filter_map(|task| {
        let text = fs::read_to_string(task.path().join("schedstat")).ok()?;
        text.split_whitespace().next()?.parse::<u64>().ok()
    });
    nanos.reduce(|sum, nanos| sum + nanos).map(|sum| sum as f64 / 1e9)
}

/// Returns the `VmRSS` of a process in bytes, or `None` if the process has exited.
pub fn rss_bytes(pid: u32) -> Option<u64> {
    status_bytes(pid, "VmRSS:")
}

/// Returns the highest `VmRSS` of a process.
pub fn peak_rss_bytes(pid: u32) -> Option<u64> {
    status_bytes(pid, "VmHWM:")
}

/// Returns [`peak_rss_bytes`], and resets it.
pub fn take_peak_rss_bytes(pid: u32) -> Option<u64> {
    let peak = peak_rss_bytes(pid);
    fs::write(format!("/proc/{pid}/clear_refs"), "5").ok().and(peak)
}

fn status_bytes(pid: u32, field: &str) -> Option<u64> {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    let line = status.lines().find_map(|line| line.strip_prefix(field))?;
    let kib: u64 = line.trim().strip_suffix(" kB")?.trim().parse().ok()?;
    Some(kib << 10)
}

/// Returns the bytes that a process has read from storage, or `None` if the kernel reports none.
pub fn read_bytes(pid: u32) -> Option<u64> {
    let io = fs::read_to_string(format!("/proc/{pid}/io")).ok()?;
    io.lines().find_map(|line| line.strip_prefix("read_bytes:"))?.trim().parse().ok()
}

/// Returns the number of open files of a process, or 0 if it has exited.
pub fn open_files(pid: u32) -> usize {
    fs::read_dir(format!("/proc/{pid}/fd")).map_or(0, Iterator::count)
}

/// Returns the number of threads of a process, without the kernel's io_uring workers.
pub fn threads(pid: u32) -> usize {
    let tasks = fs::read_dir(format!("/proc/{pid}/task")).into_iter().flatten().flatten();
    let names = tasks.filter_map(|task| fs::read_to_string(task.path().join("comm")).ok());
    names.filter(|name| !name.starts_with("iou-")).count()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_processor_time_of_a_child_is_its_user_and_system_time() {
        let stat = "71 (a b) c) S 1 71 71 0 -1 4194304 500 0 2 0 300 40 9 9 20 0 4 0 8000";
        assert_eq!((used_ticks(stat), used_ticks("")), (Some(340), None));
    }
}
