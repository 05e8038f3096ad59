//! Requests to a core. Other threads send a `Command`. Tasks on the core send a
//! `Request`, which can wrap a `Command`.

pub mod backup;
pub(crate) mod balancer;
pub(crate) mod calls;
pub(crate) mod command;
pub(crate) mod command_queue;
pub mod courier;
pub(crate) mod created;
pub(crate) mod events;
pub(crate) mod gather;
pub(crate) mod handle;
pub(crate) mod local_reads;
pub(crate) mod mailbox;
pub(crate) mod metrics;
pub(crate) mod refusals;
pub(crate) mod remote;
pub(crate) mod settings;
pub(crate) mod status;
pub(crate) mod trace;
