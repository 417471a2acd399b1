//! The key of encrypted logins. Each process makes its own, so a client that keeps one fails after a restart.

use std::sync::LazyLock;

use data_encoding::BASE64;
use rsa::PrivateKey;
use rsa::pkcs8::{EncodePublicKey, LineEnding};

/// The smallest size, because every simulated node makes one.
static KEY: LazyLock<Option<PrivateKey>> =
    LazyLock::new(|| PrivateKey::new(&mut rand::rng(), 1024).ok());

/// What `getDynamicPublicKey` returns.
#[must_use]
pub fn public_pem() -> Option<String> {
    KEY.as_ref()?.to_public_key().to_public_key_pem(LineEnding::LF).ok()
}

/// Reads an argument of an encrypted `login`.
#[must_use]
pub fn decrypt(text: &str) -> Option<String> {
    let bytes = BASE64.decode(text.replace(['\r', '\n'], "").as_bytes()).ok()?;
    String::from_utf8(KEY.as_ref()?.pkcs1v15_decrypt(&bytes).ok()?.to_vec()).ok()
}
