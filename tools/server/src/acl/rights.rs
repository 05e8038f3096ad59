//! Command and key permissions: granted by rules and required by requests.

use super::foreign;
use crate::commands::{self, Handler, Spec};
use crate::kv::glob_matches;
use crate::resp::Args;

/// All Redis ACL categories, so that Redis rules can be reused. Some contain no command that this
/// server supports.
pub(crate) const CATEGORIES: [&str; 21] = [
    "keyspace",
    "read",
    "write",
    "set",
    "sortedset",
    "list",
    "hash",
    "string",
    "bitmap",
    "hyperloglog",
    "geo",
    "stream",
    "pubsub",
    "admin",
    "fast",
    "slow",
    "blocking",
    "dangerous",
    "connection",
    "transaction",
    "scripting",
];

/// A command or a subcommand.
#[derive(Clone, Copy)]
pub(crate) struct Operation {
    spec: &'static Spec,
    /// Index into the command's subcommands.
    sub: Option<usize>,
}

impl Operation {
    pub(crate) fn all() -> impl Iterator<Item = Self> {
        commands::all().iter().flat_map(|spec| {
            [None]
                .into_iter()
                .chain((0..spec.subcommands().len()).map(Some))
                .map(move |sub| Self { spec, sub })
        })
    }

    pub(super) fn of(spec: &'static Spec, args: Args<'_>) -> Self {
        let is_named = |name: &str| {
            args.get(1).is_some_and(|given| given.eq_ignore_ascii_case(name.as_bytes()))
        };
        Self { spec, sub: spec.subcommands().iter().position(|sub| is_named(sub.name)) }
    }

    pub(crate) fn name(self) -> String {
        let name = self.spec.name;
        self.sub.map_or_else(
            || name.to_owned(),
            |at| format!("{name}|{}", self.spec.subcommands()[at].name),
        )
    }

    pub(crate) fn is_in(self, category: &str) -> bool {
        let own = self.sub.map_or(self.spec.categories, |at| {
            self.spec.categories_of(&self.spec.subcommands()[at])
        });
        own.split(' ').any(|own| own.strip_prefix('@') == Some(category))
    }

    /// Returns the operation's word index and bit mask in [`Commands::allowed`].
    fn place(self) -> (usize, u32) {
        let word = commands::place_of(self.spec).expect("the command is in the command table");
        (word.into(), 1 << self.sub.map_or(0, |at| at + 1))
    }
}

/// The commands that a user may run.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Commands {
    /// `+@all` or `-@all`, then at most one rule for each category and command.
    pub(super) rules: Vec<String>,
    allowed: Vec<u32>,
}

impl Default for Commands {
    fn default() -> Self {
        Self { rules: vec!["-@all".to_owned()], allowed: vec![0; commands::all().len()] }
    }
}

impl Commands {
    /// Applies a lowercase rule that begins with `+` or `-`. A rule about a command that only Redis
    /// has is kept, so that it takes effect in a version that gains the command.
    pub(super) fn apply(&mut self, rule: &str) -> Result<(), String> {
        let (sign, target) = rule.split_at(1);
        // There is no other database.
        let target = if target == "select|0" { "select" } else { target };
        let category = target.strip_prefix('@');
        let is_meant = |operation: &Operation| match category {
            Some(category) => category == "all" || operation.is_in(category),
            None => {
                target == operation.spec.name
                    || target.starts_with(operation.spec.name) && target == operation.name()
            }
        };
        let mut is_known = category.is_some_and(|category| CATEGORIES.contains(&category));
        for (word, bit) in Operation::all().filter(is_meant).map(Operation::place) {
            self.allowed[word] =
                if sign == "+" { self.allowed[word] | bit } else { self.allowed[word] & !bit };
            is_known = true;
        }
        if !is_known && !foreign::contains(target) {
            return Err(unknown(target));
        }
        self.rules.retain(|earlier| target != "@all" && &earlier[1..] != target);
        self.rules.push(format!("{sign}{target}"));
        Ok(())
    }

    pub(super) fn allows(&self, operation: Operation) -> bool {
        let (word, bit) = operation.place();
        self.allowed[word] & bit != 0
    }
}

/// Explains why a rule's target is refused. The target is not quoted, because it may be a part of a
/// password.
fn unknown(target: &str) -> String {
    let has_no_subcommands = |name: &str| {
        commands::find(name.as_bytes()).is_some_and(|spec| spec.subcommands().is_empty())
    };
    if target.split_once('|').is_some_and(|(command, _)| has_no_subcommands(command)) {
        return "rules about a command's first argument are not supported".to_owned();
    }
    let categories = CATEGORIES.iter().chain(&["all"]).map(|name| format!("@{name}"));
    let names = Operation::all().map(Operation::name).chain(categories);
    let names = names.chain(foreign::names().map(str::to_owned));
    let nearest = names.min_by_key(|name| difference(name.as_bytes(), target.as_bytes()));
    let advice =
        nearest.filter(|name| difference(name.as_bytes(), target.as_bytes()) <= 2).map_or_else(
            || "correct or remove the rule".to_owned(),
            |name| format!("did you mean '{name}'?"),
        );
    format!("Unknown command or category name in ACL; {advice}")
}

/// Returns the length of the longer name without the beginning and the end that both names share.
fn difference(a: &[u8], b: &[u8]) -> usize {
    let head = a.iter().zip(b).take_while(|(a, b)| a == b).count();
    let (a, b) = (&a[head..], &b[head..]);
    let tail = a.iter().rev().zip(b.iter().rev()).take_while(|(a, b)| a == b).count();
    a.len().max(b.len()) - tail
}

/// Bit set of permissions on a key.
pub(super) type Access = u8;
const READ: Access = 1;
const WRITE: Access = 2;

/// The keys that a user may access.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct Keys(Vec<(Access, String)>);

impl Keys {
    /// Applies a rule that begins with `~` or `%`.
    pub(super) fn apply(&mut self, rule: &str) -> Result<(), String> {
        let expected = || {
            "Syntax error: expected ~pattern, %R~pattern or %W~pattern, without spaces".to_owned()
        };
        let (prefix, pattern) =
            rule.split_once('~').filter(|_| is_word(rule)).ok_or_else(expected)?;
        let access = match &*prefix.to_ascii_uppercase() {
            "" | "%RW" | "%WR" => READ | WRITE,
            "%R" => READ,
            "%W" => WRITE,
            _ => return Err(expected()),
        };
        if self.is_all() && pattern != "*" {
            return Err(
                "the user has all keys already; put 'resetkeys' before the pattern".to_owned()
            );
        }
        match self.0.iter_mut().find(|(_, known)| known == pattern) {
            Some((known, _)) => *known |= access,
            None => self.0.push((access, pattern.to_owned())),
        }
        if self.is_all() {
            self.0.retain(|(_, pattern)| pattern == "*");
        }
        Ok(())
    }

    pub(super) fn is_all(&self) -> bool {
        self.0.iter().any(|(access, pattern)| *access == READ | WRITE && pattern == "*")
    }

    /// Returns whether `key` may be accessed. As in Redis, a single pattern must grant all needed
    /// permissions.
    pub(super) fn allows(&self, key: &[u8], needed: Access) -> bool {
        self.0.iter().any(|(access, pattern)| {
            access & needed == needed && glob_matches(pattern.as_bytes(), key)
        })
    }

    pub(super) fn rules(&self) -> impl Iterator<Item = String> {
        self.0.iter().map(|(access, pattern)| match *access {
            READ => format!("%R~{pattern}"),
            WRITE => format!("%W~{pattern}"),
            _ => format!("~{pattern}"),
        })
    }
}

/// Returns the permissions that a command needs on its `nth` key. A write also needs read
/// permission unless it is known not to reveal a value.
pub(super) fn needed(spec: &Spec, args: Args<'_>, nth: usize) -> Access {
    match (spec.name, nth) {
        ("exists" | "type" | "strlen" | "touch" | "watch" | "object" | "memory", _) => 0,
        ("set", _) if args.from(3).iter().any(|option| option.eq_ignore_ascii_case(b"get")) => {
            READ | WRITE
        }
        (
            "set" | "setnx" | "setex" | "psetex" | "mset" | "msetnx" | "append" | "setrange"
            | "del" | "unlink",
            _,
        )
        | ("expire" | "pexpire" | "expireat" | "pexpireat" | "persist" | "session", _)
        | ("copy" | "rename" | "renamenx", 1) => WRITE,
        ("copy", _) => READ,
        _ if matches!(spec.handler, Handler::Read(_)) => READ,
        _ => READ | WRITE,
    }
}

/// Returns whether `text` would parse as a single word in a line of rules.
pub(super) fn is_word(text: &str) -> bool {
    !text.is_empty() && !text.contains(|c: char| c.is_whitespace() || c.is_control())
}
