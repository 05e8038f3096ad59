//! [`Sha2`]: the hash of a cipher suite, and its HMAC.

use aws_lc_rs::{digest, hmac};
use rustls::crypto::hash::{Context, Hash, HashAlgorithm, Output};
use rustls::crypto::hmac::{Hmac, Key, Tag};

pub(super) const SHA_256: Sha2 =
    Sha2 { name: HashAlgorithm::SHA256, digest: &digest::SHA256, hmac: hmac::HMAC_SHA256 };
pub(super) const SHA_384: Sha2 =
    Sha2 { name: HashAlgorithm::SHA384, digest: &digest::SHA384, hmac: hmac::HMAC_SHA384 };

pub(super) struct Sha2 {
    name: HashAlgorithm,
    digest: &'static digest::Algorithm,
    hmac: hmac::Algorithm,
}

impl Hash for Sha2 {
    fn start(&self) -> Box<dyn Context> {
        Box::new(Transcript(digest::Context::new(self.digest)))
    }

    fn hash(&self, data: &[u8]) -> Output {
        Output::new(digest::digest(self.digest, data).as_ref())
    }

    fn output_len(&self) -> usize {
        self.digest.output_len()
    }

    fn algorithm(&self) -> HashAlgorithm {
        self.name
    }
}

/// The hash of the handshake's messages so far.
#[derive(Clone)]
struct Transcript(digest::Context);

impl Context for Transcript {
    fn update(&mut self, data: &[u8]) {
        self.0.update(data);
    }

    fn fork(&self) -> Box<dyn Context> {
        Box::new(self.clone())
    }

    fn fork_finish(&self) -> Output {
        self.fork().finish()
    }

    fn finish(self: Box<Self>) -> Output {
        Output::new(self.0.finish().as_ref())
    }
}

impl Hmac for Sha2 {
    fn with_key(&self, key: &[u8]) -> Box<dyn Key> {
        Box::new(HmacKey(hmac::Key::new(self.hmac, key)))
    }

    fn hash_output_len(&self) -> usize {
        self.digest.output_len()
    }
}

struct HmacKey(hmac::Key);

impl Key for HmacKey {
    fn sign_concat(&self, first: &[u8], middle: &[&[u8]], last: &[u8]) -> Tag {
        let mut mac = hmac::Context::with_key(&self.0);
        for part in [&first].into_iter().chain(middle).chain([&last]) {
            mac.update(part);
        }
        Tag::new(mac.sign().as_ref())
    }

    fn tag_len(&self) -> usize {
        self.0.algorithm().digest_algorithm().output_len()
    }
}
