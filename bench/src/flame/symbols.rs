//! Gives the frames of a profile their full paths. The criterion benches use this file too.
//!
//! Line tables, the only debug information in our builds, name a function without its module. The
//! symbol table has the full path of every function that was not inlined. Inlined functions are
//! counted as part of their callers.

use object::{Object, ObjectSymbol, SymbolKind};
use pprof::{Frames, ProfilerGuard, Report, Symbol};

/// Builds the report of `guard`, with full paths for the functions of this program.
///
/// # Errors
/// If the profile or the program's own file cannot be read.
pub fn report(guard: &ProfilerGuard<'_>) -> Result<Report, Box<dyn std::error::Error>> {
    let functions = Functions::of_this_program()?;
    Ok(guard.report().frames_post_processor(move |frames| functions.rename(frames)).build()?)
}

/// The address range and the mangled name of each function, sorted by address.
struct Functions(Vec<(u64, u64, Vec<u8>)>);

impl Functions {
    fn of_this_program() -> Result<Self, Box<dyn std::error::Error>> {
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

    fn rename(&self, frames: &mut Frames) {
        for frame in &mut frames.frames {
            // The last symbol is the function into which the others were inlined.
            frame.drain(..frame.len().saturating_sub(1));
            let Some(symbol) = frame.first_mut().filter(|symbol| is_rust(symbol)) else { continue };
            if let Some(name) = symbol.addr.and_then(|address| self.name_at(address as u64)) {
                symbol.name = Some(name.to_vec());
            }
            // Flame graphs separate frames with semicolons, so one in a name such as `[u8; 4]`
            // would split the frame in two.
            symbol.name = Some(symbol.name().replace(';', ",").into_bytes());
        }
    }
}

/// Returns whether `symbol` is from Rust source. Other symbols may be in shared libraries, whose
/// addresses are relative to the library and must not be looked up in this program's symbol table.
fn is_rust(symbol: &Symbol) -> bool {
    symbol.filename.as_ref().is_some_and(|file| file.extension().is_some_and(|end| end == "rs"))
}
