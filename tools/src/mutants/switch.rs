//! Combines many mutants in one build. A mutated function contains every variant of its body, and
//! an environment variable selects one (mutant schemata, Untch et al. 1993).
//!
//! This works for mutants that change only function bodies.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::iter::Peekable;
use std::ops::Range;

use proc_macro2::{Delimiter, TokenStream, TokenTree, token_stream};

use super::patch::Changed;

/// The environment variable that holds the number of the enabled mutant.
pub const VARIABLE: &str = "CORACLE_MUTANT";

/// A source file, split into function bodies and everything else.
#[derive(Debug, PartialEq, Eq)]
struct Parts {
    /// All tokens outside function bodies.
    around: String,
    bodies: Vec<Body>,
}

/// The body of a function, with its braces.
#[derive(Debug, PartialEq, Eq)]
struct Body {
    place: Range<usize>,
    tokens: String,
    /// Whether the body can be selected at run time. A `const fn` cannot read the environment, and
    /// an `impl Trait` return type must be a single type.
    can_choose: bool,
}

impl Parts {
    fn of(source: &str) -> Option<Self> {
        let mut parts = Self { around: String::new(), bodies: Vec::new() };
        parts.read(source.parse().ok()?);
        Some(parts)
    }

    fn read(&mut self, stream: TokenStream) {
        let mut tokens = stream.into_iter().peekable();
        let mut is_const = false;
        while let Some(token) = tokens.next() {
            match token {
                TokenTree::Ident(word) if word == "fn" => {
                    self.around.push_str("fn ");
                    if matches!(tokens.peek(), Some(TokenTree::Ident(_))) {
                        self.read_function(&mut tokens, is_const);
                    }
                    is_const = false;
                }
                TokenTree::Group(group) => {
                    let _ = write!(self.around, "{:?} ", group.delimiter());
                    self.read(group.stream());
                    self.around.push_str("end ");
                }
                other => {
                    // `const unsafe fn` is also const; `const X: u8 = 1;` ends at its semicolon.
                    is_const = match &other {
                        TokenTree::Ident(word) => word == "const" || (is_const && word == "unsafe"),
                        _ => false,
                    };
                    let _ = write!(self.around, "{other} ");
                }
            }
        }
    }

    /// Reads the tokens after `fn`, up to the end of the function body.
    fn read_function(&mut self, tokens: &mut Peekable<token_stream::IntoIter>, is_const: bool) {
        let mut can_choose = !is_const;
        for token in tokens {
            match token {
                TokenTree::Group(group) if group.delimiter() == Delimiter::Brace => {
                    let (place, tokens) = (group.span().byte_range(), group.stream().to_string());
                    self.bodies.push(Body { place, tokens, can_choose });
                    return;
                }
                other => {
                    can_choose &= !matches!(&other, TokenTree::Ident(word) if word == "impl");
                    let _ = write!(self.around, "{other} ");
                    if matches!(&other, TokenTree::Punct(punct) if punct.as_char() == ';') {
                        return; // a method without a body
                    }
                }
            }
        }
    }
}

/// Source files that contain several mutants.
#[derive(Debug, Default)]
pub struct Switched {
    files: BTreeMap<String, File>,
}

#[derive(Debug)]
struct File {
    source: String,
    parts: Parts,
    /// Mutant numbers and their replacement bodies, keyed by the function's position in the file.
    others: BTreeMap<usize, Vec<(usize, String)>>,
}

impl Switched {
    /// Adds a mutant that is enabled by `number`. Returns `false` if the mutant must be compiled
    /// separately.
    pub fn add(&mut self, number: usize, changes: &[Changed]) -> bool {
        let mut found = Vec::new();
        for Changed { path, source, text } in changes {
            let (Some(parts), Some(new)) = (Parts::of(source), Parts::of(text)) else {
                return false;
            };
            if parts.around != new.around || parts.bodies.len() != new.bodies.len() {
                return false;
            }
            let mut differing = Vec::new();
            for (nth, (old, new)) in parts.bodies.iter().zip(&new.bodies).enumerate() {
                if old.tokens == new.tokens {
                    continue;
                }
                if !old.can_choose {
                    return false;
                }
                differing.push((nth, text[new.place.clone()].to_owned()));
            }
            found.push((path, source, parts, differing));
        }
        for (path, source, parts, differing) in found {
            let file = self.files.entry(path.clone()).or_insert_with(|| File {
                source: source.clone(),
                parts,
                others: BTreeMap::new(),
            });
            for (nth, body) in differing {
                file.others.entry(nth).or_default().push((number, body));
            }
        }
        true
    }

    /// Returns the path and contents of each file.
    #[must_use]
    pub fn files(&self) -> Vec<(String, String)> {
        self.files.iter().map(|(path, file)| (path.clone(), file.text())).collect()
    }
}

impl File {
    fn text(&self) -> String {
        let mut out = String::new();
        let mut end = 0;
        for (nth, others) in &self.others {
            let place = &self.parts.bodies[*nth].place;
            out.push_str(&self.source[end..place.start]);
            let _ = write!(
                out,
                "{{ static MUTANT: std::sync::LazyLock<usize> = std::sync::LazyLock::new(|| \
                 std::env::var({VARIABLE:?}).map_or(0, |number| number.parse().unwrap())); match *MUTANT {{ "
            );
            for (number, body) in others {
                let _ = write!(out, "{number} => {body} ");
            }
            let _ = write!(out, "_ => {} }} }}", &self.source[place.clone()]);
            end = place.end;
        }
        out + &self.source[end..]
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SOURCE: &str = "const N: u8 = 1;\nimpl A {\n    fn one(&self) -> u8 {\n        1 // näher\n    }\n    \
        const fn two() -> u8 {\n        2\n    }\n}\nfn three() -> impl Fn() -> u8 {\n    || 3\n}\n";

    fn add(switched: &mut Switched, number: usize, from: &str, to: &str) -> bool {
        assert!(SOURCE.contains(from));
        let text = SOURCE.replacen(from, to, 1);
        switched.add(number, &[Changed { path: "a.rs".into(), source: SOURCE.into(), text }])
    }

    #[test]
    fn a_function_has_the_bodies_of_all_its_mutants() {
        let mut switched = Switched::default();
        assert!(add(&mut switched, 4, "1 // n", "11 // n"));
        assert!(add(&mut switched, 7, "1 // n", "111 // n"));
        let [(path, text)] = &switched.files()[..] else { panic!("there is one file") };
        assert_eq!(path, "a.rs");
        let parts = Parts::of(text).expect("it can be read");
        assert_eq!(parts.around, Parts::of(SOURCE).expect("it can be read").around);
        let body = parts.bodies[0].tokens.split_whitespace().collect::<String>();
        assert!(body.ends_with("match*MUTANT{4=>{11}7=>{111}_=>{1}}"), "{body}");
        assert!(text.ends_with(&SOURCE[SOURCE.find("\n    const fn").expect("it is there")..]));
    }

    #[test]
    fn what_changes_more_than_bodies_is_compiled_alone() {
        let mut switched = Switched::default();
        for (from, to) in [
            ("N: u8 = 1", "N: u8 = 2"),
            ("&self", "&mut self"),
            ("        2\n", "        3\n"),
            ("|| 3", "|| 4"),
            ("fn three", "fn four() {}\nfn three"),
        ] {
            assert!(!add(&mut switched, 1, from, to), "{from}");
        }
        assert!(switched.files().is_empty());
    }
}
