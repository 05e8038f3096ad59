//! ACL errors. No message quotes a rule that could be a password.

use thiserror::Error;

use crate::limits::{USER_BYTES_MAX, USERS_BYTES_MAX};

/// An ACL error. It displays as the error reply, including the error code.
#[derive(Clone, Debug, Error, PartialEq, Eq)]
pub enum AclError {
    #[error("NOAUTH Authentication required.")]
    NotLoggedIn,
    #[error("NOPERM User {user} has no permissions to run the '{command}' command")]
    Command { user: String, command: String },
    #[error("NOPERM User {user} has no permissions to access the '{key}' key")]
    Key { user: String, key: String },
    #[error("NOPERM the rights of the user have changed since MULTI; nothing was done")]
    ChangedInTransaction,
    #[error("ERR Error in ACL rule {number}: {reason}")]
    Rule { number: usize, reason: String },
    #[error("ERR a user name must be text without spaces")]
    Name,
    #[error("ERR the rules of a user may take {USER_BYTES_MAX} bytes")]
    UserTooLarge,
    #[error("ERR the rules of all users together may take {USERS_BYTES_MAX} bytes; delete some")]
    TooManyUsers,
    #[error(
        "ERR user '{0}' belongs to the configuration of the nodes: change it with --requirepass-file or --acl-file"
    )]
    Configured(String),
    #[error("ERR Unknown category '{0}'")]
    Category(String),
    #[error("TRYAGAIN the users are stored in shard 0, which is not available: {0}")]
    Unavailable(String),
    #[error("TRYAGAIN too many logins and changes of users are under way")]
    Busy,
    #[error("{0}")]
    Upgrade(String),
    #[error("UNKNOWN the change may have been made or not; look with ACL LIST")]
    OutcomeUnknown,
}
