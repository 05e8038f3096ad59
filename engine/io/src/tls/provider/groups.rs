//! The key exchanges: Diffie-Hellman on a [`Curve`], and a [`Hybrid`] that also resists quantum computers.

use aws_lc_rs::agreement::{self, PrivateKey, UnparsedPublicKey};
use aws_lc_rs::error::Unspecified;
use aws_lc_rs::kem::{DecapsulationKey, EncapsulationKey, ML_KEM_768};
use rustls::crypto::{ActiveKeyExchange, CompletedKeyExchange, SharedSecret, SupportedKxGroup};
use rustls::{Error, NamedGroup, PeerMisbehaved, ProtocolVersion};

/// In the order of preference.
pub(super) static ALL: [&dyn SupportedKxGroup; 4] = [&Hybrid, &P_384, &X25519, &P_256];

const X25519_SHARE_BYTES: usize = 32;
/// Marks a point with both its coordinates, the only form that TLS allows (RFC 8446, 4.2.8.2).
const UNCOMPRESSED: &[u8] = &[4];

const X25519: Curve = Curve {
    name: NamedGroup::X25519,
    algorithm: &agreement::X25519,
    share_start: &[],
    share_bytes: X25519_SHARE_BYTES,
};
const P_256: Curve = Curve {
    name: NamedGroup::secp256r1,
    algorithm: &agreement::ECDH_P256,
    share_start: UNCOMPRESSED,
    share_bytes: 1 + 2 * 32,
};
const P_384: Curve = Curve {
    name: NamedGroup::secp384r1,
    algorithm: &agreement::ECDH_P384,
    share_start: UNCOMPRESSED,
    share_bytes: 1 + 2 * 48,
};

const INVALID_SHARE: Error = Error::PeerMisbehaved(PeerMisbehaved::InvalidKeyShare);

#[derive(Clone, Copy, Debug)]
struct Curve {
    name: NamedGroup,
    algorithm: &'static agreement::Algorithm,
    /// The form of a share, which is a side's public key. AWS-LC would accept other forms too.
    share_start: &'static [u8],
    share_bytes: usize,
}

impl Curve {
    fn generate(self) -> Result<CurveExchange, Error> {
        let key = PrivateKey::generate(self.algorithm).map_err(no_key)?;
        let share = key.compute_public_key().map_err(no_key)?;
        Ok(CurveExchange { curve: self, key, share })
    }
}

impl SupportedKxGroup for Curve {
    fn name(&self) -> NamedGroup {
        self.name
    }

    fn start(&self) -> Result<Box<dyn ActiveKeyExchange>, Error> {
        Ok(Box::new(self.generate()?))
    }
}

struct CurveExchange {
    curve: Curve,
    key: PrivateKey,
    share: agreement::PublicKey,
}

impl CurveExchange {
    /// AWS-LC refuses a point that is not on the curve, or whose order is small.
    fn agree(self, theirs: &[u8]) -> Result<SharedSecret, Error> {
        let Curve { algorithm, share_start, share_bytes, .. } = self.curve;
        if theirs.len() != share_bytes || !theirs.starts_with(share_start) {
            return Err(INVALID_SHARE);
        }
        let theirs = UnparsedPublicKey::new(algorithm, theirs);
        agreement::agree(&self.key, theirs, INVALID_SHARE, |secret| Ok(secret.into()))
    }
}

impl ActiveKeyExchange for CurveExchange {
    fn group(&self) -> NamedGroup {
        self.curve.name
    }

    fn pub_key(&self) -> &[u8] {
        self.share.as_ref()
    }

    fn complete(self: Box<Self>, theirs: &[u8]) -> Result<SharedSecret, Error> {
        self.agree(theirs)
    }
}

/// X25519MLKEM768.
///
/// ```text
/// client's share = encapsulation key of ML-KEM | share of X25519
/// server's share = ciphertext of ML-KEM        | share of X25519
/// secret         = secret of ML-KEM            | secret of X25519
/// ```
#[derive(Debug)]
struct Hybrid;

impl SupportedKxGroup for Hybrid {
    fn name(&self) -> NamedGroup {
        NamedGroup::X25519MLKEM768
    }

    fn usable_for_version(&self, version: ProtocolVersion) -> bool {
        version == ProtocolVersion::TLSv1_3
    }

    /// The client's first step.
    fn start(&self) -> Result<Box<dyn ActiveKeyExchange>, Error> {
        let curve = X25519.generate()?;
        let key = DecapsulationKey::generate(&ML_KEM_768).map_err(no_key)?;
        let public = key.encapsulation_key().map_err(no_key)?.key_bytes().map_err(no_key)?;
        let share = [public.as_ref(), curve.pub_key()].concat();
        Ok(Box::new(HybridExchange { curve, key, share }))
    }

    /// The server's only step.
    fn start_and_complete(&self, theirs: &[u8]) -> Result<CompletedKeyExchange, Error> {
        let (their_key, their_point) = split(theirs)?;
        let their_key = EncapsulationKey::new(&ML_KEM_768, their_key).map_err(|_| INVALID_SHARE)?;
        let (ciphertext, first) = their_key.encapsulate().map_err(|_| INVALID_SHARE)?;
        let curve = X25519.generate()?;
        let pub_key = [ciphertext.as_ref(), curve.pub_key()].concat();
        let secret = join(first.as_ref(), &curve.agree(their_point)?);
        Ok(CompletedKeyExchange { group: self.name(), pub_key, secret })
    }
}

/// The client's side of a [`Hybrid`].
struct HybridExchange {
    curve: CurveExchange,
    key: DecapsulationKey,
    share: Vec<u8>,
}

impl ActiveKeyExchange for HybridExchange {
    fn group(&self) -> NamedGroup {
        Hybrid.name()
    }

    fn pub_key(&self) -> &[u8] {
        &self.share
    }

    fn complete(self: Box<Self>, theirs: &[u8]) -> Result<SharedSecret, Error> {
        let (ciphertext, their_point) = split(theirs)?;
        let first = self.key.decapsulate(ciphertext.into()).map_err(|_| INVALID_SHARE)?;
        Ok(join(first.as_ref(), &self.curve.agree(their_point)?))
    }

    /// A server without ML-KEM can take this half, and saves a round trip.
    fn hybrid_component(&self) -> Option<(NamedGroup, &[u8])> {
        Some((self.curve.group(), self.curve.pub_key()))
    }

    fn complete_hybrid_component(self: Box<Self>, theirs: &[u8]) -> Result<SharedSecret, Error> {
        self.curve.agree(theirs)
    }
}

/// Splits a hybrid share. AWS-LC checks the length of the first part.
fn split(share: &[u8]) -> Result<(&[u8], &[u8; X25519_SHARE_BYTES]), Error> {
    share.split_last_chunk().ok_or(INVALID_SHARE)
}

fn join(first: &[u8], second: &SharedSecret) -> SharedSecret {
    [first, second.secret_bytes()].concat().into()
}

fn no_key(_: Unspecified) -> Error {
    Error::General("AWS-LC could not make a key for the handshake".to_owned())
}
