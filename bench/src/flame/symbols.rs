//! Gives the frames of a profile their full paths.
//!
//! Line tables, the only debug information in our builds, name a function without its module. The
//! symbol table has the full path of every function that was not inlined.

use std::error::Error;
use std::path::PathBuf;

use object::{Object, ObjectSymbol, SymbolKind};
use pprof::{Frames, ProfilerGuard, Symbol};

/// The samples that found one thread in the same functions.
pub struct Stack {
    /// The first 15 bytes of the thread's name.
    pub thread: String,
    /// The outermost frame comes first.
    pub frames: Vec<Frame>,
    pub samples: u64,
}

/// A function on a stack.
pub struct Frame {
    /// The full path of the function.
    pub function: String,
    /// The name and source file of each inlined function that was running, outermost first. This
    /// describes only the first sample of a stack, because pprof merges samples by function.
    pub inlined: Vec<(String, PathBuf)>,
}

/// Stops sampling, and returns the samples.
///
/// # Errors
/// If the profile or the program's own file cannot be read.
pub fn stacks(guard: ProfilerGuard<'_>) -> Result<Vec<Stack>, Box<dyn Error>> {
    let report = guard.report().build_unresolved()?;
    // Looking up the names takes processor time that must not be sampled.
    drop(guard);
    let functions = Functions::of_this_program()?;
    let stacks = report.data.into_iter().map(|(addresses, samples)| {
        let Frames { frames, thread_name: thread, .. } = addresses.into();
        let frames = frames.into_iter().rev().filter_map(|frame| functions.frame(frame)).collect();
        Stack { thread, frames, samples: samples.unsigned_abs() as u64 }
    });
    Ok(stacks.collect())
}

/// The address range and the mangled name of each function, sorted by address.
struct Functions(Vec<(u64, u64, Vec<u8>)>);

impl Functions {
    fn of_this_program() -> Result<Self, Box<dyn Error>> {
        let program = std::fs::read("/proc/self/exe")?;
        let file = object::File::parse(&program[..]).map_err(|error| error.to_string())?;
        let mut functions = Vec::new();
        for symbol in file.symbols().filter(|symbol| symbol.kind() == SymbolKind::Text) {
            let (start, name) = (symbol.address(), symbol.name_bytes().unwrap_or_default());
            functions.push((start, start + symbol.size(), name.to_vec()));
        }
        functions.sort_unstable();
        Ok(Self(functions))
    }

    fn name_at(&self, address: u64) -> Option<&[u8]> {
        let after = self.0.partition_point(|&(start, ..)| start <= address);
        let (_, end, name) = self.0[..after].last()?;
        (address < *end).then_some(name)
    }

    fn frame(&self, mut symbols: Vec<Symbol>) -> Option<Frame> {
        // The last symbol is the function into which the others were inlined.
        let mut outer = symbols.pop()?;
        if is_rust(&outer)
            && let Some(name) = outer.addr.and_then(|address| self.name_at(address as u64))
        {
            outer.name = Some(name.to_vec());
        }
        let inlined = symbols.into_iter().rev().filter_map(|it| Some((it.name(), it.filename?)));
        Some(Frame { function: outer.name(), inlined: inlined.collect() })
    }
}

/// Returns whether `symbol` is from Rust source. Other symbols may be in shared libraries, whose
/// addresses are relative to the library and must not be looked up in this program's symbol table.
fn is_rust(symbol: &Symbol) -> bool {
    symbol.filename.as_ref().is_some_and(|file| file.extension().is_some_and(|end| end == "rs"))
}
