//! Certificates for tests, as files `NAME.crt` and `NAME.key`.

use std::time::Duration;

use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, DnType, IsCa, KeyPair, date_time_ymd,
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

    pub fn issue_until(&self, site: &Site, name: &str, host: &str, year: i32) {
        let unix_s = date_time_ymd(year, 1, 1).unix_timestamp();
        self.issue_until_unix_s(site, name, host, unix_s as u64);
    }

    pub fn issue_until_unix_s(&self, site: &Site, name: &str, host: &str, unix_s: u64) {
        let (mut params, key) =
            (CertificateParams::new([host.to_owned()]).unwrap(), KeyPair::generate().unwrap());
        params.not_after = date_time_ymd(1970, 1, 1) + Duration::from_secs(unix_s);
        params.use_authority_key_identifier_extension = true;
        site.write(&format!("{name}.crt"), params.signed_by(&key, &self.0).unwrap().pem());
        site.write(&format!("{name}.key"), key.serialize_pem());
    }
}
