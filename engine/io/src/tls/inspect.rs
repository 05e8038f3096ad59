//! Finds the reasons why others would refuse a node's certificate, at startup and at each reload.
//!
//! A node starts despite any flaw, with a warning. A reload must not add a flaw to those of the
//! files in use, so a flawed certificate can still be renewed.

use std::time::Duration;

use rustls::client::verify_server_cert_signed_by_trust_anchor;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::{CertificateError as Certificate, Error, RootCertStore};

use super::expiry::Expiry;
use super::explain::flaw_of;
use super::load::{Authorities, is_valid_for, verifier};
use super::provider::provider;
use super::validity::{Validity, date};
use super::{TlsConfig, TlsMode};
use crate::credentials::CredentialsError;

/// The hosts at which others reach a node.
pub struct Hosts {
    /// The host for clients.
    pub client: String,
    /// The host for other nodes.
    pub peer: String,
    /// The host on which the admin port listens, if there is one.
    pub admin: Option<String>,
}

/// The check that a flaw fails.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Check {
    Expired,
    NotValidYet,
    /// The expiry of the authorities with this role.
    AuthorityExpired(&'static str),
    Authority,
    ServerUsage,
    ClientUsage,
    /// Any other check of rustls.
    Other,
    PeerHost,
    ClientHost,
    AdminHost,
}

type Flaw = (Check, CredentialsError);

/// The result of inspecting a node's files.
#[derive(Debug)]
pub(super) struct Findings {
    pub(super) expiries: Vec<Expiry>,
    tls: TlsConfig,
    validity: Validity,
    /// The flaws that do not depend on the time.
    lasting: Vec<Flaw>,
}

impl Findings {
    /// Inspects a node's `chain`, which must not be empty.
    pub(super) fn of(
        tls: &TlsConfig,
        hosts: &Hosts,
        chain: &[CertificateDer<'_>],
        ca: Option<&Authorities>,
        [client_ca, app_ca]: [Option<&Authorities>; 2],
    ) -> Self {
        // Ignore certificates at the end of the file that the path to the authority does not need.
        let trusted = ca.and_then(|ca| {
            (1..=chain.len()).map(|n| &chain[..n]).find(|part| as_server(part, &ca.store).is_ok())
        });
        // Without such a path, there is no telling which of them clients need. Public bundles often
        // end in an expired root that they do not. But a path also fails if one of its certificates
        // expired before another was issued.
        let has_expired_link = ca.filter(|_| tls.needs_ca()).is_some_and(|ca| {
            let Err(Error::InvalidCertificate(cause)) = as_server(chain, &ca.store) else {
                return false;
            };
            matches!(cause, Certificate::Expired | Certificate::ExpiredContext { .. })
        });
        let untrusted = if has_expired_link { chain } else { &chain[..1] };
        let validity = Validity::of(trusted.unwrap_or(untrusted));
        let chain = trusted.unwrap_or(chain);

        let mut lasting = Vec::from_iter(flaw_of_chain(tls, chain, ca));
        for (check, mode, host) in [
            (Check::PeerHost, tls.peers, Some(&hosts.peer)),
            (Check::ClientHost, tls.clients, Some(&hosts.client)),
            (Check::AdminHost, tls.admin, hosts.admin.as_ref()),
        ] {
            if let Some(host) =
                host.filter(|host| mode != TlsMode::Off && !is_valid_for(&chain[0], host))
            {
                lasting.push(flaw(tls, check, &format!("is not valid for the host {host}")));
            }
        }

        let mut expiries =
            vec![Expiry { role: "node", file: tls.cert.clone(), unix_s: validity.until }];
        expiries.extend(ca.filter(|_| tls.needs_ca()).and_then(|ca| expiry_of("ca", ca, trusted)));
        expiries.extend(client_ca.and_then(|ca| expiry_of("client_ca", ca, None)));
        expiries.extend(app_ca.and_then(|ca| expiry_of("app_ca", ca, None)));
        Self { expiries, tls: tls.clone(), validity, lasting }
    }

    fn flaws(&self, now: u64) -> Vec<Flaw> {
        let check = if now > self.validity.until { Check::Expired } else { Check::NotValidYet };
        let own = self.validity.flaw(now).map(|text| flaw(&self.tls, check, &text));
        let authorities = self.expiries[1..].iter().filter(|ca| now > ca.unix_s).map(|ca| {
            let reason = format!("the authority has expired (at {})", date(ca.unix_s));
            (Check::AuthorityExpired(ca.role), CredentialsError::new(&ca.file, reason))
        });
        own.into_iter().chain(self.lasting.clone()).chain(authorities).collect()
    }

    /// Returns the warnings for a node that starts to use these files.
    pub(super) fn warnings(&self, now: u64) -> Vec<String> {
        let has_peers = self.tls.peers != TlsMode::Off;
        let warning = |(check, error)| match check {
            // An expired authority has its own warning, and the admin port may be reached by name.
            Check::AuthorityExpired(_) | Check::AdminHost => None,
            // Clients may trust other authorities than `ca`.
            Check::Authority if !has_peers => None,
            _ if has_peers && check != Check::ClientHost => {
                Some(format!("peers will refuse this node: {error}"))
            }
            _ => Some(format!("clients may refuse this node: {error}")),
        };
        self.flaws(now).into_iter().filter_map(warning).collect()
    }

    /// Returns a flaw, other than its dates, for which peers refuse the certificate.
    pub(super) fn objection_of_peers(&self) -> Option<CredentialsError> {
        let matters = |(check, _): &&Flaw| !matches!(check, Check::ClientHost | Check::AdminHost);
        let flaw = self.lasting.iter().find(matters).filter(|_| self.tls.peers >= TlsMode::Prefer);
        flaw.map(|(_, error)| error.clone())
    }

    /// Checks that these files may replace the files in use.
    pub(super) fn may_replace(&self, in_use: &Self, now: u64) -> Result<(), CredentialsError> {
        // Everyone refuses a certificate outside its dates, so any current one is an improvement.
        if self.validity.contains(now) && !in_use.validity.contains(now) {
            return Ok(());
        }
        let known = Vec::from_iter(in_use.flaws(now).into_iter().map(|(check, _)| check));
        let added = self.flaws(now).into_iter().find(|(check, _)| !known.contains(check));
        added.map_or(Ok(()), |(_, error)| Err(error))
    }
}

fn flaw(tls: &TlsConfig, check: Check, predicate: &str) -> Flaw {
    (check, CredentialsError::new(&tls.cert, format!("the certificate {predicate}")))
}

/// Verifies the authority and usage of `chain` as a client would, and then as a peer would.
fn flaw_of_chain(
    tls: &TlsConfig,
    chain: &[CertificateDer<'_>],
    ca: Option<&Authorities>,
) -> Option<Flaw> {
    let as_server = match ca {
        Some(ca) => as_server(chain, &ca.store),
        // rustls checks the certificate itself before it searches for the issuer.
        None => as_server(&chain[..1], &RootCertStore::empty()),
    };
    let (usage, name, error) = match as_server {
        Err(error) => (Check::ServerUsage, "serverAuth", error),
        Ok(()) => {
            let verifier = verifier(&[ca.filter(|_| tls.peers != TlsMode::Off)?], false).ok()?;
            let verified = verifier.verify_client_cert(&chain[0], &chain[1..], first_second(chain));
            (Check::ClientUsage, "clientAuth", verified.err()?)
        }
    };
    let (check, predicate) = match error {
        Error::InvalidCertificate(cause) => match cause {
            Certificate::Expired | Certificate::ExpiredContext { .. } => return None,
            Certificate::UnknownIssuer | Certificate::BadSignature => {
                (Check::Authority, format!("is not from an authority in {}", ca?.file.display()))
            }
            Certificate::InvalidPurpose | Certificate::InvalidPurposeContext { .. } => {
                (usage, format!("does not have the extended key usage {name}"))
            }
            other => (Check::Other, flaw_of(&other)),
        },
        other => (Check::Other, format!("is not valid: {other}")),
    };
    Some(flaw(tls, check, &predicate))
}

fn as_server(chain: &[CertificateDer<'_>], trusted: &RootCertStore) -> Result<(), Error> {
    verify_server_cert_signed_by_trust_anchor(
        &ParsedCertificate::try_from(&chain[0])?,
        trusted,
        &chain[1..],
        first_second(chain),
        provider().signature_verification_algorithms.all,
    )
}

/// Returns a time at which to verify `chain`, so that its dates do not hide other flaws.
fn first_second(chain: &[CertificateDer<'_>]) -> UnixTime {
    UnixTime::since_unix_epoch(Duration::from_secs(Validity::of(chain).from))
}

/// Returns the latest expiry among the authorities that issued `chain`, or among all of them if
/// there is no chain. An outgoing authority that is still in the file is thereby ignored.
fn expiry_of(
    role: &'static str,
    ca: &Authorities,
    chain: Option<&[CertificateDer<'_>]>,
) -> Option<Expiry> {
    let in_use = ca.certificates.chunks(1).zip(&ca.store.roots).filter(|(_, root)| {
        let only = RootCertStore { roots: vec![(*root).clone()] };
        chain.is_none_or(|chain| as_server(chain, &only).is_ok())
    });
    let unix_s = in_use.map(|(certificate, _)| Validity::of(certificate).until).max()?;
    Some(Expiry { role, file: ca.file.clone(), unix_s })
}
