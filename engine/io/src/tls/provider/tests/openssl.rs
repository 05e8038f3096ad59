//! Connects the provider with `openssl s_client` and `s_server`. Both sides show a certificate.
//!
//! ML-KEM and ML-DSA are included if the `openssl` in the `PATH` has them, as it does from 3.5 on.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use rustls::crypto::CryptoProvider;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::server::WebPkiClientVerifier;
use rustls::{
    ClientConfig, ClientConnection, NamedGroup, RootCertStore, ServerConfig, ServerConnection,
    SignatureAlgorithm, StreamOwned,
};
use tempfile::TempDir;

use super::super::{groups, provider, suites};

const RSA: &str = "rsa:2048";
const P_256: &str = "ec -pkeyopt ec_paramgen_curve:P-256";
const P_384: &str = "ec -pkeyopt ec_paramgen_curve:P-384";
const P_521: &str = "ec -pkeyopt ec_paramgen_curve:P-521";

/// Only a test that fails waits this long.
const TIMEOUT: Duration = Duration::from_secs(60);

/// A key and its self-signed certificate, which both sides use and trust.
struct Identity(TempDir);

/// Stops its process when it is dropped.
struct Running(Child);

impl Drop for Running {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

impl Identity {
    fn new(key: &str) -> Self {
        let identity = Self(TempDir::new().unwrap());
        identity.run(&format!(
            "req -x509 -config /dev/null -newkey {key} -noenc -keyout key -out cert -subj /CN=test \
             -addext subjectAltName=DNS:localhost"
        ));
        identity
    }

    fn command(&self, line: &str) -> Command {
        let mut command = Command::new("openssl");
        command.current_dir(self.0.path()).args(line.split_whitespace());
        command
    }

    fn run(&self, line: &str) {
        let output = self.command(line).output().unwrap();
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    }

    fn start(&self, line: &str) -> Running {
        let line = format!("{line} -cert cert -key key -CAfile cert -verify_return_error");
        let mut command = self.command(&line);
        command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::null());
        Running(command.spawn().unwrap())
    }

    fn read(&self) -> (Vec<CertificateDer<'static>>, PrivateKeyDer<'static>, Arc<RootCertStore>) {
        let certificate = CertificateDer::from_pem_file(self.0.path().join("cert")).unwrap();
        let key = PrivateKeyDer::from_pem_file(self.0.path().join("key")).unwrap();
        let mut roots = RootCertStore::empty();
        roots.add(certificate.clone()).unwrap();
        (vec![certificate], key, Arc::new(roots))
    }

    /// Connects in both directions. OpenSSL gets the `options`.
    fn check(&self, ours: impl Into<Arc<CryptoProvider>>, options: &str) {
        let ours = ours.into();
        println!("{:?}, {:?}, {options}", ours.cipher_suites[0], ours.kx_groups[0].name());
        self.serve(ours.clone(), options);
        self.connect(ours, options);
    }

    fn serve(&self, ours: Arc<CryptoProvider>, options: &str) {
        let (chain, key, roots) = self.read();
        let verifier = WebPkiClientVerifier::builder_with_provider(roots, ours.clone());
        let config = ServerConfig::builder_with_provider(ours)
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_client_cert_verifier(verifier.build().unwrap())
            .with_single_cert(chain, key)
            .unwrap();
        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        listener.set_nonblocking(true).unwrap();
        let address = listener.local_addr().unwrap();
        let mut client = self.start(&format!("s_client -quiet -connect {address} {options}"));
        let socket = loop {
            if let Ok((socket, _)) = listener.accept() {
                break socket;
            }
            assert_eq!(client.0.try_wait().unwrap(), None, "s_client has not connected");
            thread::sleep(Duration::from_millis(2));
        };
        socket.set_read_timeout(Some(TIMEOUT)).unwrap();
        let mut stream = StreamOwned::new(ServerConnection::new(config.into()).unwrap(), socket);
        client.0.stdin.take().unwrap().write_all(b"ping").unwrap();
        assert_eq!(&read_four(&mut stream), b"ping");
        stream.write_all(b"pong").unwrap();
        stream.flush().unwrap();
        assert_eq!(&read_four(client.0.stdout.as_mut().unwrap()), b"pong");
    }

    fn connect(&self, ours: Arc<CryptoProvider>, options: &str) {
        let (chain, key, roots) = self.read();
        let config = ClientConfig::builder_with_provider(ours)
            .with_safe_default_protocol_versions()
            .unwrap()
            .with_root_certificates(roots)
            .with_client_auth_cert(chain, key)
            .unwrap();
        let mut server =
            self.start(&format!("s_server -accept 127.0.0.1:0 -Verify 1 -rev {options}"));
        let mut lines = BufReader::new(server.0.stdout.as_mut().unwrap()).lines();
        let address = lines.find_map(|line| Some(line.ok()?.strip_prefix("ACCEPT ")?.to_owned()));
        let socket = TcpStream::connect(address.unwrap()).unwrap();
        socket.set_read_timeout(Some(TIMEOUT)).unwrap();
        let connection = ClientConnection::new(config.into(), "localhost".try_into().unwrap());
        let mut stream = StreamOwned::new(connection.unwrap(), socket);
        stream.write_all(b"ping\n").unwrap();
        assert_eq!(&read_four(&mut stream), b"gnip");
    }
}

fn read_four(from: &mut impl Read) -> [u8; 4] {
    let mut bytes = [0; 4];
    from.read_exact(&mut bytes).unwrap();
    bytes
}

fn is_post_quantum() -> bool {
    let list = Command::new("openssl").args(["list", "-kem-algorithms"]).output().unwrap();
    String::from_utf8_lossy(&list.stdout).contains("X25519MLKEM768")
}

#[test]
#[ignore = "needs openssl"]
fn each_suite_works_with_openssl() {
    let [rsa, curve] = [RSA, P_256].map(Identity::new);
    for suite in suites::ALL {
        let takes_rsa = suite.usable_for_signature_algorithm(SignatureAlgorithm::RSA);
        let identity = if takes_rsa { &rsa } else { &curve };
        let ours = CryptoProvider { cipher_suites: vec![suite], ..(*provider()).clone() };
        identity.check(ours, if suite.tls13().is_some() { "-tls1_3" } else { "-tls1_2" });
    }
}

#[test]
#[ignore = "needs openssl"]
fn each_group_works_with_openssl() {
    let identity = Identity::new(RSA);
    for group in groups::ALL {
        let ours = || CryptoProvider { kx_groups: vec![group], ..(*provider()).clone() };
        if group.name() != NamedGroup::X25519MLKEM768 {
            identity.check(ours(), "-tls1_3");
            identity.check(ours(), "-tls1_2");
        } else if is_post_quantum() {
            identity.check(ours(), "-tls1_3");
        }
    }
    // The server takes one half of our hybrid share, or asks for another share.
    identity.check(provider(), "-groups X25519");
    identity.check(provider(), "-groups P-256");
}

#[test]
#[ignore = "needs openssl"]
fn each_key_works_with_openssl() {
    for key in [RSA, P_256, P_384, "ed25519"] {
        let identity = Identity::new(key);
        identity.check(provider(), "-tls1_3");
        identity.check(provider(), "-tls1_2");
    }
    // In TLS 1.2, OpenSSL takes only keys on the curves that we offer for the exchange.
    Identity::new(P_521).check(provider(), "-tls1_3");
    if is_post_quantum() {
        for key in ["ML-DSA-44", "ML-DSA-65", "ML-DSA-87"] {
            Identity::new(key).check(provider(), "-tls1_3");
        }
    }
}

#[test]
#[ignore = "needs openssl"]
fn each_signature_of_rsa_works_with_openssl() {
    let identity = Identity::new(RSA);
    for hash in ["SHA256", "SHA384", "SHA512"] {
        identity.check(provider(), &format!("-tls1_3 -sigalgs RSA-PSS+{hash}"));
        identity.check(provider(), &format!("-tls1_2 -sigalgs RSA+{hash}"));
    }
}

#[test]
#[ignore = "needs openssl"]
fn keys_in_the_older_formats_work_with_openssl() {
    for key in [RSA, P_256, P_384, P_521] {
        let identity = Identity::new(key);
        identity.run("pkey -in key -traditional -out older");
        std::fs::rename(identity.0.path().join("older"), identity.0.path().join("key")).unwrap();
        assert!(!matches!(identity.read().1, PrivateKeyDer::Pkcs8(_)));
        identity.check(provider(), "-tls1_3");
    }
}
