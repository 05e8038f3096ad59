//! The calls of `lsm-tree` whose types depend on its features. Any crate in a program can enable those,
//! and `cfg` cannot see them, so traits choose between the variants.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use byteview::ByteView;
use lsm_tree::{
    AbstractTree, AnyTree, Cache, Checksum, DescriptorTable, Result, SeqNo, Table, TreeId,
};

/// The bytes inside a [`Slice`](lsm_tree::Slice), which can be cut without a copy.
pub(super) type Shared = <lsm_tree::Builder as Build>::Shared;

/// The constructor of [`lsm_tree::Builder`], which is another type with `bytes_1`.
pub(super) trait Build {
    type Shared;

    fn joined(first: &[u8], second: &[u8]) -> Self::Shared;
}

impl Build for byteview::Builder {
    type Shared = ByteView;

    #[inline]
    fn joined(first: &[u8], second: &[u8]) -> ByteView {
        ByteView::fused(first, second)
    }
}

impl Build for BytesMut {
    type Shared = Bytes;

    fn joined(first: &[u8], second: &[u8]) -> Bytes {
        [first, second].concat().into()
    }
}

type Files = Option<Arc<DescriptorTable>>;

/// Opens a table for `tree`, without keeping its index or filter in memory.
pub(super) fn open_table(
    tree: &AnyTree,
    path: &Path,
    sum: Checksum,
    files: Files,
) -> Result<Table> {
    Recover::open(
        Table::recover,
        (path.into(), sum, tree.id(), Arc::clone(&tree.tree_config().cache), files),
    )
}

type Arguments = (PathBuf, Checksum, TreeId, Arc<Cache>, Files);

/// [`Table::recover`], which has an `Extra` parameter with `metrics`.
trait Recover<Extra> {
    fn open(self, arguments: Arguments) -> Result<Table>;
}

impl<F> Recover<()> for F
where
    F: Fn(PathBuf, Checksum, SeqNo, TreeId, Arc<Cache>, Files, bool, bool) -> Result<Table>,
{
    fn open(self, (path, sum, tree, cache, files): Arguments) -> Result<Table> {
        self(path, sum, 0, tree, cache, files, false, false)
    }
}

impl<F, M: Default> Recover<Arc<M>> for F
where
    F: Fn(PathBuf, Checksum, SeqNo, TreeId, Arc<Cache>, Files, bool, bool, Arc<M>) -> Result<Table>,
{
    fn open(self, (path, sum, tree, cache, files): Arguments) -> Result<Table> {
        self(path, sum, 0, tree, cache, files, false, false, Arc::default())
    }
}
