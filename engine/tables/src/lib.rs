//! The rows of tables.

pub mod row_log;
pub mod row_map;
