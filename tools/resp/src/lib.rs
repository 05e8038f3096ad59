//! A small blocking client for servers that speak RESP, the protocol of Redis.
//!
//! [`resp`] encodes commands and parses replies, [`connection`] sends them over TCP, and [`slots`]
//! reads which node of a cluster owns which keys. This crate does not depend on Coracle.

pub mod connection;
pub mod resp;
pub mod slots;
