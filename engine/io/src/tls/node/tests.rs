//! Tests of which files a node loads, with a clock that the tests set.
#![allow(clippy::unwrap_used)]

use rcgen::ExtendedKeyUsagePurpose::{ClientAuth, ServerAuth};
use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, ExtendedKeyUsagePurpose, IsCa, KeyPair,
    date_time_ymd,
};

use super::*;
use crate::tls::connector;
use crate::tls::validity::Validity;

type Authority = CertifiedIssuer<'static, KeyPair>;
/// A certificate and its key, in PEM format.
type Identity = [String; 2];

fn year(year: i32) -> u64 {
    date_time_ymd(year, 1, 1).unix_timestamp().cast_unsigned()
}

fn authority_params(name: &str, until: i32) -> CertificateParams {
    let mut params = CertificateParams::default();
    params.distinguished_name.push(rcgen::DnType::CommonName, name);
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.not_after = date_time_ymd(until, 1, 1);
    params
}

/// Creates an authority. All have the same name, as when the manual is followed twice.
fn authority(until: i32) -> Authority {
    Authority::self_signed(authority_params("ca", until), KeyPair::generate().unwrap()).unwrap()
}

fn issue(
    ca: &Authority,
    hosts: &str,
    [from, until]: [i32; 2],
    usage: &[ExtendedKeyUsagePurpose],
) -> Identity {
    let hosts = Vec::from_iter(hosts.split(' ').map(String::from));
    let (mut params, key) = (CertificateParams::new(hosts).unwrap(), KeyPair::generate().unwrap());
    (params.not_before, params.not_after) = (date_time_ymd(from, 1, 1), date_time_ymd(until, 1, 1));
    params.extended_key_usages = usage.to_vec();
    [params.signed_by(&key, ca).unwrap().pem(), key.serialize_pem()]
}

const HOSTS: &str = "client peer admin";

fn good(ca: &Authority, until: i32) -> Identity {
    issue(ca, HOSTS, [2020, until], &[])
}

/// A started node, in the year 2030.
struct Node {
    dir: tempfile::TempDir,
    tls: NodeTls,
    loader: Loader,
    watcher: Watcher,
    now: u64,
}

impl Node {
    fn start(ca: &str, [cert, key]: &Identity, configure: impl Fn(&mut TlsConfig)) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let [cert, key, ca] = [("cert", &**cert), ("key", key), ("ca", ca)].map(|(name, text)| {
            std::fs::write(dir.path().join(name), text).unwrap();
            dir.path().join(name)
        });
        let mut config = TlsConfig::new(cert, key, ca);
        configure(&mut config);
        let hosts =
            Hosts { client: "client".into(), peer: "peer".into(), admin: Some("admin".into()) };
        let (mut loader, now) = (Loader::new(&config, hosts, false), year(2030));
        Self { dir, watcher: loader.watcher(), tls: loader.start(now).unwrap(), loader, now }
    }

    /// Writes files, and returns the reason if the node rejects them.
    fn write(&mut self, files: &[(&str, &str)]) -> Option<String> {
        for (name, text) in files {
            std::fs::write(self.dir.path().join(name), text).unwrap();
        }
        for _ in 0..2 {
            self.loader.poll(&mut self.watcher, self.tls.state.as_ref().unwrap(), self.now);
        }
        self.tls.rejected().map(|error| error.reason)
    }

    fn replace(&mut self, [cert, key]: &Identity) -> Option<String> {
        self.write(&[("cert", cert), ("key", key)])
    }

    fn expiries(&self) -> Vec<(&str, u64)> {
        self.tls.expiries().iter().map(|expiry| (expiry.role, expiry.unix_s)).collect()
    }

    fn warnings(&self) -> String {
        self.tls.state.as_ref().unwrap().in_use.load().findings.warnings(self.now).join("\n")
    }
}

fn clients_only(tls: &mut TlsConfig) {
    (tls.peers, tls.admin) = (TlsMode::Off, TlsMode::Off);
}

fn without_ca(tls: &mut TlsConfig) {
    clients_only(tls);
    tls.ca = None;
}

#[test]
fn a_bad_certificate_does_not_replace_a_good_one() {
    let ca = authority(2090);
    let modes: [fn(&mut TlsConfig); 3] = [|_| {}, clients_only, without_ca];
    // The last column is the number of modes in which the flaw matters.
    for (bad, reason, matters) in [
        (good(&ca, 2029), "has expired (at 2029-01-01T00:00:00Z)", 3),
        (issue(&ca, HOSTS, [2031, 2040], &[]), "is not valid before 2031-01-01", 3),
        (issue(&ca, "peer admin", [2020, 2040], &[]), "the host client", 3),
        (issue(&ca, "client admin", [2020, 2040], &[]), "the host peer", 1),
        (issue(&ca, "client peer", [2020, 2040], &[]), "the host admin", 1),
        (issue(&ca, HOSTS, [2020, 2040], &[ClientAuth]), "usage serverAuth", 3),
        (issue(&ca, HOSTS, [2020, 2040], &[ServerAuth]), "usage clientAuth", 1),
        (good(&authority(2090), 2040), "is not from an authority in", 2),
        ([ca.pem(), ca.key().serialize_pem()], "is a CA certificate", 3),
    ] {
        for (index, mode) in modes.into_iter().enumerate() {
            let mut node = Node::start(&ca.pem(), &good(&ca, 2035), mode);
            assert_eq!(node.warnings(), "");
            let rejected = node.replace(&bad);
            assert_eq!(rejected.is_some(), index < matters, "{reason}, {index}: {rejected:?}");
            assert_eq!(node.expiries()[0].1 == year(2035), index < matters);
            assert!(rejected.as_ref().is_none_or(|text| text.contains(reason)), "{rejected:?}");
        }
        let warnings = Node::start(&ca.pem(), &bad, modes[0]).warnings();
        assert_eq!(warnings.contains(reason), reason != "the host admin", "{warnings}");
    }
}

#[test]
fn a_flawed_certificate_can_be_renewed_but_not_made_worse() {
    let ca = authority(2090);
    let elsewhere = |until| issue(&ca, "other", [2020, until], &[]);
    let mut node = Node::start(&ca.pem(), &elsewhere(2035), |_| {});
    assert_eq!(node.replace(&elsewhere(2036)), None);
    assert!(node.replace(&elsewhere(2029)).unwrap().contains("has expired"));
    assert_eq!(node.replace(&good(&ca, 2037)), None);

    assert!(node.replace(&elsewhere(2040)).is_some());
    node.now = year(2038);
    assert_eq!((node.write(&[]), node.expiries()[0].1), (None, year(2040)));
}

#[test]
fn a_certificate_is_loaded_when_it_becomes_valid() {
    let ca = authority(2090);
    let mut node = Node::start(&ca.pem(), &good(&ca, 2035), |_| {});
    node.now = year(2031) - 1;
    assert!(node.replace(&issue(&ca, HOSTS, [2031, 2040], &[])).is_some());
    node.now += 1;
    assert_eq!((node.write(&[]), node.expiries()[0].1), (None, year(2040)));
}

#[test]
fn the_authority_changes_in_any_order_of_files() {
    let (old, new) = (authority(2036), authority(2090));
    let [cert, key] = good(&new, 2040);
    let appended = format!("{}\u{feff}{}", old.pem().trim_end(), new.pem());
    for ca in [appended, new.pem()] {
        let files = [("ca", &*ca), ("cert", &cert), ("key", &key)];
        for order in [[0, 1, 2], [0, 2, 1], [1, 0, 2], [1, 2, 0], [2, 0, 1], [2, 1, 0]] {
            let mut node = Node::start(&old.pem(), &good(&old, 2035), |_| {});
            for index in order {
                assert_eq!(node.expiries(), [("node", year(2035)), ("ca", year(2036))]);
                node.write(&[files[index]]);
            }
            assert_eq!(node.expiries(), [("node", year(2040)), ("ca", year(2090))]);
            assert!(node.write(&[("ca", &old.pem())]).unwrap().contains("not from an authority"));
            assert_eq!(node.write(&[("ca", &new.pem())]), None);
        }
    }
}

#[test]
fn expiries_cover_the_certificates_that_are_needed() {
    let (root, key) = (authority(2090), KeyPair::generate().unwrap());
    let middle = Authority::signed_by(authority_params("middle", 2033), key, &root).unwrap();
    let [cert, key] = good(&middle, 2040);
    let (apps, old) = (tempfile::NamedTempFile::new().unwrap(), authority(2025).pem());
    std::fs::write(&apps, authority(2060).pem() + &old).unwrap();
    let chain = [cert + &middle.pem() + &old, key];
    let mut node = Node::start(&(root.pem() + &old), &chain, |tls| {
        tls.client_ca = Some(apps.path().to_owned());
    });
    let expected = [("node", year(2033)), ("ca", year(2090)), ("client_ca", year(2060))];
    assert_eq!((node.expiries(), node.warnings()), (expected.to_vec(), String::new()));

    std::fs::write(&apps, old).unwrap();
    assert!(node.write(&[]).unwrap().contains("the authority has expired"));
}

#[test]
fn a_file_that_no_port_needs_may_be_invalid() {
    let ca = authority(2090);
    let mut node = Node::start("invalid", &good(&ca, 2035), clients_only);
    assert_eq!(node.replace(&good(&ca, 2040)), None);
    assert_eq!(node.expiries(), [("node", year(2040))]);

    let expired = authority(2025);
    let mut node = Node::start(&expired.pem(), &good(&expired, 2035), clients_only);
    assert_eq!(node.expiries(), [("node", year(2035))]);
    std::fs::remove_file(node.dir.path().join("ca")).unwrap();
    assert_eq!(node.replace(&good(&ca, 2040)), None);
}

#[test]
fn an_expired_intermediate_certificate_is_rejected() {
    let (root, key) = (authority(2090), KeyPair::generate().unwrap());
    let middle = Authority::signed_by(authority_params("middle", 2025), key, &root).unwrap();
    let mut node = Node::start(&root.pem(), &good(&root, 2035), |_| {});
    for issued in [2020, 2027] {
        let [cert, key] = issue(&middle, HOSTS, [issued, 2040], &[]);
        let rejected = node.replace(&[cert + &middle.pem(), key]);
        assert!(rejected.unwrap().contains("has expired (at 2025"), "{issued}");
    }
}

#[test]
fn an_expired_root_at_the_end_of_a_public_bundle_is_ignored() {
    let (ca, old) = (authority(2090), authority(2025).pem());
    let bundle = |[cert, key]: Identity| [cert + &old, key];
    let mut node = Node::start("", &bundle(good(&ca, 2035)), without_ca);
    assert_eq!((node.expiries(), node.warnings()), (vec![("node", year(2035))], String::new()));
    assert!(node.replace(&bundle(good(&ca, 2029))).unwrap().contains("has expired"));
    assert_eq!(node.replace(&bundle(good(&ca, 2040))), None);
}

#[test]
fn a_connector_does_not_replace_a_valid_certificate_with_an_expired_one() {
    let ca = authority(2090);
    let node = Node::start(&ca.pem(), &good(&ca, 2021), |_| {});
    let [ca, identity @ ..] = ["ca", "cert", "key"].map(|name| node.dir.path().join(name));
    let load = |in_use| connector::load(&ca, Some(&identity), in_use);
    let (_, expired) = load(None).unwrap();
    assert!(load(expired).is_ok());
    assert!(load(Some(Validity::of(&[]))).unwrap_err().reason.contains("has expired"));
}

#[test]
fn damaged_certificates_cause_no_panic() {
    let intact = authority(2090).der().to_vec();
    let always = Validity::of(&[]);
    for at in 0..intact.len() {
        assert_eq!(Validity::of(&[intact[..at].into()]), always);
        for byte in [0, 0x30, 0x84, 0xff] {
            let mut damaged = intact.clone();
            damaged[at] = byte;
            assert!(Validity::of(&[damaged.into()]).until <= always.until);
        }
    }
}
