//! The rows of tables.

pub mod row_buffer;
pub mod row_log;
pub mod row_map;
