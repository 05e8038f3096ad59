//! Runs programs under the seccomp profile that is shipped for containers.
//!
//! Like a container runtime, this module has libseccomp compile the profile. The library is loaded
//! at run time, so that the tests also build and run without it.

use std::ffi::{CStr, CString, OsStr, c_char, c_int, c_uint, c_void};
use std::io::{Read as _, Seek as _};
use std::os::fd::AsRawFd as _;
use std::os::unix::process::CommandExt as _;
use std::process::Command;
use std::sync::LazyLock;

use libc::sock_filter;
use serde_json::Value;

use super::confine::install_filter;

const PROFILE: &str = include_str!("../../../tools/packaging/container/seccomp.json");

type Filter = LazyLock<Option<Vec<sock_filter>>>;

static FILTER: Filter = LazyLock::new(|| compile(OtherCalls::Fail));
static STRICT_FILTER: Filter = LazyLock::new(|| compile(OtherCalls::Kill));

/// The effect of a system call that the profile does not allow.
#[derive(PartialEq)]
enum OtherCalls {
    Fail,
    Kill,
}

/// Returns a command that runs `program` under the profile, if libseccomp is installed.
pub fn command(program: impl AsRef<OsStr>) -> Command {
    let mut command = Command::new(program);
    if let Some(filter) = FILTER.as_deref() {
        confine(&mut command, filter);
    }
    command
}

/// Makes `command` die of SIGSYS at a call that the profile refuses, because a program may ignore an
/// error. `strace -f` shows the call. Panics if libseccomp is missing.
pub fn kill_at_refused_call(command: &mut Command) {
    confine(command, STRICT_FILTER.as_deref().expect("libseccomp is installed"));
}

fn confine(command: &mut Command, filter: &'static [sock_filter]) {
    // SAFETY: `install_filter` makes system calls only; it takes no lock and allocates nothing.
    unsafe { command.pre_exec(move || install_filter(filter)) };
}

/// A condition on an argument of a system call: `struct scmp_arg_cmp` in `seccomp.h`.
#[repr(C)]
struct Condition {
    index: c_uint,
    operator: c_int,
    operands: [u64; 2],
}

impl Condition {
    fn parse(json: &Value) -> Self {
        let operator = match json["op"].as_str().unwrap() {
            "SCMP_CMP_EQ" => 4,
            "SCMP_CMP_MASKED_EQ" => 7,
            other => panic!("the tests do not know the operator {other}"),
        };
        let number = |name: &str| json[name].as_u64().unwrap_or(0);
        let operands = [number("value"), number("valueTwo")];
        Self { index: number("index").try_into().unwrap(), operator, operands }
    }
}

/// Returns the BPF program for the profile, or `None` if libseccomp is missing.
fn compile(other_calls: OtherCalls) -> Option<Vec<sock_filter>> {
    type Context = *mut c_void;
    type Init = unsafe extern "C" fn(u32) -> Context;
    type Resolve = unsafe extern "C" fn(*const c_char) -> c_int;
    type Add = unsafe extern "C" fn(Context, u32, c_int, c_uint, *const Condition) -> c_int;
    type Export = unsafe extern "C" fn(Context, c_int) -> c_int;

    let profile: Value = serde_json::from_str(PROFILE).unwrap();
    assert_eq!(profile["defaultAction"], "SCMP_ACT_ERRNO");
    let errno = u32::try_from(profile["defaultErrnoRet"].as_u64().unwrap()).unwrap();
    let fail = libc::SECCOMP_RET_ERRNO | errno;
    let default = match other_calls {
        OtherCalls::Fail => fail,
        OtherCalls::Kill => libc::SECCOMP_RET_KILL_PROCESS,
    };
    let mut file = tempfile::tempfile().unwrap();
    // SAFETY: the types are those in `seccomp.h`, and all pointers outlive the calls.
    unsafe {
        let context = function::<Init>(c"seccomp_init")?(default);
        let resolve = function::<Resolve>(c"seccomp_syscall_resolve_name")?;
        let add = function::<Add>(c"seccomp_rule_add_array")?;
        for rule in list(&profile["syscalls"]) {
            assert_eq!(rule["action"], "SCMP_ACT_ALLOW");
            let conditions = Vec::from_iter(list(&rule["args"]).map(Condition::parse));
            let count = conditions.len().try_into().unwrap();
            for name in list(&rule["names"]) {
                let call = resolve(CString::new(name.as_str().unwrap()).unwrap().as_ptr());
                // Container runtimes also ignore the names that their libseccomp does not know.
                add(context, libc::SECCOMP_RET_ALLOW, call, count, conditions.as_ptr());
            }
        }
        if other_calls == OtherCalls::Kill {
            // A filter cannot see the flags of this call. If it fails, glibc uses `clone`.
            add(context, fail, resolve(c"clone3".as_ptr()), 0, std::ptr::null());
        }
        assert_eq!(function::<Export>(c"seccomp_export_bpf")?(context, file.as_raw_fd()), 0);
    }
    let mut bytes = Vec::new();
    file.rewind().and_then(|()| file.read_to_end(&mut bytes)).unwrap();
    let instruction = |&[a, b, jt, jf, k @ ..]: &[u8; 8]| sock_filter {
        code: u16::from_ne_bytes([a, b]),
        jt,
        jf,
        k: u32::from_ne_bytes(k),
    };
    Some(bytes.as_chunks().0.iter().map(instruction).collect())
}

fn list(json: &Value) -> impl Iterator<Item = &Value> {
    json.as_array().into_iter().flatten()
}

/// Looks up a function of libseccomp.
///
/// # Safety
/// `F` must be the type of a pointer to that function.
unsafe fn function<F>(name: &CStr) -> Option<F> {
    // SAFETY: both names are C strings, the library is never unloaded, and the caller knows `F`.
    unsafe {
        let library = libc::dlopen(c"libseccomp.so.2".as_ptr(), libc::RTLD_NOW);
        let address = (!library.is_null()).then(|| libc::dlsym(library, name.as_ptr()))?;
        (!address.is_null()).then(|| std::mem::transmute_copy(&address))
    }
}
