//! Turns samples into lists of code addresses, on a thread of its own.
//!
//! The unwinder reads only a copy of the stack, so wrong unwind tables spoil at most that sample.

use std::collections::HashMap;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread::{self, JoinHandle};
use std::time::Duration;
use std::{io, iter};

use coracle_base::panics::contain_panic;
use framehop::{CacheNative, ExplicitModuleSectionInfo, Module, UnwinderNative};
use object::{Object as _, ObjectSection as _};

use super::signal::Timer;
use super::symbols::Binary;

/// The name of the thread, whose own samples are left out.
const THREAD: &str = "flame-sampler";
const DRAIN_INTERVAL: Duration = Duration::from_millis(10);
/// The most frames of one stack.
const DEPTH_MAX: usize = 256;
/// The most different stacks. Beyond it, a new stack keeps only its innermost frame.
const STACKS_MAX: usize = 1 << 18;

/// The number of samples for each thread name and stack. The innermost address comes first.
pub type Stacks = HashMap<([u8; 16], Vec<u64>), u64>;

/// Samples all threads until it is finished or dropped.
pub struct Sampler {
    stop: mpsc::Sender<()>,
    thread: Option<JoinHandle<Stacks>>,
}

impl Sampler {
    pub fn start(binaries: &[Binary]) -> io::Result<Self> {
        let mut unwinder = UnwinderNative::new();
        binaries.iter().filter_map(module).for_each(|module| unwinder.add_module(module));
        let (timer, (stop, stopped)) = (Timer::start()?, mpsc::channel());
        let thread = thread::Builder::new().name(THREAD.to_owned()).spawn(move || {
            let (mut stacks, mut cache, mut goes_on) = (Stacks::new(), CacheNative::new(), true);
            while goes_on {
                goes_on = stopped.recv_timeout(DRAIN_INTERVAL) == Err(RecvTimeoutError::Timeout);
                timer.drain(|sample, counter, registers| {
                    if sample.thread.starts_with(THREAD.as_bytes()) {
                        return;
                    }
                    let read = &mut |address| sample.word_at(address).ok_or(());
                    let mut frames = unwinder.iter_frames(counter, registers, &mut cache, read);
                    let next = || Some(frames.next().ok()??.address_for_lookup());
                    // Arbitrary register values can overflow the unwinder's arithmetic.
                    let stack = contain_panic(|| iter::from_fn(next).take(DEPTH_MAX).collect());
                    let mut key = (sample.thread, stack.unwrap_or_else(|_| vec![counter]));
                    if stacks.len() >= STACKS_MAX && !stacks.contains_key(&key) {
                        key.1 = vec![counter];
                    }
                    *stacks.entry(key).or_default() += 1;
                });
            }
            stacks
        })?;
        Ok(Self { stop, thread: Some(thread) })
    }

    pub fn finish(&mut self) -> io::Result<Stacks> {
        let _ = self.stop.send(());
        let stacks = self.thread.take().and_then(|thread| thread.join().ok());
        stacks.ok_or_else(|| io::Error::other("the profiler's thread has stopped"))
    }
}

impl Drop for Sampler {
    fn drop(&mut self) {
        let _ = self.finish();
    }
}

/// Copies the unwind tables of `binary`.
fn module(binary: &Binary) -> Option<Module<Vec<u8>>> {
    let file = binary.parse()?;
    let range = |name| file.section_by_name(name).map(|it| it.address()..it.address() + it.size());
    let data = |name| Some(file.section_by_name(name)?.data().ok()?.to_vec());
    let sections = ExplicitModuleSectionInfo {
        text_svma: range(".text"),
        got_svma: range(".got"),
        eh_frame_svma: range(".eh_frame"),
        eh_frame: data(".eh_frame"),
        eh_frame_hdr_svma: range(".eh_frame_hdr"),
        eh_frame_hdr: data(".eh_frame_hdr"),
        ..ExplicitModuleSectionInfo::default()
    };
    Some(Module::new(String::new(), binary.addresses.clone(), binary.bias, sections))
}
