//! Black-box tests of storing, receiving, reading and removing snapshot files, on the in-memory
//! disk with crashes and faults.

mod crash;
mod damage;
mod faults;
mod lifecycle;
mod random;
mod support;
