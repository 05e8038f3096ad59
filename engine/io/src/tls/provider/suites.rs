//! The cipher suites.

use rustls::CipherSuite::{
    TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256, TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384,
    TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305_SHA256, TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256,
    TLS_ECDHE_RSA_WITH_AES_256_GCM_SHA384, TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305_SHA256,
    TLS13_AES_128_GCM_SHA256, TLS13_AES_256_GCM_SHA384, TLS13_CHACHA20_POLY1305_SHA256,
};
use rustls::SupportedCipherSuite::{Tls12, Tls13};
use rustls::crypto::tls12::PrfUsingHmac;
use rustls::crypto::tls13::HkdfUsingHmac;
use rustls::crypto::{CipherSuiteCommon, KeyExchangeAlgorithm};
use rustls::{
    CipherSuite, SignatureScheme, SupportedCipherSuite, Tls12CipherSuite, Tls13CipherSuite,
};

use super::ciphers::{AES_128_GCM, AES_256_GCM, CHACHA20_POLY1305, Cipher};
use super::hashes::{SHA_256, SHA_384, Sha2};

/// In the order of preference.
pub(super) static ALL: [SupportedCipherSuite; 9] = [
    Tls13(&tls13(TLS13_AES_256_GCM_SHA384, &AES_256)),
    Tls13(&tls13(TLS13_AES_128_GCM_SHA256, &AES_128)),
    Tls13(&tls13(TLS13_CHACHA20_POLY1305_SHA256, &CHACHA)),
    Tls12(&tls12(TLS_ECDHE_ECDSA_WITH_AES_256_GCM_SHA384, &AES_256, CURVES)),
    Tls12(&tls12(TLS_ECDHE_ECDSA_WITH_AES_128_GCM_SHA256, &AES_128, CURVES)),
    Tls12(&tls12(TLS_ECDHE_ECDSA_WITH_CHACHA20_POLY1305_SHA256, &CHACHA, CURVES)),
    Tls12(&tls12(TLS_ECDHE_RSA_WITH_AES_256_GCM_SHA384, &AES_256, RSA)),
    Tls12(&tls12(TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256, &AES_128, RSA)),
    Tls12(&tls12(TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305_SHA256, &CHACHA, RSA)),
];

/// The signatures of a server in the suites that are named after ECDSA (RFC 8422), and after RSA.
const CURVES: &[SignatureScheme] = &[
    SignatureScheme::ED25519,
    SignatureScheme::ECDSA_NISTP521_SHA512,
    SignatureScheme::ECDSA_NISTP384_SHA384,
    SignatureScheme::ECDSA_NISTP256_SHA256,
];
const RSA: &[SignatureScheme] = &[
    SignatureScheme::RSA_PSS_SHA512,
    SignatureScheme::RSA_PSS_SHA384,
    SignatureScheme::RSA_PSS_SHA256,
    SignatureScheme::RSA_PKCS1_SHA512,
    SignatureScheme::RSA_PKCS1_SHA384,
    SignatureScheme::RSA_PKCS1_SHA256,
];

static AES_256: Algorithms = Algorithms::new(&AES_256_GCM, &SHA_384);
static AES_128: Algorithms = Algorithms::new(&AES_128_GCM, &SHA_256);
static CHACHA: Algorithms = Algorithms::new(&CHACHA20_POLY1305, &SHA_256);

/// A cipher, the hash that all its suites have, and how each version of TLS derives keys from that.
struct Algorithms {
    cipher: &'static Cipher,
    hash: &'static Sha2,
    hkdf: HkdfUsingHmac<'static>,
    prf: PrfUsingHmac<'static>,
}

impl Algorithms {
    const fn new(cipher: &'static Cipher, hash: &'static Sha2) -> Self {
        Self { cipher, hash, hkdf: HkdfUsingHmac(hash), prf: PrfUsingHmac(hash) }
    }

    const fn named(&self, suite: CipherSuite) -> CipherSuiteCommon {
        let confidentiality_limit = self.cipher.records_max;
        CipherSuiteCommon { suite, hash_provider: self.hash, confidentiality_limit }
    }
}

const fn tls13(name: CipherSuite, algorithms: &'static Algorithms) -> Tls13CipherSuite {
    Tls13CipherSuite {
        common: algorithms.named(name),
        hkdf_provider: &algorithms.hkdf,
        aead_alg: algorithms.cipher,
        quic: None,
    }
}

const fn tls12(
    name: CipherSuite,
    algorithms: &'static Algorithms,
    signatures: &'static [SignatureScheme],
) -> Tls12CipherSuite {
    Tls12CipherSuite {
        common: algorithms.named(name),
        prf_provider: &algorithms.prf,
        kx: KeyExchangeAlgorithm::ECDHE,
        sign: signatures,
        aead_alg: algorithms.cipher,
    }
}
