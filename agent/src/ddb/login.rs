//! Logins. Outside TLS the name and the password are encrypted with a key that the node gives out,
//! as the vendor's Java client does it. That keeps them from a listener, but not from an impostor.

use std::fmt;

use data_encoding::BASE64_MIME;
use rsa::{PublicKey, pkcs8::DecodePublicKey};

use crate::ddb::{Endpoint, Error, Value, is_bad_credentials_message, is_transient};

/// A user name with its password.
#[derive(Clone, PartialEq, Eq)]
pub struct Login {
    pub user: String,
    password: String,
    /// It is sent with the connect request, without an encryption of its own.
    pub(super) is_inline: bool,
}

impl fmt::Debug for Login {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Login").field("user", &self.user).finish_non_exhaustive()
    }
}

impl Login {
    pub fn new(user: impl Into<String>, password: impl Into<String>) -> Self {
        Self { user: user.into(), password: password.into(), is_inline: false }
    }

    /// For a connection with TLS, or a site that allows clear text.
    pub(super) fn inline(&self) -> Self {
        Self { is_inline: true, ..self.clone() }
    }

    /// The body of a connect request that logs in.
    pub(super) fn connect_body(&self, endpoint: &Endpoint) -> Result<String, Error> {
        let Self { user, password, .. } = self;
        if [user, password].iter().any(|text| text.contains(['\n', '\0'])) {
            let what = "a user name or password with a line break";
            return Err(Error::Request { endpoint: endpoint.clone(), what });
        }
        Ok(format!("connect\nlogin\n{user}\n{password}\nfalse"))
    }

    /// The arguments of `login`, for the node's reply to `getDynamicPublicKey`.
    pub(super) fn encrypt(
        &self,
        endpoint: &Endpoint,
        key_reply: Result<Value, Error>,
    ) -> Result<[Value; 3], Error> {
        let key = parse_key(endpoint, key_reply)?;
        let encrypt = |text: &str| {
            let bytes = key.pkcs1v15_encrypt(text.as_bytes()).map_err(|_| Error::Request {
                endpoint: endpoint.clone(),
                what: "a user name or password that is too long for the node's key",
            })?;
            Ok(Value::text(BASE64_MIME.encode(&bytes).trim_end()))
        };
        Ok([encrypt(&self.user)?, encrypt(&self.password)?, Value::bool(true)])
    }

    /// Fails unless the reply accepts the login. The server's error text is redacted.
    pub(super) fn check_reply(
        &self,
        endpoint: &Endpoint,
        reply: Result<Value, Error>,
    ) -> Result<(), Error> {
        let refusal = |text: &str| Error::Refused {
            endpoint: endpoint.clone(),
            user: self.user.clone(),
            text: self.explain(text),
        };
        match reply {
            Ok(value) if value.boolean() == Some(false) => {
                Err(refusal("the node answered `false`"))
            }
            Ok(_) => Ok(()),
            Err(Error::Server { text, .. }) if is_bad_credentials_message(&text) => {
                Err(refusal(&text))
            }
            Err(Error::Server { endpoint, text, tag }) => {
                let will_pass = tag.is_some() || is_transient(&text);
                let text = if will_pass { self.redact(&text) } else { self.explain(&text) };
                Err(Error::Server { endpoint, text, tag })
            }
            Err(error) => Err(error),
        }
    }

    /// A node that cannot decrypt the password may call it wrong.
    fn explain(&self, text: &str) -> String {
        let text = self.redact(text);
        if self.is_inline { text } else { with_clear_text_hint(&text) }
    }

    /// Redacts the password from a node's message, in case the node echoes it.
    fn redact(&self, text: &str) -> String {
        if self.password.is_empty() {
            return text.to_owned();
        }
        text.replace(&self.password, "***")
    }
}

fn parse_key(endpoint: &Endpoint, reply: Result<Value, Error>) -> Result<PublicKey, Error> {
    let key = match reply {
        Ok(value) => {
            value.to_text().and_then(|pem| PublicKey::from_public_key_pem(pem.trim()).ok())
        }
        Err(Error::Server { text, tag: None, .. }) if !is_transient(&text) => None,
        Err(error) => return Err(error),
    };
    // No password was tried, so this is no refusal, and the next probe asks again.
    key.ok_or_else(|| Error::Protocol {
        endpoint: endpoint.clone(),
        what: with_clear_text_hint("`getDynamicPublicKey` gives no RSA key"),
    })
}

fn with_clear_text_hint(text: &str) -> String {
    let text = text.trim_end_matches('.');
    format!(
        "{text} (a server that takes no encrypted login needs `clear_text_login = true` in agent.toml)"
    )
}
