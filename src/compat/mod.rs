//! Superseded names, and conversions for released types that cannot grow.
//!
//! Other modules name this one only to re-export an item at its released path.

pub(crate) mod session_client;

use coracle_engine::transport::members::MemberTable;
use coracle_engine::versions::Refusal;

use crate::client::ClientError;
// A type alias would not allow importing the variants.
pub use crate::node::config::DetectorKind as FailureDetector;
use crate::node::stored_node::StoredNode;

impl ClientError {
    /// Returns the reason if the leader's [check](crate::versions::Schema::check) kept the command
    /// out of the log.
    #[must_use]
    pub fn refusal(&self) -> Option<Refusal> {
        let Self::Rejected(reason) = self else { return None };
        Refusal::parse(reason)
    }
}

impl StoredNode {
    /// Former name of [`Self::member_table`].
    #[deprecated = "renamed to member_table"]
    #[doc(hidden)]
    #[must_use]
    pub fn book(&self) -> &MemberTable {
        self.member_table()
    }
}
