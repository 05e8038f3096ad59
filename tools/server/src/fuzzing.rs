//! Gives the fuzz targets access to private parsers. This may change in any release.

use super::acl::Table;

/// Parses an ACL file, and returns its users in their stored form.
#[must_use]
pub fn encode_acl_file(text: &str) -> Option<String> {
    Table::configured(Some(text), None).ok()?.encode().ok()
}

/// Decodes stored users, and encodes them again.
#[must_use]
pub fn reencode_users(stored: &[u8]) -> Option<String> {
    Table::decode(stored).ok()?.encode().ok()
}
