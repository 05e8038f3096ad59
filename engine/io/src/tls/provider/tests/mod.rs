//! Tests that the provider refuses what is malformed. `openssl.rs` shows that it follows the standards.
#![allow(clippy::unwrap_used)]

mod openssl;

use rustls::crypto::cipher::{
    AeadKey, InboundOpaqueMessage, Iv, MessageDecrypter, MessageEncrypter, OutboundPlainMessage,
    Tls12AeadAlgorithm, Tls13AeadAlgorithm,
};
use rustls::{ContentType, Error, NamedGroup, PeerMisbehaved, ProtocolVersion};

use super::ciphers::{AES_256_GCM, CHACHA20_POLY1305};
use super::groups;

/// Returns both ends of each layout of records. rustls lets others make only keys of 32 bytes.
fn directions() -> Vec<(Box<dyn MessageEncrypter>, Box<dyn MessageDecrypter>)> {
    let (key, iv) = (|| AeadKey::from([1; 32]), [2; 12]);
    let mut all = Vec::new();
    for cipher in [&AES_256_GCM, &CHACHA20_POLY1305] {
        let (new, old): (&dyn Tls13AeadAlgorithm, &dyn Tls12AeadAlgorithm) = (cipher, cipher);
        let (fixed, rest) = iv.split_at(old.key_block_shape().fixed_iv_len);
        all.push((new.encrypter(key(), Iv::new(iv)), new.decrypter(key(), Iv::new(iv))));
        all.push((old.encrypter(key(), fixed, rest), old.decrypter(key(), fixed)));
    }
    all
}

fn encrypt(sender: &mut dyn MessageEncrypter, content: &[u8], number: u64) -> Vec<u8> {
    let (typ, version) = (ContentType::ApplicationData, ProtocolVersion::TLSv1_2);
    let record = OutboundPlainMessage { typ, version, payload: content.into() };
    let encrypted = sender.encrypt(record, number).unwrap().payload.as_ref().to_vec();
    assert_eq!(encrypted.len(), sender.encrypted_payload_len(content.len()));
    encrypted
}

fn decrypt(reader: &mut dyn MessageDecrypter, bytes: &[u8], number: u64) -> Result<Vec<u8>, Error> {
    let (typ, version) = (ContentType::ApplicationData, ProtocolVersion::TLSv1_2);
    let mut bytes = bytes.to_vec();
    let record = reader.decrypt(InboundOpaqueMessage::new(typ, version, &mut bytes), number)?;
    Ok(record.payload.to_vec())
}

#[test]
fn a_record_is_read_only_whole_unchanged_and_in_its_place() {
    for (mut sender, mut reader) in directions() {
        let record = encrypt(&mut *sender, b"content", 7);
        assert_eq!(decrypt(&mut *reader, &record, 7).unwrap(), b"content");
        assert_eq!(decrypt(&mut *reader, &record, 8), Err(Error::DecryptError));
        for at in 0..record.len() {
            let mut changed = record.clone();
            changed[at] ^= 1;
            assert_eq!(decrypt(&mut *reader, &changed, 7), Err(Error::DecryptError));
            assert_eq!(decrypt(&mut *reader, &record[..at], 7), Err(Error::DecryptError));
        }
    }
}

#[test]
fn each_record_has_its_own_nonce() {
    for (mut sender, _) in directions() {
        let [first, second] = [0, 1].map(|number| encrypt(&mut *sender, &[0; 64], number));
        assert_ne!(first[16..48], second[16..48]);
    }
}

#[test]
fn a_record_has_at_most_16_kib() {
    for (mut sender, mut reader) in directions() {
        let [full, long] = [16_384, 16_385].map(|bytes| encrypt(&mut *sender, &vec![1; bytes], 0));
        assert_eq!(decrypt(&mut *reader, &full, 0), Ok(vec![1; 16_384]));
        assert_eq!(decrypt(&mut *reader, &long, 0), Err(Error::PeerSentOversizedRecord));
    }
}

#[test]
fn both_sides_of_an_exchange_get_one_new_secret() {
    for group in groups::ALL {
        let [first, second] = [(); 2].map(|()| {
            let client = group.start().unwrap();
            let server = group.start_and_complete(client.pub_key()).unwrap();
            let secret = client.complete(&server.pub_key).unwrap();
            assert_eq!(secret.secret_bytes(), server.secret.secret_bytes(), "{group:?}");
            secret
        });
        assert_ne!(first.secret_bytes(), second.secret_bytes());
    }
}

#[test]
fn a_malformed_share_is_refused() {
    let invalid = Some(Error::PeerMisbehaved(PeerMisbehaved::InvalidKeyShare));
    for group in groups::ALL {
        let malformed = |share: &[u8]| {
            let (last, start) = share.split_last().unwrap();
            // For X25519 this is a point of small order, and for the others it is not on the curve.
            let zeroed = [&share[..share.len() - 32], &[0; 32]].concat();
            let mut all = vec![vec![], start.to_vec(), [&[4], share].concat(), zeroed];
            if [NamedGroup::secp256r1, NamedGroup::secp384r1].contains(&group.name()) {
                let parity = last & 1;
                all.push([&[2 + parity], &share[1..=share.len() / 2]].concat());
                all.push([&[6 + parity], &share[1..]].concat());
            }
            all
        };
        let client = group.start().unwrap();
        for share in malformed(client.pub_key()) {
            assert_eq!(group.start_and_complete(&share).err(), invalid, "{group:?}");
        }
        for share in malformed(&group.start_and_complete(client.pub_key()).unwrap().pub_key) {
            assert_eq!(group.start().unwrap().complete(&share).err(), invalid, "{group:?}");
        }
    }
}
