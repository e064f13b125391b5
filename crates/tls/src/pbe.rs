//! Password-based encryption: PKCS #5's PBES2 (RFC 8018) and the PKCS #12 schemes (RFC 7292, appendices B and
//! C), as Java and OpenSSL use them.

use std::num::NonZeroU32;

use aes::cipher::block_padding::Pkcs7;
use aes::cipher::{BlockCipherDecrypt, BlockModeDecrypt, KeyInit, KeyIvInit};
use ring::{hmac, pbkdf2};
use sha1::{Digest, Sha1};
use sha2::{Sha256, Sha384, Sha512};
use streamkeeper_net::certificates::der::{Der, dotted, tag};

const CORRUPT: &str = "an encrypted section is corrupt";
const WRONG_PASSWORD: &str = "the password is wrong, or the file is corrupt";
/// Maximum iteration count. A higher one is treated as corruption, instead of being computed for minutes.
const MAX_ITERATIONS: u32 = 10_000_000;

/// Decrypts a key in PKCS #8 (`EncryptedPrivateKeyInfo`).
pub(super) fn decrypt_key(mut der: Der, password: &str) -> Result<Vec<u8>, String> {
    let mut info = der.sequence().ok_or(CORRUPT)?;
    let algorithm = info.sequence().ok_or(CORRUPT)?;
    let data = info.expect(tag::OCTET_STRING).ok_or(CORRUPT)?;
    decrypt(algorithm, password, data.content)
}

/// Decrypts `data` with `algorithm`, which is the content of an `AlgorithmIdentifier`.
pub(super) fn decrypt(mut algorithm: Der, password: &str, data: &[u8]) -> Result<Vec<u8>, String> {
    let oid = read_oid(&mut algorithm).ok_or(CORRUPT)?;
    let parameters = algorithm.sequence().ok_or(CORRUPT)?;
    match &*oid {
        "1.2.840.113549.1.5.13" => decrypt_pbes2(parameters, password, data),
        "1.2.840.113549.1.12.1.3" => {
            let (key, iv) = pkcs12_key_and_iv(parameters, password, 24)?;
            decrypt_cbc::<des::TdesEde3>(&key, &iv, data)
        }
        "1.2.840.113549.1.12.1.5" => decrypt_pkcs12_rc2(parameters, password, 16, data),
        "1.2.840.113549.1.12.1.6" => decrypt_pkcs12_rc2(parameters, password, 5, data),
        _ => Err(format!(
            "its encryption algorithm {oid} is not supported; convert it with: openssl pkcs12 -in \
             <old> -out <new>.pem -nodes, and use the PEM file"
        )),
    }
}

fn read_oid(der: &mut Der) -> Option<String> {
    dotted(der.expect(tag::OID)?.content)
}

fn read_iteration_count(der: &mut Der) -> Option<NonZeroU32> {
    der.number().filter(|rounds| *rounds <= MAX_ITERATIONS).and_then(NonZeroU32::new)
}

fn decrypt_pbes2(mut parameters: Der, password: &str, data: &[u8]) -> Result<Vec<u8>, String> {
    let mut derivation = parameters.sequence().ok_or(CORRUPT)?;
    let mut cipher = parameters.sequence().ok_or(CORRUPT)?;

    let function = read_oid(&mut derivation).ok_or(CORRUPT)?;
    if function != "1.2.840.113549.1.5.12" {
        return Err(format!("its key derivation function {function} is not supported; only PBKDF2 is"));
    }

    let mut derivation = derivation.sequence().ok_or(CORRUPT)?;
    let salt = derivation.expect(tag::OCTET_STRING).ok_or(CORRUPT)?.content;
    let rounds = read_iteration_count(&mut derivation).ok_or(CORRUPT)?;
    // Skip the optional key length, which the cipher determines.
    derivation.optional(tag::INTEGER);

    let hash = derivation.sequence().and_then(|mut hash| read_oid(&mut hash));
    let hash = match hash.as_deref() {
        None | Some("1.2.840.113549.2.7") => pbkdf2::PBKDF2_HMAC_SHA1,
        Some("1.2.840.113549.2.9") => pbkdf2::PBKDF2_HMAC_SHA256,
        Some("1.2.840.113549.2.10") => pbkdf2::PBKDF2_HMAC_SHA384,
        Some("1.2.840.113549.2.11") => pbkdf2::PBKDF2_HMAC_SHA512,
        Some(other) => {
            return Err(format!("its hash algorithm {other} is not supported; only SHA-1 and SHA-2 are"));
        }
    };

    let name = read_oid(&mut cipher).ok_or(CORRUPT)?;
    let iv = cipher.expect(tag::OCTET_STRING).ok_or(CORRUPT)?.content;
    let mut key = [0; 32];
    let mut derive = |length: usize| {
        pbkdf2::derive(hash, rounds, salt, password.as_bytes(), &mut key[..length]);
        key[..length].to_vec()
    };

    match &*name {
        "2.16.840.1.101.3.4.1.2" => decrypt_cbc::<aes::Aes128>(&derive(16), iv, data),
        "2.16.840.1.101.3.4.1.22" => decrypt_cbc::<aes::Aes192>(&derive(24), iv, data),
        "2.16.840.1.101.3.4.1.42" => decrypt_cbc::<aes::Aes256>(&derive(32), iv, data),
        "1.2.840.113549.3.7" => decrypt_cbc::<des::TdesEde3>(&derive(24), iv, data),
        _ => Err(format!("its cipher {name} is not supported; only AES and triple DES in CBC mode are")),
    }
}

fn decrypt_cbc<C>(key: &[u8], iv: &[u8], data: &[u8]) -> Result<Vec<u8>, String>
where
    C: BlockCipherDecrypt + KeyInit,
{
    let decryptor = cbc::Decryptor::<C>::new_from_slices(key, iv).map_err(|_| CORRUPT)?;
    decryptor.decrypt_padded_vec::<Pkcs7>(data).map_err(|_| WRONG_PASSWORD.to_owned())
}

fn pkcs12_key_and_iv(
    mut parameters: Der,
    password: &str,
    key_bytes: usize,
) -> Result<(Vec<u8>, Vec<u8>), String> {
    let salt = parameters.expect(tag::OCTET_STRING).ok_or(CORRUPT)?.content;
    let rounds = read_iteration_count(&mut parameters).ok_or(CORRUPT)?.get();
    Ok((
        pkcs12_kdf::<Sha1>(1, password, salt, rounds, 64, key_bytes),
        pkcs12_kdf::<Sha1>(2, password, salt, rounds, 64, 8),
    ))
}

fn decrypt_pkcs12_rc2(
    parameters: Der,
    password: &str,
    key_bytes: usize,
    data: &[u8],
) -> Result<Vec<u8>, String> {
    let (key, iv) = pkcs12_key_and_iv(parameters, password, key_bytes)?;
    let cipher = rc2::Rc2::new_with_eff_key_len(&key, key_bytes * 8);
    let decryptor = <cbc::Decryptor<rc2::Rc2> as aes::cipher::InnerIvInit>::inner_iv_slice_init(cipher, &iv)
        .map_err(|_| CORRUPT)?;
    decryptor.decrypt_padded_vec::<Pkcs7>(data).map_err(|_| WRONG_PASSWORD.to_owned())
}

/// Derives bytes from a password (RFC 7292, B.2). `purpose` is 1 for a key, 2 for an IV and 3 for a MAC key.
/// `block_size` is the hash's block size.
fn pkcs12_kdf<D: Digest>(
    purpose: u8,
    password: &str,
    salt: &[u8],
    rounds: u32,
    block_size: usize,
    length: usize,
) -> Vec<u8> {
    let password: Vec<u8> = password.encode_utf16().chain([0]).flat_map(u16::to_be_bytes).collect();
    let repeat_to_blocks = |bytes: &[u8]| -> Vec<u8> {
        bytes.iter().copied().cycle().take(bytes.len().next_multiple_of(block_size)).collect()
    };
    let mut input = [repeat_to_blocks(salt), repeat_to_blocks(&password)].concat();

    let mut derived = Vec::new();
    loop {
        let mut hash = D::new().chain_update(vec![purpose; block_size]).chain_update(&input).finalize();
        for _ in 1..rounds {
            hash = D::digest(&hash);
        }

        derived.extend_from_slice(&hash);
        if derived.len() >= length {
            derived.truncate(length);
            return derived;
        }

        // Add the repeated hash plus one to each block of the input, as big-endian integers.
        let addend: Vec<u8> = hash.iter().copied().cycle().take(block_size).collect();
        for chunk in input.chunks_mut(block_size) {
            let mut carry = 1;
            for (byte, add) in chunk.iter_mut().zip(&addend).rev() {
                carry += u16::from(*byte) + u16::from(*add);
                *byte = carry.to_be_bytes()[1];
                carry >>= 8;
            }
        }
    }
}

/// Verifies the MAC (`MacData`) of a PKCS #12 file's content.
pub(super) fn verify_mac(mut mac: Der, password: &str, content: &[u8]) -> Result<(), String> {
    let mut digest = mac.sequence().ok_or(CORRUPT)?;
    let hash = digest.sequence().and_then(|mut algorithm| read_oid(&mut algorithm)).ok_or(CORRUPT)?;
    let expected_mac = digest.expect(tag::OCTET_STRING).ok_or(CORRUPT)?.content;
    let salt = mac.expect(tag::OCTET_STRING).ok_or(CORRUPT)?.content;
    let rounds = match mac.is_empty() {
        true => 1,
        false => read_iteration_count(&mut mac).ok_or(CORRUPT)?.get(),
    };
    let (algorithm, key) = match &*hash {
        "1.3.14.3.2.26" => {
            (hmac::HMAC_SHA1_FOR_LEGACY_USE_ONLY, pkcs12_kdf::<Sha1>(3, password, salt, rounds, 64, 20))
        }
        "2.16.840.1.101.3.4.2.1" => {
            (hmac::HMAC_SHA256, pkcs12_kdf::<Sha256>(3, password, salt, rounds, 64, 32))
        }
        "2.16.840.1.101.3.4.2.2" => {
            (hmac::HMAC_SHA384, pkcs12_kdf::<Sha384>(3, password, salt, rounds, 128, 48))
        }
        "2.16.840.1.101.3.4.2.3" => {
            (hmac::HMAC_SHA512, pkcs12_kdf::<Sha512>(3, password, salt, rounds, 128, 64))
        }
        _ => return Err(format!("its MAC algorithm {hash} is not supported; only SHA-1 and SHA-2 are")),
    };
    hmac::verify(&hmac::Key::new(algorithm, &key), content, expected_mac)
        .map_err(|_| WRONG_PASSWORD.to_owned())
}
