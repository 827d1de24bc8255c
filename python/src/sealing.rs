//! Encrypts the text that a run stores.
//!
//! The nonce is a keyed hash of the text, so equal text gives equal bytes. A commit can then find what has changed.

use aws_lc_rs::aead::{Aad, CHACHA20_POLY1305, LessSafeKey, NONCE_LEN, Nonce, UnboundKey};
use aws_lc_rs::error::Unspecified;
use aws_lc_rs::hkdf::{HKDF_SHA256, Prk, Salt};
use aws_lc_rs::hmac;
use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;

fn keys_of(key: &[u8]) -> Result<(hmac::Key, LessSafeKey), Unspecified> {
    let secret: Prk = Salt::new(HKDF_SHA256, b"evershard text").extract(key);
    let for_nonce = hmac::Key::from(secret.expand(&[b"nonce"], hmac::HMAC_SHA256)?);
    let for_text = UnboundKey::from(secret.expand(&[b"text"], &CHACHA20_POLY1305)?);
    Ok((for_nonce, LessSafeKey::new(for_text)))
}

fn encrypt(key: &[u8], data: &[u8]) -> Result<Vec<u8>, Unspecified> {
    let (for_nonce, for_text) = keys_of(key)?;
    let digest = hmac::sign(&for_nonce, data);
    let nonce = &digest.as_ref()[..NONCE_LEN];
    let mut sealed = [nonce, data].concat();
    let text = &mut sealed[NONCE_LEN..];
    let tag =
        for_text.seal_in_place_separate_tag(Nonce::try_assume_unique_for_key(nonce)?, Aad::empty(), text)?;
    sealed.extend_from_slice(tag.as_ref());
    Ok(sealed)
}

fn decrypt(key: &[u8], sealed: &[u8]) -> Result<Vec<u8>, Unspecified> {
    let (nonce, text) = sealed.split_at_checked(NONCE_LEN).ok_or(Unspecified)?;
    let nonce = Nonce::try_assume_unique_for_key(nonce)?;
    let mut data = text.to_vec();
    let length = keys_of(key)?.1.open_in_place(nonce, Aad::empty(), &mut data)?.len();
    data.truncate(length);
    Ok(data)
}

#[pyfunction]
pub(crate) fn seal(key: &[u8], data: &[u8]) -> PyResult<Vec<u8>> {
    encrypt(key, data).map_err(|_| PyValueError::new_err("the text is too long to encrypt"))
}

#[pyfunction]
pub(crate) fn unseal(key: &[u8], sealed: &[u8]) -> PyResult<Vec<u8>> {
    decrypt(key, sealed).map_err(|_| PyValueError::new_err("the text has another key, or is corrupt"))
}
