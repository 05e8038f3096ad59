//! The simulated disk: in-memory files with the faults that a log meets on real disks.
//!
//! A [`SimDevice`] is the disk of a node. [`SimDevice::disk`] returns the directory of one core, on
//! which [`coracle_wal::Wal`] operates. The cores share latency, stalls, capacity and crashes.
//!
//! # Content
//! Every file has two versions: the **durable** content, and the content that readers see, which
//! adds later changes that are only in the **cache**. Changes to content, sizes and names are
//! tracked separately. An operation takes effect at the instant it completes, and operations
//! complete in any order, even writes to the same file:
//!
//! * `write_at`, `allocate`, `open` of a new file, `rename` and `remove` change only the cache.
//! * `write_durable` makes its own bytes durable, and the size up to their end, but nothing else.
//! * `sync` makes durable all changes to the file's content and size that had completed when the
//!   sync was submitted, but no later ones.
//! * `sync_dir` does the same for names. A file without a durable name is lost even if its content
//!   is durable.
//!
//! Data never becomes durable earlier than required. "Durable" means certain to survive a power cut
//! at this instant, and the checks verify every promise against this state
//! ([`SimDisk::read_durable`], [`SimDisk::drain_durable`]). A power cut may keep more.
//!
//! # Background behavior ([`DiskWeather`], fixed for each seed)
//! Operations have latency with jitter, rare long stalls and a shared throughput limit. Transfers
//! may be short (writes at a multiple of 512 bytes, reads at a block boundary), or fail without
//! effect with `WouldBlock` or `Interrupted`. A short durable write makes nothing durable.
//!
//! # Faults injected by the plan
//! * [`SimDevice::fail`]: operations of some kinds fail a given number of times, or until
//!   [`SimDevice::heal`]. A failed write may have partly reached the cache. A later sync succeeds,
//!   but does not persist the data of a failed write or a failed sync, although some of that data
//!   may be durable by chance. [`FailedSync`] determines what readers see afterwards. A new process
//!   sees the device's content unless [`DiskWeather::page_cache`] is set.
//! * [`SimDevice::set_capacity`]: files cannot grow beyond the capacity. [`SimDevice::stall`]: no
//!   operation completes for a while. [`SimDevice::set_lying`]: flushes succeed but do nothing, and
//!   a later real flush persists the data.
//! * [`SimDevice::crash_process`]: operations in flight take effect fully, partly or not at all.
//!   They do so immediately, because the kernel holds the directory lock until it has finished
//!   them. The cache survives.
//! * [`SimDevice::power_cut`]: each non-durable change, including operations in flight, is kept,
//!   lost, or torn into pages or 512-byte sectors of which any subset survives. With
//!   [`DiskWeather::garbage`], a torn sector may hold random bytes. Changes to sizes and names are
//!   decided independently of the content, and only changes to the same name depend on each other.
//!   One power cut in ten keeps everything, and one in ten keeps nothing.
//! * Damage to durable data: [`SimDisk::rot`], [`SimDisk::make_unreadable`],
//!   [`SimDisk::make_stale`], [`SimDisk::misdirect_next_write`], [`SimDisk::lose_next_write`].
//!   Damage happens only on request, because the caller must keep count of the intact copies.
//!   [`SimDevice::drain_damage`] reports what was hit.
//!
//! # Not modelled
//! Files that shrink, corrupted names, repeated reads that return different content, and a
//! directory that turns read-only.

mod crash;
mod damage;
mod device;
mod effects;
mod image;
mod names;
mod node;
mod ops;
#[cfg(test)]
mod tests;
#[cfg(test)]
mod wal_tests;
mod watch;
mod weather;

pub use damage::{Damage, DamageKind};
pub use device::{DiskError, OpKind, SimDevice};
pub use image::SECTOR_BYTES;
pub use ops::{SimDisk, SimFile};
pub use watch::DurableChange;
pub use weather::{DiskWeather, FailedSync, Latency};
