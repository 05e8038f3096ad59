//! Certificates for tests, as files `NAME.crt` and `NAME.key`.

use std::time::Duration;

use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair, SanType,
    date_time_ymd,
};

use crate::operations::site::Site;

pub struct Authority(CertifiedIssuer<'static, KeyPair>);

impl Authority {
    pub fn new(site: &Site, name: &str) -> Self {
        let mut params = CertificateParams::default();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.key_usages.push(rcgen::KeyUsagePurpose::KeyCertSign);
        params.distinguished_name.push(DnType::CommonName, name);
        let issuer = CertifiedIssuer::self_signed(params, KeyPair::generate().unwrap()).unwrap();
        site.write(&format!("{name}.crt"), issuer.pem());
        Self(issuer)
    }

    pub fn issue(&self, site: &Site, name: &str, host: &str) {
        self.issue_until(site, name, host, 4000);
    }

    /// Issues a certificate for the site's host, with these `coracle:` rights.
    pub fn issue_with(&self, site: &Site, name: &str, rights: &[&str]) {
        let mut params = CertificateParams::new([site.host.to_owned()]).unwrap();
        let uri = |right| SanType::URI(format!("coracle:{right}").try_into().unwrap());
        params.subject_alt_names.extend(rights.iter().map(uri));
        self.sign(site, name, params);
    }

    pub fn issue_until(&self, site: &Site, name: &str, host: &str, year: i32) {
        let unix_s = date_time_ymd(year, 1, 1).unix_timestamp();
        self.issue_until_unix_s(site, name, host, unix_s as u64);
    }

    pub fn issue_until_unix_s(&self, site: &Site, name: &str, host: &str, unix_s: u64) {
        let mut params = CertificateParams::new([host.to_owned()]).unwrap();
        params.not_after = date_time_ymd(1970, 1, 1) + Duration::from_secs(unix_s);
        self.sign(site, name, params);
    }

    fn sign(&self, site: &Site, name: &str, mut params: CertificateParams) {
        let key = KeyPair::generate().unwrap();
        params.use_authority_key_identifier_extension = true;
        site.write(&format!("{name}.crt"), params.signed_by(&key, &self.0).unwrap().pem());
        site.write(&format!("{name}.key"), key.serialize_pem());
    }
}
