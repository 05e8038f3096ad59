//! The cryptography that rustls uses for Coracle's connections, from AWS-LC.
//!
//! rustls has such a provider behind its feature `aws_lc_rs`, but Cargo would enable that feature for
//! the whole program. If another crate enables `ring`, rustls then has two candidates for the process's
//! default, and panics in that crate's `ClientConfig::builder()`. So Coracle enables neither feature,
//! and neither installs nor uses a default.
//!
//! These files implement no algorithm. They connect the traits of rustls to AWS-LC:
//!
//! | file | contents |
//! |---|---|
//! | `suites.rs` | the cipher suites of TLS 1.3 and 1.2 |
//! | `hashes.rs` | their hashes and HMACs, from which rustls derives the keys |
//! | `ciphers.rs` | the encryption of records |
//! | `groups.rs` | the key exchanges |
//! | `keys.rs` | private keys, and their signatures |
//! | `signatures.rs` | the signatures that are accepted from others |

mod ciphers;
mod groups;
mod hashes;
mod keys;
mod signatures;
mod suites;
#[cfg(test)]
mod tests;

use std::sync::Arc;

use rustls::crypto::{CryptoProvider, GetRandomFailed, SecureRandom};

pub(super) fn provider() -> Arc<CryptoProvider> {
    Arc::new(CryptoProvider {
        cipher_suites: suites::ALL.to_vec(),
        kx_groups: groups::ALL.to_vec(),
        signature_verification_algorithms: signatures::ACCEPTED,
        secure_random: &Random,
        key_provider: &keys::Loader,
    })
}

#[derive(Debug)]
struct Random;

impl SecureRandom for Random {
    fn fill(&self, bytes: &mut [u8]) -> Result<(), GetRandomFailed> {
        aws_lc_rs::rand::fill(bytes).map_err(|_| GetRandomFailed)
    }
}
