//! Prepares the guide for `cargo doc`.

use std::path::PathBuf;
use std::{env, fs, io};

/// The page that documents the module `guide`.
const INDEX: &str = "embedding";

/// The pages that become its submodules.
const PAGES: &[&str] = &[
    "tutorial",
    "shards",
    "tables",
    "timers",
    "messages",
    "feeds",
    "store",
    "calls",
    "http",
    "unit-tests",
    "versions",
    "replayed",
    "cluster",
    "throughput",
    "bytes",
    "own-files",
];

fn main() -> io::Result<()> {
    let out = PathBuf::from(env::var_os("OUT_DIR").unwrap_or_default());
    let mut modules = String::new();
    for page in PAGES {
        modules +=
            &format!("#[doc = {:?}]\npub mod {} {{}}\n", read(page)?, page.replace('-', "_"));
    }
    fs::write(out.join("guide.rs"), modules)?;
    fs::write(out.join("embedding.md"), read(INDEX)?)
}

fn read(page: &str) -> io::Result<String> {
    let path = format!("docs/{page}.md");
    println!("cargo::rerun-if-changed={path}");
    Ok(without_relative_links(&fs::read_to_string(path)?))
}

/// Points links within the guide at its modules. Rewrites any other `[text](page.md#part)` as
/// ``text (`docs/page.md`)``, because the API reference does not include that page.
fn without_relative_links(mut rest: &str) -> String {
    let mut out = String::new();
    while let Some((before, after)) = rest.split_once("](")
        && let Some((before, text)) = before.rsplit_once('[')
        && let Some((target, after)) = after.split_once(')')
    {
        out += &match target.split_once(".md") {
            Some((INDEX, part)) => format!("{before}[{text}](crate::guide{part})"),
            Some((page, part)) if PAGES.contains(&page) => {
                format!("{before}[{text}](crate::guide::{}{part})", page.replace('-', "_"))
            }
            Some((page, _)) => format!("{before}{text} (`docs/{page}.md`)"),
            None => format!("{before}[{text}]({target})"),
        };
        rest = after;
    }
    out + rest
}
