//! Translates TLS errors into messages that say which side needs to change what.

use std::io;

use rustls::{AlertDescription as Alert, CertificateError as Certificate, Error};

pub(super) fn explain(error: &Error) -> io::Error {
    let refused = |why| format!("the other side refuses our certificate: {why}");
    let text = match error {
        Error::NoCertificatesPresented => "the other side has shown no certificate".to_owned(),
        Error::InvalidCertificate(flaw) => {
            format!("the certificate of the other side {}", flaw_of(flaw))
        }
        Error::AlertReceived(Alert::CertificateRequired) => {
            "the other side demands a certificate, but none is configured".to_owned()
        }
        Error::AlertReceived(Alert::UnknownCA | Alert::DecryptError) => {
            refused("it is from an authority that is not trusted there")
        }
        Error::AlertReceived(Alert::CertificateExpired) => {
            refused("it has expired or is not valid yet")
        }
        Error::AlertReceived(Alert::BadCertificate) => refused("it may be for another host"),
        Error::AlertReceived(Alert::UnsupportedCertificate) => {
            refused("check its extended key usage")
        }
        Error::InvalidMessage(_) => "the other side does not speak TLS on this port".to_owned(),
        other => other.to_string(),
    };
    io::Error::new(io::ErrorKind::PermissionDenied, format!("TLS: {text}"))
}

/// Describes a certificate error, as the predicate of a sentence about the certificate.
pub(super) fn flaw_of(flaw: &Certificate) -> String {
    match flaw {
        Certificate::UnknownIssuer | Certificate::BadSignature => {
            "is from an authority that is not trusted".to_owned()
        }
        Certificate::Expired | Certificate::ExpiredContext { .. } => "has expired".to_owned(),
        Certificate::NotValidYet | Certificate::NotValidYetContext { .. } => {
            "is not valid yet; check the clocks".to_owned()
        }
        Certificate::NotValidForNameContext { expected, .. } => {
            format!(
                "is not valid for the host {}, which must be among its subject alternative names",
                expected.to_str()
            )
        }
        // rustls has no dedicated variants for these two errors, and `openssl` produces both by
        // default.
        Certificate::Other(other)
            if matches!(other.0.downcast_ref(), Some(webpki::Error::CaUsedAsEndEntity)) =>
        {
            "is a CA certificate; use a certificate issued by the CA".to_owned()
        }
        Certificate::Other(other)
            if matches!(other.0.downcast_ref(), Some(webpki::Error::UnsupportedCertVersion)) =>
        {
            "uses X.509 version 1; issue it with a subject alternative name".to_owned()
        }
        other => format!("is not valid: {other}"),
    }
}

pub(crate) fn closed_in_handshake() -> io::Error {
    io::Error::new(
        io::ErrorKind::UnexpectedEof,
        "TLS: the other side closed the connection during the handshake; does it use TLS?",
    )
}
