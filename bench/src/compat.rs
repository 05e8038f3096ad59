//! Decodes the error replies for which released servers have no code.

/// Returns true if `error` is the reply of a TLS port to a plain-text connection.
pub(crate) fn requires_tls(error: &str) -> bool {
    error.contains("requires TLS")
}
