//! Requests to a core. Tasks on the core, other threads and embedding programs share one [command]
//! type.

pub(crate) mod command;
pub(crate) mod command_queue;
pub(crate) mod events;
pub(crate) mod handle;
pub(crate) mod local_reads;
pub(crate) mod mailbox;
pub(crate) mod metrics;
pub(crate) mod remote;
pub(crate) mod settings;
pub(crate) mod status;
pub(crate) mod trace;
