//! The rows of tables.

pub mod row_map;
