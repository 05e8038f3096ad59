//! [`Authority`]: a key that signs certificates.

use std::path::Path;
use std::time::Duration;

use rcgen::ExtendedKeyUsagePurpose::{ClientAuth, ServerAuth};
use rcgen::{
    BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair, KeyUsagePurpose,
    date_time_ymd,
};
use rustls_pki_types::CertificateDer;
use rustls_pki_types::pem::PemObject as _;

use super::directory::PemFile;
use super::holder::{Holder, Role};
use crate::CtlError;
use crate::date::unix_ms;

/// The days for which an authority is valid.
pub(super) const AUTHORITY_DAYS: u64 = 3650;

const DAY_S: u64 = 86_400;

pub(super) struct Authority {
    issuer: Issuer<'static, KeyPair>,
    pub(super) certificate: PemFile,
}

impl Authority {
    /// Returns the files `NAME.crt` and `NAME.key` of a new authority.
    pub(super) fn generate(name: &str) -> Result<[PemFile; 2], CtlError> {
        let key = KeyPair::generate().map_err(failed)?;
        let params = authority_params(&common_name(name, &key));
        let certificate = params.self_signed(&key).map_err(failed)?;
        Ok(PemFile::pair(name, certificate.pem(), key.serialize_pem()))
    }

    /// Reads the files of [`Authority::generate`] from `dir`.
    pub(super) fn read(dir: &Path, name: &str) -> Result<Self, CtlError> {
        let certificate = PemFile::read(dir, format!("{name}.crt"))?;
        let key_file = PemFile::read(dir, format!("{name}.key"))?;
        let key = KeyPair::from_pem(&key_file.text)
            .map_err(|_| CtlError::file(&dir.join(&key_file.name), "expected a PEM private key"))?;

        // A certificate names its issuer, so signing under another name would give one that no
        // node accepts. While a cluster changes its authority, the file has several certificates.
        let common_name = common_name(name, &key);
        let has_name = |der: CertificateDer<'_>| {
            der.windows(common_name.len()).any(|bytes| bytes == common_name.as_bytes())
        };
        if !CertificateDer::pem_slice_iter(certificate.text.as_bytes()).flatten().any(has_name) {
            let reason = format!("`coraclectl certs` did not create it for {}", key_file.name);
            return Err(CtlError::file(&dir.join(&certificate.name), reason));
        }
        Ok(Self { issuer: Issuer::new(authority_params(&common_name), key), certificate })
    }

    /// Returns the files `tls.crt` and `tls.key` for `holder`.
    pub(super) fn issue(&self, holder: &Holder, days: u64) -> Result<[PemFile; 2], CtlError> {
        let mut params = params(&holder.name, days);
        params.subject_alt_names.clone_from(&holder.alternative_names);
        params.is_ca = IsCa::ExplicitNoCa;
        params.use_authority_key_identifier_extension = true;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = match holder.role {
            Role::Node => vec![ServerAuth, ClientAuth],
            Role::Operator | Role::App => vec![ClientAuth],
        };
        let key = KeyPair::generate().map_err(failed)?;
        let certificate = params.signed_by(&key, &self.issuer).map_err(failed)?;
        Ok(PemFile::pair("tls", certificate.pem(), key.serialize_pem()))
    }
}

/// Derives the name of an authority from its key, so that no two authorities share a name.
fn common_name(name: &str, key: &KeyPair) -> String {
    let id = CertificateParams::default().key_identifier(key);
    let hex: String = id.iter().take(8).map(|byte| format!("{byte:02x}")).collect();
    format!("coracle-{name}-{hex}")
}

fn authority_params(common_name: &str) -> CertificateParams {
    let mut params = params(common_name, AUTHORITY_DAYS);
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
    params
}

fn params(common_name: &str, days: u64) -> CertificateParams {
    let now = date_time_ymd(1970, 1, 1) + Duration::from_millis(unix_ms());
    let mut params = CertificateParams::default();
    params.distinguished_name.push(DnType::CommonName, common_name);
    // The clock of a node may be behind that of this machine.
    params.not_before = now - Duration::from_secs(DAY_S);
    params.not_after = now + Duration::from_secs(days * DAY_S);
    params
}

fn failed(error: rcgen::Error) -> CtlError {
    CtlError::Unfit(format!("cannot create a certificate: {error}"))
}
