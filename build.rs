//! Prepares the guide for `cargo doc`.

use std::path::Path;
use std::{env, fs, io};

fn main() -> io::Result<()> {
    println!("cargo::rerun-if-changed=docs/embedding.md");
    let guide = without_relative_links(&fs::read_to_string("docs/embedding.md")?);
    fs::write(Path::new(&env::var_os("OUT_DIR").unwrap_or_default()).join("guide.md"), guide)
}

/// Rewrites `[text](page.md#part)` as ``text (`docs/page.md`)``, because the API reference does not
/// include the other pages.
fn without_relative_links(mut rest: &str) -> String {
    let mut out = String::new();
    while let Some((before, after)) = rest.split_once("](")
        && let Some((before, text)) = before.rsplit_once('[')
        && let Some((target, after)) = after.split_once(')')
    {
        out += &match target.split_once(".md") {
            Some((page, _)) => format!("{before}{text} (`docs/{page}.md`)"),
            None => format!("{before}[{text}]({target})"),
        };
        rest = after;
    }
    out + rest
}
