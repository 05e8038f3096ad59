//! The errors that end a run.

use crate::workload::Key;

pub type Result<T, E = Error> = std::result::Result<T, E>;

#[derive(Debug, thiserror::Error)]
pub enum Error {
    #[error("key {} was not found; load at least --records records first", .0.escape_ascii())]
    Missing(Key),
    #[error(transparent)]
    Io(#[from] std::io::Error),
    #[error(transparent)]
    Fjall(#[from] fjall::Error),
    #[error(transparent)]
    Lsm(#[from] lsm_tree::Error),
    #[error("a flush or a compaction failed: {0}")]
    Background(std::sync::Arc<lsm_tree::Error>),
    #[error(transparent)]
    Redb(#[from] redb::Error),
    #[error(transparent)]
    Etcd(#[from] etcd_client::Error),
}
