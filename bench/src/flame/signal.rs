//! The timer signal that copies the registers and the stack of the running thread.
//!
//! The signal can interrupt any instruction: in the allocator, under a lock, or in assembly code
//! whose unwind tables are wrong. The handler therefore never allocates, waits, or follows a
//! pointer of the thread. The kernel copies the stack, and stops at an invalid address.

// Signal handlers and timers have no safe interface.
#![allow(unsafe_code)]

use std::ffi::{c_int, c_void};
use std::fs::File;
use std::os::unix::fs::FileExt as _;
use std::sync::{Mutex, OnceLock, PoisonError};
use std::{io, mem, ptr};

use framehop::UnwindRegsNative;

/// The processor time between samples, chosen not to synchronize with periodic work.
const INTERVAL_US: libc::suseconds_t = 1003;
/// The size of the copy. A deeper stack loses its outermost frames.
const STACK_BYTES: usize = if cfg!(debug_assertions) { 256 << 10 } else { 64 << 10 };
/// The bytes below the stack pointer, where the end of a function can still have saved registers.
const RED_ZONE_BYTES: u64 = 128;
/// The number of samples that can wait for [`Timer::drain`]. Further samples are dropped.
const SLOTS: usize = 128;

/// The state of the handler. It is never freed, because a signal can arrive after its timer stops.
static SHARED: OnceLock<Shared> = OnceLock::new();
static IS_RUNNING: Mutex<bool> = Mutex::new(false);

struct Shared {
    memory: File,
    slots: Vec<Mutex<Sample>>,
}

/// The state of an interrupted thread.
#[derive(Default)]
pub struct Sample {
    /// The name of the thread, padded with zeros.
    pub thread: [u8; 16],
    /// The program counter and the other registers. Absent in a free slot.
    registers: Option<(u64, UnwindRegsNative)>,
    stack: Vec<u8>,
    stack_address: u64,
    stack_len: usize,
}

impl Sample {
    /// Returns the word that was at `address`, if it was copied.
    pub fn word_at(&self, address: u64) -> Option<u64> {
        let offset = usize::try_from(address.checked_sub(self.stack_address)?).ok()?;
        Some(u64::from_ne_bytes(*self.stack.get(offset..self.stack_len)?.first_chunk()?))
    }
}

/// Takes samples until it is dropped. A process can have only one.
pub struct Timer(&'static Shared);

impl Timer {
    pub fn start() -> io::Result<Self> {
        let memory = File::open("/proc/self/mem")
            .map_err(|error| io::Error::other(format!("cannot open /proc/self/mem: {error}")))?;
        if mem::replace(&mut *IS_RUNNING.lock().unwrap_or_else(PoisonError::into_inner), true) {
            return Err(io::Error::other("the process is already being profiled"));
        }
        let slot = |_| Mutex::new(Sample { stack: vec![0; STACK_BYTES], ..Sample::default() });
        let timer =
            Self(SHARED.get_or_init(|| Shared { memory, slots: (0..SLOTS).map(slot).collect() }));
        timer.drain(|_, _, _| {});
        // SAFETY: Zeros are a valid `sigaction`, and the handler has the type for `SA_SIGINFO`.
        check(unsafe {
            let mut action: libc::sigaction = mem::zeroed();
            action.sa_sigaction = on_signal as *const () as usize;
            // Rust's threads have a separate stack for signals, so a full stack does no harm.
            action.sa_flags = libc::SA_SIGINFO | libc::SA_RESTART | libc::SA_ONSTACK;
            libc::sigfillset(&mut action.sa_mask);
            libc::sigaction(libc::SIGPROF, &action, ptr::null_mut())
        })?;
        set_interval(INTERVAL_US)?;
        Ok(timer)
    }

    /// Passes each waiting sample to `take`, with its program counter and other registers.
    pub fn drain(&self, mut take: impl FnMut(&Sample, u64, UnwindRegsNative)) {
        for mut sample in self.0.slots.iter().flat_map(Mutex::try_lock) {
            if let Some((counter, registers)) = sample.registers.take() {
                take(&sample, counter, registers);
            }
        }
    }
}

impl Drop for Timer {
    fn drop(&mut self) {
        // The handler stays, because a late signal would otherwise end the process.
        let _ = set_interval(0);
        *IS_RUNNING.lock().unwrap_or_else(PoisonError::into_inner) = false;
    }
}

fn set_interval(us: libc::suseconds_t) -> io::Result<()> {
    let time = libc::timeval { tv_sec: 0, tv_usec: us };
    let timer = libc::itimerval { it_interval: time, it_value: time };
    // SAFETY: The new value is valid, and the old one may be null.
    check(unsafe { libc::setitimer(libc::ITIMER_PROF, &timer, ptr::null_mut()) })
}

fn check(result: c_int) -> io::Result<()> {
    if result == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

extern "C" fn on_signal(_: c_int, _: *mut libc::siginfo_t, context: *mut c_void) {
    let Some(Shared { memory, slots }) = SHARED.get() else { return };
    for slot in slots {
        // No thread ever waits for a slot, so locking and unlocking are single atomic operations.
        if let Ok(mut sample) = slot.try_lock()
            && sample.registers.is_none()
        {
            // SAFETY: The kernel passes a valid context, `errno` belongs to this thread, and a
            // thread's name has at most 16 bytes.
            unsafe {
                let errno = *libc::__errno_location();
                let registers = registers(&(*context.cast::<libc::ucontext_t>()).uc_mcontext);
                let address = registers.1.sp().saturating_sub(RED_ZONE_BYTES);
                sample.stack_len = memory.read_at(&mut sample.stack, address).unwrap_or(0);
                (sample.stack_address, sample.registers) = (address, Some(registers));
                libc::prctl(libc::PR_GET_NAME, sample.thread.as_mut_ptr());
                *libc::__errno_location() = errno;
            }
            return;
        }
    }
}

#[cfg(target_arch = "x86_64")]
fn registers(context: &libc::mcontext_t) -> (u64, UnwindRegsNative) {
    let get = |register: c_int| context.gregs[register as usize] as u64;
    let counter = get(libc::REG_RIP);
    (counter, UnwindRegsNative::new(counter, get(libc::REG_RSP), get(libc::REG_RBP)))
}

#[cfg(target_arch = "aarch64")]
fn registers(context: &libc::mcontext_t) -> (u64, UnwindRegsNative) {
    // The upper bits of a return address can hold a signature.
    let mask = framehop::aarch64::PtrAuthMask(u64::MAX >> 16);
    let (link, frame) = (context.regs[30], context.regs[29]);
    (context.pc, UnwindRegsNative::new_with_ptr_auth_mask(mask, link, context.sp, frame))
}
