//! [`Sample`]: what a stored value shows about a part of a type whose shape is unknown.

use std::cell::OnceCell;
use std::collections::BTreeMap;

use ciborium_ll::Header;

use super::limits::SAMPLE_ITEMS_MAX;
use super::outline::Item;
use super::rewrite::{NULL, SOME};
use super::shape::{CONTENT, Fields, Id, Member, Node, find, was_tuple};

type Groups<'a> = BTreeMap<Vec<u8>, Sample<'a>>;

/// The stored items in one place of a type. Each of its parts is collected once, on demand.
#[derive(Default)]
pub(super) struct Sample<'a> {
    items: Vec<Item<'a>>,
    fields: OnceCell<Groups<'a>>,
    variants: OnceCell<Groups<'a>>,
    positions: OnceCell<Vec<Self>>,
    parts: [OnceCell<Box<Self>>; 5],
    node: OnceCell<Option<Node>>,
}

#[derive(Clone, Copy)]
pub(super) enum Part {
    /// The items themselves, as the content of a newer type.
    Content,
    Some,
    Elements,
    Keys,
    Values,
}

impl<'a> Sample<'a> {
    pub fn new(items: impl IntoIterator<Item = Item<'a>>) -> Self {
        Self { items: items.into_iter().take(SAMPLE_ITEMS_MAX).collect(), ..Self::default() }
    }

    pub fn part(&self, part: Part) -> Option<&Self> {
        let items = self.items.iter().copied();
        let collect = || match part {
            Part::Content => Self::new(items),
            Part::Some => Self::new(items.filter_map(|it| match it.header {
                header if header == NULL => None,
                header if header == SOME => it.children().next(),
                _ => Some(it),
            })),
            Part::Elements => Self::new(items.filter(is_array).flat_map(Item::children)),
            Part::Keys => Self::new(items.flat_map(Item::entries).map(|it| it[0])),
            Part::Values => Self::new(items.flat_map(Item::entries).map(|it| it[1])),
        };
        let sample = self.parts[part as usize].get_or_init(|| Box::new(collect()));
        (!sample.items.is_empty()).then_some(sample)
    }

    /// Returns the values of a field, or the contents of a variant.
    pub fn field(&self, name: &[u8]) -> Option<&Self> {
        self.fields().get(name)
    }

    fn fields(&self) -> &Groups<'a> {
        self.fields.get_or_init(|| group(self.items.iter().flat_map(|it| it.entries())))
    }

    /// Returns the maps whose field `tag` names this variant.
    pub fn variant(&self, tag: &str, name: &[u8]) -> Option<&Self> {
        let tagged = self.items.iter().filter_map(|it| Some([it.field(tag)?, *it]));
        self.variants.get_or_init(|| group(tagged)).get(name)
    }

    pub fn positions(&self) -> &[Self] {
        self.positions.get_or_init(|| {
            let mut positions = Vec::<Self>::new();
            for array in self.items.iter().copied().filter(is_array) {
                for (at, item) in array.children().take(SAMPLE_ITEMS_MAX).enumerate() {
                    positions.resize_with(positions.len().max(at + 1), Self::default);
                    positions[at].items.push(item);
                }
            }
            positions
        })
    }

    /// Returns the outermost node of the type that wrote the items, or `None` if they have become
    /// the content of `new`. If that is a tuple, `starts_with_array` describes its first field.
    pub fn node(&self, new: &Node, starts_with_array: bool) -> Option<&Node> {
        self.node.get_or_init(|| self.infer(new, starts_with_array)).as_ref()
    }

    fn infer(&self, new: &Node, starts_with_array: bool) -> Option<Node> {
        let all = |test: fn(&Item<'_>) -> bool| self.items.iter().all(test);
        let tuple = || Node::Tuple(vec![Id::UNKNOWN; self.positions().len()], 0);
        let member = |name: &[u8], flag| Member::new(String::from_utf8_lossy(name), flag);
        Some(match new {
            Node::Struct(fields, _) if was_tuple(fields) && all(is_array) => tuple(),
            Node::Struct(fields, _)
                if find(fields, CONTENT)
                    .is_some_and(|it| !self.fields().keys().any(|name| it.has(name))) =>
            {
                return None;
            }
            Node::Struct(_, Fields::Closed | Fields::Open) | Node::Tuple(_, 0)
                if all(|it| it.header == NULL) =>
            {
                Node::Unit
            }
            Node::Struct(..) | Node::Unknown if self.fields().len() < SAMPLE_ITEMS_MAX => {
                let maps =
                    self.items.iter().filter(|it| matches!(it.header, Header::Map(_))).count();
                let fields = self.fields().iter().map(|it| member(it.0, it.1.items.len() == maps));
                if maps == 0 { Node::Unknown } else { Node::Struct(fields.collect(), Fields::Open) }
            }
            Node::Tuple(_, 0 | 1)
                if !all(is_array)
                    || starts_with_array
                        && !all(|it| it.children().next().is_some_and(|it| is_array(&it))) =>
            {
                return None;
            }
            Node::Tuple(..) if all(is_array) => tuple(),
            Node::Enum(variants) => {
                let units = group(self.items.iter().map(|it| [*it; 2]));
                let units = units.keys().map(|name| member(name, false));
                let seen = self.fields().keys().map(|name| member(name, true)).chain(units);
                let seen: Vec<_> = seen.filter(|it| find(variants, it.name()).is_some()).collect();
                if seen.is_empty() && find(variants, CONTENT).is_some() {
                    return None;
                }
                Node::Enum(seen)
            }
            _ => Node::Unknown,
        })
    }
}

fn is_array(item: &Item<'_>) -> bool {
    matches!(item.header, Header::Array(_))
}

/// Groups the second items by the strings in the first.
fn group<'a>(pairs: impl Iterator<Item = [Item<'a>; 2]>) -> Groups<'a> {
    let mut groups = Groups::new();
    for (name, item) in pairs.filter_map(|[name, item]| Some((name.text()?, item))) {
        if groups.len() == SAMPLE_ITEMS_MAX {
            break;
        }
        groups.entry(name.into()).or_default().items.push(item);
    }
    groups
}
