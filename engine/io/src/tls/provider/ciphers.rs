//! [`Cipher`]: encrypts and decrypts records.
//!
//! ```text
//! TLS 1.3 (RFC 8446, 5.2)      encrypted(content | type) | tag
//! TLS 1.2, AES-GCM (RFC 5288)  last 8 bytes of the nonce | encrypted(content) | tag
//! TLS 1.2, ChaCha (RFC 7905)   encrypted(content) | tag
//! ```
//!
//! The nonce of each record that we send is the IV xor the record's number. rustls never uses a number
//! twice with one key, so no nonce repeats.

use aws_lc_rs::aead::{self, Aad, LessSafeKey, UnboundKey};
use rustls::crypto::cipher::{
    AeadKey, InboundOpaqueMessage, InboundPlainMessage, Iv, KeyBlockShape, MessageDecrypter,
    MessageEncrypter, NONCE_LEN, Nonce, OutboundOpaqueMessage, OutboundPlainMessage,
    PrefixedPayload, Tls12AeadAlgorithm, Tls13AeadAlgorithm, UnsupportedOperationError,
    make_tls12_aad, make_tls13_aad,
};
use rustls::{ConnectionTrafficSecrets, ContentType, Error, ProtocolVersion};

/// The length of the tag, for all these ciphers.
const TAG_BYTES: usize = 16;
/// The most content that TLS allows in a record.
const CONTENT_BYTES_MAX: usize = 1 << 14;
/// The number of records after which rustls must stop using a key for AES-GCM (RFC 8446, 5.5).
const GCM_RECORDS_MAX: u64 = 1 << 24;

pub(super) const AES_128_GCM: Cipher =
    Cipher { algorithm: &aead::AES_128_GCM, sent_nonce_bytes: 8, records_max: GCM_RECORDS_MAX };
pub(super) const AES_256_GCM: Cipher = Cipher { algorithm: &aead::AES_256_GCM, ..AES_128_GCM };
pub(super) const CHACHA20_POLY1305: Cipher =
    Cipher { algorithm: &aead::CHACHA20_POLY1305, sent_nonce_bytes: 0, records_max: u64::MAX };

pub(super) struct Cipher {
    algorithm: &'static aead::Algorithm,
    /// How much of its nonce a record of TLS 1.2 carries.
    sent_nonce_bytes: usize,
    /// How many records one key may encrypt.
    pub(super) records_max: u64,
}

impl Cipher {
    fn key(&self, bytes: &AeadKey) -> LessSafeKey {
        let key = UnboundKey::new(self.algorithm, bytes.as_ref());
        LessSafeKey::new(key.expect("rustls derives a key of the length that the cipher asks for"))
    }

    /// The `parts` of the IV have the lengths of the [`KeyBlockShape`]. A missing part stays zero.
    fn tls12(&self, key: &AeadKey, parts: [&[u8]; 2]) -> Tls12Direction {
        let mut iv = [0; NONCE_LEN];
        for (place, byte) in iv.iter_mut().zip(parts.into_iter().flatten()) {
            *place = *byte;
        }
        let sent_nonce_bytes = self.sent_nonce_bytes;
        Tls12Direction { key: self.key(key), iv: Iv::new(iv), sent_nonce_bytes }
    }
}

impl Tls13AeadAlgorithm for Cipher {
    fn key_len(&self) -> usize {
        self.algorithm.key_len()
    }

    fn encrypter(&self, key: AeadKey, iv: Iv) -> Box<dyn MessageEncrypter> {
        Box::new(Tls13Direction { key: self.key(&key), iv })
    }

    fn decrypter(&self, key: AeadKey, iv: Iv) -> Box<dyn MessageDecrypter> {
        Box::new(Tls13Direction { key: self.key(&key), iv })
    }

    /// Only TLS in the kernel needs this.
    fn extract_keys(
        &self,
        _: AeadKey,
        _: Iv,
    ) -> Result<ConnectionTrafficSecrets, UnsupportedOperationError> {
        Err(UnsupportedOperationError)
    }
}

impl Tls12AeadAlgorithm for Cipher {
    fn key_block_shape(&self) -> KeyBlockShape {
        KeyBlockShape {
            enc_key_len: self.algorithm.key_len(),
            fixed_iv_len: NONCE_LEN - self.sent_nonce_bytes,
            explicit_nonce_len: self.sent_nonce_bytes,
        }
    }

    fn encrypter(&self, key: AeadKey, fixed: &[u8], rest: &[u8]) -> Box<dyn MessageEncrypter> {
        Box::new(self.tls12(&key, [fixed, rest]))
    }

    fn decrypter(&self, key: AeadKey, fixed: &[u8]) -> Box<dyn MessageDecrypter> {
        Box::new(self.tls12(&key, [fixed, &[]]))
    }

    /// Only TLS in the kernel needs this.
    fn extract_keys(
        &self,
        _: AeadKey,
        _: &[u8],
        _: &[u8],
    ) -> Result<ConnectionTrafficSecrets, UnsupportedOperationError> {
        Err(UnsupportedOperationError)
    }
}

/// One direction of a connection with TLS 1.3.
struct Tls13Direction {
    key: LessSafeKey,
    iv: Iv,
}

impl MessageEncrypter for Tls13Direction {
    fn encrypted_payload_len(&self, content_bytes: usize) -> usize {
        content_bytes + 1 + TAG_BYTES
    }

    fn encrypt(
        &mut self,
        record: OutboundPlainMessage<'_>,
        number: u64,
    ) -> Result<OutboundOpaqueMessage, Error> {
        let length = self.encrypted_payload_len(record.payload.len());
        let mut payload = PrefixedPayload::with_capacity(length);
        payload.extend_from_chunks(&record.payload);
        payload.extend_from_slice(&[record.typ.into()]);
        let nonce = Nonce::new(&self.iv, number);
        let tag = seal(&self.key, nonce, &make_tls13_aad(length), payload.as_mut())?;
        payload.extend_from_slice(tag.as_ref());
        // The header hides the real type and version.
        let (outer_type, outer_version) = (ContentType::ApplicationData, ProtocolVersion::TLSv1_2);
        Ok(OutboundOpaqueMessage::new(outer_type, outer_version, payload))
    }
}

impl MessageDecrypter for Tls13Direction {
    fn decrypt<'a>(
        &mut self,
        mut record: InboundOpaqueMessage<'a>,
        number: u64,
    ) -> Result<InboundPlainMessage<'a>, Error> {
        let header = make_tls13_aad(record.payload.len());
        let length = open(&self.key, Nonce::new(&self.iv, number), &header, &mut record.payload)?;
        record.payload.truncate(length);
        record.into_tls13_unpadded_message()
    }
}

/// One direction of a connection with TLS 1.2.
struct Tls12Direction {
    key: LessSafeKey,
    iv: Iv,
    sent_nonce_bytes: usize,
}

impl MessageEncrypter for Tls12Direction {
    fn encrypted_payload_len(&self, content_bytes: usize) -> usize {
        self.sent_nonce_bytes + content_bytes + TAG_BYTES
    }

    fn encrypt(
        &mut self,
        record: OutboundPlainMessage<'_>,
        number: u64,
    ) -> Result<OutboundOpaqueMessage, Error> {
        let (length, nonce) = (record.payload.len(), Nonce::new(&self.iv, number));
        let mut payload = PrefixedPayload::with_capacity(self.encrypted_payload_len(length));
        payload.extend_from_slice(&nonce.0[NONCE_LEN - self.sent_nonce_bytes..]);
        payload.extend_from_chunks(&record.payload);
        let header = make_tls12_aad(number, record.typ, record.version, length);
        let tag = seal(&self.key, nonce, &header, &mut payload.as_mut()[self.sent_nonce_bytes..])?;
        payload.extend_from_slice(tag.as_ref());
        Ok(OutboundOpaqueMessage::new(record.typ, record.version, payload))
    }
}

impl MessageDecrypter for Tls12Direction {
    fn decrypt<'a>(
        &mut self,
        mut record: InboundOpaqueMessage<'a>,
        number: u64,
    ) -> Result<InboundPlainMessage<'a>, Error> {
        let start = self.sent_nonce_bytes;
        let Some(length) = record.payload.len().checked_sub(start + TAG_BYTES) else {
            return Err(Error::DecryptError);
        };
        let header = make_tls12_aad(number, record.typ, record.version, length);
        let (sent_nonce, encrypted) = record.payload.split_at_mut(start);
        // The number changes only the last 8 bytes, and the sender of AES-GCM chooses those itself.
        let mut nonce = Nonce::new(&self.iv, number);
        nonce.0[NONCE_LEN - start..].copy_from_slice(sent_nonce);
        open(&self.key, nonce, &header, encrypted)?;
        if length > CONTENT_BYTES_MAX {
            return Err(Error::PeerSentOversizedRecord);
        }
        Ok(record.into_plain_message_range(start..start + length))
    }
}

/// Encrypts `bytes` in place. The tag also covers the `header`.
fn seal(
    key: &LessSafeKey,
    nonce: Nonce,
    header: &[u8],
    bytes: &mut [u8],
) -> Result<aead::Tag, Error> {
    let nonce = aead::Nonce::assume_unique_for_key(nonce.0);
    key.seal_in_place_separate_tag(nonce, Aad::from(header), bytes).map_err(|_| Error::EncryptError)
}

/// Checks the tag at the end of `bytes`, and decrypts the rest in place. Returns the length of that.
fn open(key: &LessSafeKey, nonce: Nonce, header: &[u8], bytes: &mut [u8]) -> Result<usize, Error> {
    let nonce = aead::Nonce::assume_unique_for_key(nonce.0);
    match key.open_in_place(nonce, Aad::from(header), bytes) {
        Ok(content) => Ok(content.len()),
        Err(_) => Err(Error::DecryptError),
    }
}
