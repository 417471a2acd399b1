//! Web authentication: a single-use link is exchanged for a session with the rights of the
//! certificate that requested it.
//!
//! Links and cookies are random secrets. Only their HMACs are kept, under a key derived from the
//! coordinator's own. So a lookup's timing and a session's file leak nothing, and all of them become
//! invalid when the coordinator gets another key.

use std::{collections::BTreeMap, io, path::Path, sync::Arc};

use data_encoding::HEXLOWER;
use grayfin_proto::net::server::KeyMaterial;
use parking_lot::Mutex;
use ring::hmac;

use crate::web::sessions::{Principal, SESSION_MS, Sessions};

/// How long a login link is valid.
pub(super) const LINK_MS: u64 = 5 * 60_000;

/// The maximum number of links per user; the oldest is evicted.
const LINKS_MAX: usize = 16;

#[derive(Debug)]
struct Link {
    principal: Principal,
    created_ms: u64,
    /// The HMAC of the form with which it was redeemed.
    redeemed_by: Option<String>,
}

impl Link {
    const fn is_recent(&self, now_ms: u64) -> bool {
        now_ms.abs_diff(self.created_ms) < LINK_MS
    }
}

/// Issues and checks the web UI's login links and cookies.
#[derive(Debug)]
pub(super) struct Logins {
    key: Arc<KeyMaterial>,
    links: Mutex<BTreeMap<String, Link>>,
    /// Held from a link's redemption until its session is open.
    redeeming: Mutex<()>,
    /// Makes each cookie from its link, and is known only to this process.
    salt: String,
    sessions: Sessions,
}

pub(super) fn new_secret() -> String {
    uuid::Uuid::new_v4().simple().to_string()
}

impl Logins {
    /// Blocking.
    pub(super) fn load(coordinators_key: Arc<KeyMaterial>, state_dir: &Path) -> Self {
        Self {
            key: coordinators_key,
            links: Mutex::default(),
            redeeming: Mutex::default(),
            salt: new_secret(),
            sessions: Sessions::load(state_dir),
        }
    }

    fn sign(&self, bytes: impl AsRef<[u8]>) -> String {
        let derived = hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, &self.key.bytes()), b"cookies");
        let key = hmac::Key::new(hmac::HMAC_SHA256, derived.as_ref());
        HEXLOWER.encode(hmac::sign(&key, bytes.as_ref()).as_ref())
    }

    /// Returns the secret of a new login link.
    pub(super) fn issue_link(&self, principal: Principal, now_ms: u64) -> String {
        let secret = new_secret();
        let mut links = self.links.lock();
        links.retain(|_, link| link.is_recent(now_ms));
        let user_links = links.iter().filter(|(_, link)| link.principal.name == principal.name);
        if user_links.clone().count() >= LINKS_MAX
            && let Some(oldest) =
                user_links.min_by_key(|(_, link)| link.created_ms).map(|it| it.0.clone())
        {
            links.remove(&oldest);
        }
        links.insert(self.sign(&secret), Link { principal, created_ms: now_ms, redeemed_by: None });
        secret
    }

    pub(super) fn is_unused(&self, secret: &str, now_ms: u64) -> bool {
        let links = self.links.lock();
        links
            .get(&self.sign(secret))
            .is_some_and(|it| it.is_recent(now_ms) && it.redeemed_by.is_none())
    }

    /// Consumes a login link, and returns the cookie of its session. Blocking.
    ///
    /// After a double tap, a browser drops the first response. So the same `form` gets the same
    /// cookie again: each form has a nonce.
    pub(super) fn redeem(&self, secret: &str, form: &[u8], now_ms: u64) -> Option<String> {
        let _redeeming = self.redeeming.lock();
        let cookie = self.sign([&self.salt, secret].concat());
        let submission = self.sign(form);

        let principal = {
            let mut links = self.links.lock();
            let link = links.get_mut(&self.sign(secret)).filter(|it| it.is_recent(now_ms))?;
            if let Some(first) = &link.redeemed_by {
                return (*first == submission && !form.is_empty()).then_some(cookie);
            }
            link.redeemed_by = Some(submission);
            let until_ms = link.principal.until_ms.min(now_ms.saturating_add(SESSION_MS));
            Principal { until_ms, ..link.principal.clone() }
        };

        if let Err(error) = self.sessions.begin(&self.sign(&cookie), &principal, now_ms) {
            tracing::warn!(%error, "a browser's session lasts only until this coordinator restarts");
        }
        Some(cookie)
    }

    /// The user of a cookie's session.
    pub(super) fn find_user(&self, cookie: &str) -> Option<Principal> {
        self.sessions.get(&self.sign(cookie))
    }

    /// Blocking.
    pub(super) fn log_out(&self, cookie: &str) -> io::Result<()> {
        self.sessions.end(&self.sign(cookie))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::web::sessions::tests::viewer;

    fn with_key(key: &[u8], dir: &Path) -> Logins {
        Logins::load(Arc::new(key.to_vec().into()), dir)
    }

    #[test]
    fn a_link_works_once_and_for_five_minutes() {
        let dir = tempfile::tempdir().unwrap();
        let logins = with_key(b"key", dir.path());
        let redeem = |link: &str, now_ms| logins.find_user(&logins.redeem(link, b"", now_ms)?);
        let [first, second] = [0, 0].map(|_| logins.issue_link(viewer(u64::MAX), 1_000));
        assert_eq!(redeem(&first, LINK_MS), Some(viewer(LINK_MS + SESSION_MS)));
        assert_eq!(redeem(&first, LINK_MS), None);
        assert_eq!(redeem(&second, 1_000 + LINK_MS), None);

        let logins = with_key(b"key", dir.path());
        let many: Vec<String> =
            (0..40).map(|now_ms| logins.issue_link(viewer(99), now_ms)).collect();
        let cookies = many.iter().filter_map(|link| logins.redeem(link, b"", 50));
        let users: Vec<Principal> = cookies.filter_map(|it| logins.find_user(&it)).collect();
        assert_eq!(users, vec![viewer(99); LINKS_MAX], "no session outlasts its certificate");
    }

    #[test]
    fn a_cookie_outlasts_a_restart_with_the_same_key_and_is_not_stored() {
        let dir = tempfile::tempdir().unwrap();
        let logins = with_key(b"key", dir.path());
        let cookie = logins.redeem(&logins.issue_link(viewer(9), 0), b"", 0).unwrap();
        assert_eq!(with_key(b"key", dir.path()).find_user(&cookie), Some(viewer(9)));
        assert_eq!(with_key(b"other", dir.path()).find_user(&cookie), None);

        let file = std::fs::read_dir(dir.path().join("web-sessions")).unwrap().next().unwrap();
        assert_eq!(logins.find_user(file.unwrap().file_name().to_str().unwrap()), None);
    }
}
