//! The user that a connection is logged in as.

use std::cell::{Cell, RefCell};
use std::sync::Arc;

use aws_lc_rs::digest::{SHA256, digest};
use bytes::Buf;
use coracle::sessions::Owner;

use super::directory::{Outcome, Users};
use super::user::{DEFAULT, User};
use crate::commands::{AclError, CommandError, Spec};
use crate::resp::Args;

/// Login state of a connection.
#[derive(Default)]
pub(crate) struct Login {
    user: RefCell<Option<Arc<User>>>,
    is_unrestricted: Cell<bool>,
    /// Whether the user's permissions have changed since `MULTI`.
    pub(crate) has_changed: Cell<bool>,
    /// Result of the user lookup or change that the current command submitted to the directory.
    pub(crate) outcome: Cell<Option<Box<Outcome>>>,
}

impl Login {
    /// Resets the login to the state of a new connection.
    pub(crate) fn reset(&self, users: &Users) {
        self.set(users.anonymous().cloned());
    }

    /// Applies the user's current permissions. Returns `false` if the user has been deleted.
    pub(crate) fn refresh(&self, users: &Users) -> bool {
        let Some(old) = self.user.borrow().clone() else { return true };
        let new = users.get(old.name.as_bytes()).filter(|new| new.created == old.created);
        if new.is_none_or(|new| (&new.keys, &new.commands) != (&old.keys, &old.commands)) {
            self.has_changed.set(true);
        }
        self.set(new.cloned());
        new.is_some()
    }

    pub(crate) fn set(&self, user: Option<Arc<User>>) {
        self.is_unrestricted.set(user.as_ref().is_some_and(|user| user.is_unrestricted()));
        self.user.replace(user);
    }

    pub(crate) fn is_missing(&self) -> bool {
        self.user.borrow().is_none()
    }

    pub(crate) fn name(&self) -> String {
        self.user.borrow().as_ref().map_or(DEFAULT, |user| &user.name).to_owned()
    }

    /// Returns the owner ID for sessions that this user opens. The ID is stored in the log, so the
    /// formula must not change.
    pub(crate) fn owner(&self) -> Owner {
        let hash = digest(&SHA256, self.name().as_bytes());
        Owner::new(hash.as_ref().get_u64_le())
    }

    #[inline]
    pub(crate) fn check(&self, spec: &'static Spec, args: Args<'_>) -> Result<(), CommandError> {
        if self.is_unrestricted.get() {
            return Ok(());
        }
        match &*self.user.borrow() {
            Some(user) => Ok(user.check(spec, args)?),
            None if spec.needs_login() => Err(AclError::NotLoggedIn.into()),
            None => Ok(()),
        }
    }
}
