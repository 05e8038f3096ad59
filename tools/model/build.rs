//! Copies the engine's Raft code into this crate.
//!
//! The checker must hash and inspect private state, and switch guards off. The product should
//! contain none of that, and is slow to build with optimisation. So the copy differs from the
//! original in three ways: types derive `Hash`, their fields are visible, and guards have switches.

use std::path::{Path, PathBuf};
use std::{env, fs, io};

#[allow(dead_code)]
#[path = "src/guards.rs"]
mod guards;
#[allow(dead_code)]
#[path = "src/violation.rs"]
mod violation;

const ENGINE: &str = "../../engine";

fn main() -> io::Result<()> {
    let mut raft = String::new();
    for line in read("raft/src/lib.rs")?.lines() {
        match line.trim_start_matches("pub ").strip_prefix("mod ") {
            // The checker has probes of its own.
            _ if ["mod probe;", "pub use probe::probes;"].contains(&line) => {}
            Some(name) => raft += &state_module(&format!("raft/src/{}", name.replace(';', ".rs")))?,
            None => raft += &format!("{line}\n"),
        }
    }
    // Of the limits of a core, the acknowledgements need only these.
    let of_core = read("core/src/limits.rs")?;
    let of_acks = of_core.split_inclusive(";\n").filter(|it| it.contains("const NUMBERED_APPEND"));
    let limits = read("base/src/limits.rs")? + &String::from_iter(of_acks);
    let payloads = "base/src/collections/payloads.rs";
    let collections =
        state_module("base/src/collections/on_demand.rs")? + &module(payloads, &read(payloads)?)?;
    let root = [
        module("raft.rs", &raft)?,
        module("limits.rs", &limits)?,
        module("collections.rs", &collections)?,
        module("ids.rs", &read("base/src/ids.rs")?)?,
        state_module("core/src/transport/acks.rs")?,
    ];
    fs::write(output("engine.rs"), root.concat())
}

/// Returns a file of the engine, with the paths that its items have in this crate.
fn read(file: &str) -> io::Result<String> {
    println!("cargo::rerun-if-changed={ENGINE}/{file}");
    let mut text = fs::read_to_string(Path::new(ENGINE).join(file))?;
    if file.starts_with("raft/") {
        text = text.replace("crate::", "crate::raft::");
    }
    Ok(text.replace("coracle_raft::", "crate::raft::").replace("coracle_base::", "crate::"))
}

fn output(file: &str) -> PathBuf {
    Path::new(&env::var_os("OUT_DIR").expect("Cargo sets it")).join(file.replace('/', "-"))
}

/// Writes a module, and returns its declaration.
fn module(file: &str, text: &str) -> io::Result<String> {
    let (path, name) = (output(file), Path::new(file).file_stem().unwrap_or_default().display());
    fs::write(&path, text)?;
    Ok(format!("#[allow(warnings, clippy::all)] #[path = {path:?}] pub mod {name};\n"))
}

/// Copies a module whose types are part of the model's state, and returns its declaration.
fn state_module(file: &str) -> io::Result<String> {
    module(file, &expose(&add_switches(file, read(file)?)))
}

fn add_switches(file: &str, mut text: String) -> String {
    for guard in guards::ALL.iter().filter(|guard| guard.file == file) {
        let guards::Guard { name, code, without, .. } = guard;
        let count = text.matches(code).count();
        assert!(count == 1, "{file} has `{code}` {count} times; update `{name}` in guards.rs");
        let is_removed = format!("crate::guards::is_removed({name:?})");
        let value = code.trim_start_matches("=> ");
        let switch = format!("(if {is_removed} {{ {without} }} else {{ {value} }})");
        text = text.replace(code, &code.replace(value, &switch));
    }
    text
}

/// Makes types hashable and their fields visible. Relies on the layout that rustfmt produces.
fn expose(text: &str) -> String {
    let mut is_in_struct = false;
    let text = text.replace("pub(super)", "pub(crate)");
    let lines = text.lines().map(|line| {
        let item = line.trim_start_matches("pub(crate) ").trim_start_matches("pub ");
        is_in_struct &= line != "}";
        let is_private_field = is_in_struct
            && line.trim_start().starts_with(char::is_lowercase)
            && !line.trim_start().starts_with("pub");
        is_in_struct |= item.starts_with("struct ") && line.ends_with('{');
        if let Some(derived) = line.strip_prefix("#[derive(") {
            let missing = ["Clone", "Hash"].into_iter().filter(|name| !derived.contains(name));
            format!("#[derive({}{derived}\n", missing.flat_map(|it| [it, ", "]).collect::<String>())
        } else if is_private_field || line.starts_with("struct ") || line.starts_with("enum ") {
            format!("pub(crate) {line}\n")
        } else {
            format!("{line}\n")
        }
    });
    lines.collect()
}
