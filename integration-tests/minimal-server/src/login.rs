//! The encrypted login.

use std::sync::LazyLock;

use anyhow::{Result, anyhow, ensure};
use rsa::PrivateKey;
use rsa::pkcs8::{EncodePublicKey, LineEnding};

use crate::run::Arguments;

static KEY: LazyLock<rsa::Result<PrivateKey>> =
    LazyLock::new(|| PrivateKey::new(&mut rand::rng(), 2048));

fn key() -> Result<&'static PrivateKey> {
    KEY.as_ref().map_err(|error| anyhow!("{error}"))
}

pub(crate) fn public_key() -> Result<String> {
    Ok(key()?.to_public_key().to_public_key_pem(LineEnding::LF)?)
}

/// Fails unless the arguments of `login` are those of the administrator.
pub(crate) fn verify(arguments: &Arguments) -> Result<()> {
    let mut texts = Vec::new();
    for (_, argument) in arguments.iter().take(2) {
        let base64 = String::from_iter(argument.text().split_whitespace());
        texts.push(
            key()?.pkcs1v15_decrypt(&data_encoding::BASE64.decode(base64.as_bytes())?)?.to_vec(),
        );
    }
    ensure!(texts == [&b"admin"[..], b"123456"], "The user name or password is incorrect.");
    Ok(())
}
