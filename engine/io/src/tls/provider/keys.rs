//! Private keys: RSA, ECDSA on the NIST curves, Ed25519 and ML-DSA.

use std::fmt;
use std::sync::Arc;

use aws_lc_rs::error::Unspecified;
use aws_lc_rs::rand::SystemRandom;
use aws_lc_rs::signature::{
    self, EcdsaKeyPair, EcdsaSigningAlgorithm, Ed25519KeyPair, KeyPair as _, PqdsaKeyPair,
    PqdsaSigningAlgorithm, RsaEncoding, RsaKeyPair,
};
use rustls::crypto::KeyProvider;
use rustls::pki_types::{AlgorithmIdentifier, PrivateKeyDer, SubjectPublicKeyInfoDer, alg_id};
use rustls::sign::{Signer, SigningKey, public_key_to_spki};
use rustls::{Error, SignatureAlgorithm, SignatureScheme as Scheme};

/// In the order of preference.
static RSA: [(Scheme, &dyn RsaEncoding); 6] = [
    (Scheme::RSA_PSS_SHA512, &signature::RSA_PSS_SHA512),
    (Scheme::RSA_PSS_SHA384, &signature::RSA_PSS_SHA384),
    (Scheme::RSA_PSS_SHA256, &signature::RSA_PSS_SHA256),
    (Scheme::RSA_PKCS1_SHA512, &signature::RSA_PKCS1_SHA512),
    (Scheme::RSA_PKCS1_SHA384, &signature::RSA_PKCS1_SHA384),
    (Scheme::RSA_PKCS1_SHA256, &signature::RSA_PKCS1_SHA256),
];

static ECDSA: [(Scheme, &EcdsaSigningAlgorithm, AlgorithmIdentifier); 3] = [
    (Scheme::ECDSA_NISTP256_SHA256, &signature::ECDSA_P256_SHA256_ASN1_SIGNING, alg_id::ECDSA_P256),
    (Scheme::ECDSA_NISTP384_SHA384, &signature::ECDSA_P384_SHA384_ASN1_SIGNING, alg_id::ECDSA_P384),
    (Scheme::ECDSA_NISTP521_SHA512, &signature::ECDSA_P521_SHA512_ASN1_SIGNING, alg_id::ECDSA_P521),
];

static ML_DSA: [(Scheme, &PqdsaSigningAlgorithm, AlgorithmIdentifier); 3] = [
    (Scheme::ML_DSA_44, &signature::ML_DSA_44_SIGNING, alg_id::ML_DSA_44),
    (Scheme::ML_DSA_65, &signature::ML_DSA_65_SIGNING, alg_id::ML_DSA_65),
    (Scheme::ML_DSA_87, &signature::ML_DSA_87_SIGNING, alg_id::ML_DSA_87),
];

/// Reads a key in PKCS #8, PKCS #1 or SEC 1.
#[derive(Debug)]
pub(super) struct Loader;

impl KeyProvider for Loader {
    fn load_private_key(&self, der: PrivateKeyDer<'static>) -> Result<Arc<dyn SigningKey>, Error> {
        let readers = [Key::rsa, Key::ecdsa, Key::ed25519, Key::ml_dsa];
        match readers.into_iter().find_map(|read| read(der.secret_der())) {
            Some(key) => Ok(Arc::new(key)),
            None => Err(Error::General("the type of the private key is not supported".to_owned())),
        }
    }
}

#[derive(Debug)]
struct Key {
    algorithm: SignatureAlgorithm,
    /// rustls compares this with the certificate.
    public: SubjectPublicKeyInfoDer<'static>,
    /// In the order of preference.
    methods: Vec<Method>,
}

/// Each constructor returns `None` unless `der` is a valid key of its type.
impl Key {
    fn rsa(der: &[u8]) -> Option<Self> {
        let pair = RsaKeyPair::from_pkcs8(der).or_else(|_| RsaKeyPair::from_der(der)).ok()?;
        let public = public_key_to_spki(&alg_id::RSA_ENCRYPTION, pair.public_key());
        let (pair, mut methods) = (Arc::new(pair), Vec::new());
        for (scheme, padding) in RSA {
            let pair = Arc::clone(&pair);
            methods.push(Method::new(scheme, move |message| {
                let mut signature = vec![0; pair.public_modulus_len()];
                pair.sign(padding, &SystemRandom::new(), message, &mut signature)?;
                Ok(signature)
            }));
        }
        Some(Self { algorithm: SignatureAlgorithm::RSA, public, methods })
    }

    fn ecdsa(der: &[u8]) -> Option<Self> {
        ECDSA.iter().find_map(|(scheme, curve, id)| {
            let pair = EcdsaKeyPair::from_private_key_der(curve, der).ok()?;
            let public = public_key_to_spki(id, pair.public_key());
            let method = Method::new(*scheme, move |message| {
                Ok(pair.sign(&SystemRandom::new(), message)?.as_ref().to_vec())
            });
            Some(Self { algorithm: SignatureAlgorithm::ECDSA, public, methods: vec![method] })
        })
    }

    fn ed25519(der: &[u8]) -> Option<Self> {
        // OpenSSL leaves out the public key, which is then computed.
        let pair = Ed25519KeyPair::from_pkcs8_maybe_unchecked(der).ok()?;
        let public = public_key_to_spki(&alg_id::ED25519, pair.public_key());
        let method = Method::new(Scheme::ED25519, move |message| {
            Ok(pair.try_sign(message)?.as_ref().to_vec())
        });
        Some(Self { algorithm: SignatureAlgorithm::ED25519, public, methods: vec![method] })
    }

    fn ml_dsa(der: &[u8]) -> Option<Self> {
        ML_DSA.iter().find_map(|(scheme, parameters, id)| {
            let pair = PqdsaKeyPair::from_pkcs8(parameters, der).ok()?;
            let public = public_key_to_spki(id, pair.public_key());
            let method = Method::new(*scheme, move |message| {
                let mut signature = vec![0; parameters.signature_len()];
                let length = pair.sign(message, &mut signature)?;
                signature.truncate(length);
                Ok(signature)
            });
            // Only TLS 1.2 asks for the algorithm, and it has no number for this one.
            Some(Self { algorithm: SignatureAlgorithm::Unknown(0), public, methods: vec![method] })
        })
    }
}

impl SigningKey for Key {
    fn algorithm(&self) -> SignatureAlgorithm {
        self.algorithm
    }

    fn public_key(&self) -> Option<SubjectPublicKeyInfoDer<'_>> {
        Some(self.public.clone())
    }

    fn choose_scheme(&self, offered: &[Scheme]) -> Option<Box<dyn Signer>> {
        let method = self.methods.iter().find(|method| offered.contains(&method.scheme))?;
        Some(Box::new(method.clone()))
    }
}

type Sign = dyn Fn(&[u8]) -> Result<Vec<u8>, Unspecified> + Send + Sync;

/// One way in which a key signs.
#[derive(Clone)]
struct Method {
    scheme: Scheme,
    sign: Arc<Sign>,
}

impl Method {
    fn new(
        scheme: Scheme,
        sign: impl Fn(&[u8]) -> Result<Vec<u8>, Unspecified> + Send + Sync + 'static,
    ) -> Self {
        Self { scheme, sign: Arc::new(sign) }
    }
}

impl Signer for Method {
    fn scheme(&self) -> Scheme {
        self.scheme
    }

    fn sign(&self, message: &[u8]) -> Result<Vec<u8>, Error> {
        (self.sign)(message)
            .map_err(|_| Error::General(format!("AWS-LC could not sign with {:?}", self.scheme)))
    }
}

impl fmt::Debug for Method {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.scheme.fmt(f)
    }
}
