//! Finds the program and its libraries in memory, and names the functions at their addresses.
//!
//! Line tables, the only debug information in our builds, name a function without its module. The
//! symbol table has the full path of every function that was not inlined.

// Programs are mapped, because they are too large to read during a measurement.
#![allow(unsafe_code)]

use std::fs::File;
use std::ops::Range;
use std::path::PathBuf;

use backtrace::SymbolName;
use findshlibs::{SharedLibrary as _, TargetSharedLibrary};
use memmap2::Mmap;
use object::{Object as _, ObjectSymbol as _, SymbolKind};

/// The program or a shared library.
pub struct Binary {
    pub addresses: Range<u64>,
    /// The difference between an address in memory and in the file.
    pub bias: u64,
    file: Mmap,
}

impl Binary {
    /// Returns the binaries of this process whose files can be read.
    pub fn loaded() -> Vec<Self> {
        // The program comes first. This path works even after a new build has replaced its file.
        let (mut binaries, mut program) = (Vec::new(), Some("/proc/self/exe"));
        TargetSharedLibrary::each(|library| {
            let file = program.take().map_or_else(|| File::open(library.name()), File::open);
            // SAFETY: The process already runs from a mapping of this file, which must not change.
            if let Ok(file) = file.and_then(|file| unsafe { Mmap::map(&file) }) {
                let start = library.actual_load_addr().0 as u64;
                let bias = library.virtual_memory_bias().0 as u64;
                binaries.push(Self { addresses: start..start + library.len() as u64, bias, file });
            }
        });
        binaries
    }

    pub fn parse(&self) -> Option<object::File<'_>> {
        object::File::parse(&self.file[..]).ok()
    }
}

/// A function on a stack.
#[derive(Clone)]
pub struct Frame {
    /// The full path of the function.
    pub function: String,
    /// The name and source file of each inlined function that was running, outermost first.
    pub inlined: Vec<(String, PathBuf)>,
}

/// The address range and the mangled name of each function, sorted by address.
pub struct Functions<'a>(Vec<(u64, u64, &'a [u8])>);

impl<'a> Functions<'a> {
    pub fn of(binaries: &'a [Binary]) -> Self {
        let mut functions = Vec::new();
        for (file, bias) in binaries.iter().filter_map(|it| Some((it.parse()?, it.bias))) {
            for symbol in file.symbols().filter(|symbol| symbol.kind() == SymbolKind::Text) {
                let (start, name) = (bias + symbol.address(), symbol.name_bytes());
                functions.push((start, start + symbol.size(), name.unwrap_or_default()));
            }
        }
        functions.sort_unstable();
        Self(functions)
    }

    fn name_at(&self, address: u64) -> Option<String> {
        let after = self.0.partition_point(|&(start, ..)| start <= address);
        let (_, end, name) = self.0[..after].last()?;
        (address < *end).then(|| format!("{:#}", SymbolName::new(name)))
    }

    /// Describes the code at `address`, if it has a name.
    pub fn frame(&self, address: u64) -> Option<Frame> {
        let mut inlined = Vec::new();
        // `resolve` expects a return address, and looks up the byte before it.
        backtrace::resolve(address.wrapping_add(1) as *mut _, |symbol| {
            let file = symbol.filename().map(PathBuf::from).unwrap_or_default();
            inlined.extend(symbol.name().map(|name| (format!("{name:#}"), file)));
        });
        // The last symbol is the function into which the others were inlined.
        let outer = inlined.pop().map(|(name, _)| name);
        inlined.reverse();
        Some(Frame { function: self.name_at(address).or(outer)?, inlined })
    }
}
