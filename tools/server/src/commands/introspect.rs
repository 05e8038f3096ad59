//! Command introspection: `COMMAND` and the `HELP` subcommands.

use super::tips::tips;
use super::{CommandError, Handler, Spec, all, find, is, quoted};
use crate::kv::{check_pattern, glob_matches};
use crate::limits::{NAMES_BYTES_MAX, NAMES_MAX};
use crate::resp::{Args, Writer};

fn words(text: &'static str) -> Vec<&'static str> {
    text.split_ascii_whitespace().collect()
}

fn names(out: &mut Writer<'_>, text: &'static str) {
    let words = words(text);
    out.set(words.len());
    words.into_iter().for_each(|word| out.simple(word));
}

/// Limits the size of a list of names or patterns, because each costs far more to answer than to
/// send.
///
/// # Errors
/// Returns the error reply if the list is too large.
pub(super) fn check_names(names: Args<'_>) -> Result<(), &'static str> {
    let bytes = || names.iter().map(<[u8]>::len).sum::<usize>();
    match names.len() <= NAMES_MAX && bytes() <= NAMES_BYTES_MAX {
        true => Ok(()),
        false => Err("ERR too many names: ask for at most 512 at a time, with 16 KiB in total"),
    }
}

/// Handles `COMMAND` and `COMMAND INFO`. Describes all commands or the named ones, with null for an
/// unknown name.
pub fn info(asked: Args<'_>, out: &mut Writer<'_>) {
    if let Err(refusal) = check_names(asked) {
        return out.error(refusal);
    }
    if asked.is_empty() {
        out.array(all().len());
        all().iter().for_each(|spec| one_info(spec, out));
        return;
    }
    out.array(asked.len());
    for name in asked.iter() {
        match find(name) {
            Some(spec) => one_info(spec, out),
            None => out.null(),
        }
    }
}

fn one_info(spec: &Spec, out: &mut Writer<'_>) {
    out.array(10);
    out.text(spec.name);
    out.integer(spec.arity.into());
    names(out, spec.flags);
    let (first, last, step) = spec.keys;
    [first, last, step].into_iter().for_each(|position| out.integer(position.into()));
    names(out, spec.categories);
    let tips = tips(spec.name);
    out.array(tips.len());
    tips.iter().for_each(|tip| out.text(tip));
    key_specification(spec, out);
    let subcommands = spec.subcommands();
    out.array(subcommands.len());
    for subcommand in subcommands {
        out.array(10);
        out.text(&format!("{}|{}", spec.name, subcommand.name));
        out.integer(subcommand.arity.into());
        out.set(0);
        (0..3).for_each(|_| out.integer(0));
        names(out, spec.categories_of(subcommand));
        (0..3).for_each(|_| out.array(0));
    }
}

fn key_specification(spec: &Spec, out: &mut Writer<'_>) {
    let (first, last, step) = spec.keys;
    if first == 0 {
        return out.array(0);
    }
    out.array(1);
    out.map(3);
    out.text("flags");
    out.set(1);
    let writes = spec.flags.split(' ').any(|flag| flag == "write");
    out.simple(if writes { "RW" } else { "RO" });
    out.text("begin_search");
    out.map(2);
    out.text("type");
    out.text("index");
    out.text("spec");
    out.map(1);
    out.text("index");
    out.integer(first.into());
    out.text("find_keys");
    out.map(2);
    out.text("type");
    out.text("range");
    out.text("spec");
    out.map(3);
    out.text("lastkey");
    out.integer(if last < 0 { last.into() } else { i64::from(last - first) });
    out.text("keystep");
    out.integer(step.into());
    out.text("limit");
    out.integer(0);
}

/// Handles `COMMAND DOCS`. Documents all commands or the named ones, skipping unknown names.
pub fn docs(asked: Args<'_>, out: &mut Writer<'_>) {
    if let Err(refusal) = check_names(asked) {
        return out.error(refusal);
    }
    let chosen: Vec<&Spec> = if asked.is_empty() {
        all().iter().collect()
    } else {
        asked.iter().filter_map(find).collect()
    };
    out.map(chosen.len());
    for spec in chosen {
        out.text(spec.name);
        let subcommands = spec.subcommands();
        out.map(4 + usize::from(!subcommands.is_empty()));
        for (title, text) in [
            ("summary", spec.summary),
            ("since", spec.since),
            ("group", spec.group),
            ("complexity", spec.complexity),
        ] {
            out.text(title);
            out.text(text);
        }
        if !subcommands.is_empty() {
            out.text("subcommands");
            out.map(subcommands.len());
            for subcommand in subcommands {
                out.text(&format!("{}|{}", spec.name, subcommand.name));
                out.map(1);
                out.text("group");
                out.text(spec.group);
            }
        }
    }
}

/// Filter of `COMMAND LIST`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum ListFilter {
    /// All commands.
    All,
    /// Commands of a module. There are no modules, so nothing matches.
    Module,
    /// Commands in an ACL category.
    Category(String),
    /// Commands whose name matches a pattern.
    Pattern(Vec<u8>),
}

impl ListFilter {
    /// Parses the arguments after `COMMAND LIST`.
    ///
    /// # Errors
    /// Returns an error if the arguments are not a valid filter.
    pub fn read(options: Args<'_>) -> Result<Self, CommandError> {
        let (filter, value) = match options.len() {
            0 => return Ok(Self::All),
            3 if is(&options[0], "filterby") => (&options[1], &options[2]),
            _ => return Err(CommandError::Syntax),
        };
        match filter {
            f if is(f, "module") => Ok(Self::Module),
            f if is(f, "aclcat") => {
                Ok(Self::Category(format!("@{}", quoted(value).to_ascii_lowercase())))
            }
            f if is(f, "pattern") => Ok(Self::Pattern(value.to_ascii_lowercase())),
            _ => Err(CommandError::Syntax),
        }
    }

    fn takes(&self, categories: &str, name: &str) -> bool {
        match self {
            Self::All => true,
            Self::Module => false,
            Self::Category(category) => categories.split(' ').any(|known| known == category),
            Self::Pattern(pattern) => glob_matches(pattern, name.as_bytes()),
        }
    }
}

/// Handles `COMMAND LIST`, which lists the names of commands and subcommands.
pub fn list(filter: &ListFilter, out: &mut Writer<'_>) {
    if let ListFilter::Pattern(pattern) = filter
        && let Err(refusal) = check_pattern(pattern)
    {
        return out.error(refusal);
    }
    let names_of = |spec: &'static Spec| {
        let subcommands = spec.subcommands().iter();
        let names =
            subcommands.map(|sub| (spec.categories_of(sub), format!("{}|{}", spec.name, sub.name)));
        let names = std::iter::once((spec.categories, spec.name.to_owned())).chain(names);
        names.filter(|(categories, name)| filter.takes(categories, name)).map(|(_, name)| name)
    };
    let names: Vec<String> = all().iter().flat_map(names_of).collect();
    out.array(names.len());
    names.iter().for_each(|name| out.text(name));
}

/// Returns the keys of a complete command, for `COMMAND GETKEYS`.
///
/// # Errors
/// Returns an error if the command is unknown, has the wrong number of arguments, or has no keys.
pub fn keys<'a>(full: Args<'a>) -> Result<Vec<&'a [u8]>, CommandError> {
    let spec = find(&full[0]).ok_or(CommandError::InvalidCommand)?;
    if spec.keys.0 == 0 {
        return Err(CommandError::NoKeys);
    }
    if !spec.takes(full.len()) {
        return Err(CommandError::InvalidArity);
    }
    if let Handler::Once = spec.handler {
        let wrapped = full.from(4);
        return match find(&wrapped[0]) {
            Some(write) if matches!(write.handler, Handler::Write(_)) => {
                Ok(write.keys_of(wrapped).collect())
            }
            _ => Err(CommandError::InvalidCommand),
        };
    }
    Ok(spec.keys_of(full).collect())
}

/// Lists the subcommands of a container command.
pub fn help(container: &[u8], out: &mut Writer<'_>) {
    let Some(spec) = find(container) else { return out.array(0) };
    let subcommands = spec.subcommands();
    out.array(1 + subcommands.len());
    let name = spec.name.to_ascii_uppercase();
    out.simple(&format!("{name} <subcommand> [<arg> [value] ...]. Subcommands are:"));
    for subcommand in subcommands {
        let wanted = subcommand.arity.unsigned_abs() - 2;
        let more = if subcommand.arity < 0 { " or more" } else { "" };
        let upper = subcommand.name.to_ascii_uppercase();
        out.simple(&format!("{upper} ({wanted}{more} arguments)"));
    }
}
