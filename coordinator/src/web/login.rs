//! Web authentication: a single-use link is exchanged for a cookie with the rights of the
//! certificate that requested it.
//!
//! The cookie is signed with a key derived from the coordinator's own. So it survives a restart,
//! needs no server-side state, and becomes invalid when the coordinator gets another key.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use data_encoding::BASE64URL_NOPAD;
use grayfin_proto::server::KeyMaterial;
use parking_lot::Mutex;
use ring::hmac;
use serde::{Deserialize, Serialize};

/// How long a login link is valid.
pub(super) const LINK_MS: u64 = 5 * 60_000;

/// How long a cookie is valid, unless its certificate expires earlier.
pub(super) const COOKIE_MS: u64 = 7 * 24 * 3_600_000;

/// The maximum number of unused links per user; the oldest is evicted.
const LINKS_MAX: usize = 16;

/// An authenticated user of the web page.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Principal {
    pub(super) name: String,
    pub(super) is_operator: bool,
    pub(super) serial: String,
    /// Milliseconds since 1970.
    pub(super) until_ms: u64,
}

impl Principal {
    pub(super) fn can_view(&self, revoked: &BTreeSet<String>, now_ms: u64) -> bool {
        // No cookie issued here expires later, even if the clock has since been set back a little.
        let latest_ms = now_ms.saturating_add(COOKIE_MS + LINK_MS);
        now_ms < self.until_ms && self.until_ms <= latest_ms && !revoked.contains(&self.serial)
    }
}

/// Issues and checks the web page's login links and cookies.
#[derive(Debug)]
pub(super) struct Logins {
    secret: Arc<KeyMaterial>,
    /// Each link's user and creation time, keyed by the signature of its secret so that lookup
    /// timing leaks nothing.
    links: Mutex<BTreeMap<String, (Principal, u64)>>,
}

impl Logins {
    pub(super) fn new(coordinators_key: Arc<KeyMaterial>) -> Self {
        Self { secret: coordinators_key, links: Mutex::default() }
    }

    fn signing_key(&self) -> hmac::Key {
        let derived =
            hmac::sign(&hmac::Key::new(hmac::HMAC_SHA256, &self.secret.bytes()), b"cookies");
        hmac::Key::new(hmac::HMAC_SHA256, derived.as_ref())
    }

    fn sign(&self, text: &str) -> String {
        BASE64URL_NOPAD.encode(hmac::sign(&self.signing_key(), text.as_bytes()).as_ref())
    }

    /// Returns the secret of a new login link.
    pub(super) fn issue_link(&self, principal: Principal, now_ms: u64) -> String {
        let secret = uuid::Uuid::new_v4().simple().to_string();
        let mut links = self.links.lock();
        links.retain(|_, (_, created_ms)| now_ms.abs_diff(*created_ms) < LINK_MS);
        let user_links = links.iter().filter(|(_, (other, _))| other.name == principal.name);
        if user_links.clone().count() >= LINKS_MAX
            && let Some(oldest) =
                user_links.min_by_key(|(_, (_, created_ms))| *created_ms).map(|it| it.0.clone())
        {
            links.remove(&oldest);
        }
        links.insert(self.sign(&secret), (principal, now_ms));
        secret
    }

    /// Consumes a login link.
    pub(super) fn redeem(&self, secret: &str, now_ms: u64) -> Option<Principal> {
        let mut links = self.links.lock();
        let (principal, created_ms) = links.remove(&self.sign(secret))?;
        let until_ms = principal.until_ms.min(now_ms.saturating_add(COOKIE_MS));
        (now_ms.abs_diff(created_ms) < LINK_MS).then_some(Principal { until_ms, ..principal })
    }

    pub(super) fn issue_cookie(&self, principal: &Principal) -> String {
        let text = serde_json::to_vec(principal).expect("plain data types always serialise");
        let text = BASE64URL_NOPAD.encode(&text);
        format!("{text}.{}", self.sign(&text))
    }

    /// Checks the cookie's signature and returns its user.
    pub(super) fn verify_cookie(&self, cookie: &str) -> Option<Principal> {
        let (text, signature) = cookie.split_once('.')?;
        hmac::verify(
            &self.signing_key(),
            text.as_bytes(),
            &BASE64URL_NOPAD.decode(signature.as_bytes()).ok()?,
        )
        .ok()?;
        serde_json::from_slice(&BASE64URL_NOPAD.decode(text.as_bytes()).ok()?).ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn with_key(key: &[u8]) -> Logins {
        Logins::new(Arc::new(key.to_vec().into()))
    }

    #[test]
    fn a_cookie_that_claims_more_than_a_week_is_refused() {
        let may = |until_ms| viewer(until_ms).can_view(&BTreeSet::new(), 1_000);
        assert_eq!(
            [may(1_000 + COOKIE_MS), may(2 * COOKIE_MS), may(u64::MAX)],
            [true, false, false]
        );
    }

    fn viewer(until_ms: u64) -> Principal {
        Principal { name: "ann".to_owned(), is_operator: false, serial: "3f".to_owned(), until_ms }
    }

    #[test]
    fn a_link_works_once_and_for_five_minutes() {
        let logins = with_key(b"key");
        let [first, second] = [0, 0].map(|_| logins.issue_link(viewer(u64::MAX), 1_000));
        assert_eq!(logins.redeem(&first, LINK_MS), Some(viewer(LINK_MS + COOKIE_MS)));
        assert_eq!(logins.redeem(&first, LINK_MS), None);
        assert_eq!(logins.redeem(&second, 1_000 + LINK_MS), None);
        let many: Vec<String> =
            (0..40).map(|now_ms| logins.issue_link(viewer(99), now_ms)).collect();
        let work: Vec<Principal> = many.iter().filter_map(|link| logins.redeem(link, 50)).collect();
        assert_eq!(work, vec![viewer(99); LINKS_MAX], "no cookie outlasts its certificate");
    }

    #[test]
    fn a_cookie_outlasts_a_restart_and_cannot_be_changed() {
        let logins = with_key(b"key");
        let cookie = logins.issue_cookie(&viewer(9));
        assert_eq!(with_key(b"key").verify_cookie(&cookie), Some(viewer(9)));
        assert_eq!(with_key(b"other").verify_cookie(&cookie), None);
        let raised = logins.issue_cookie(&Principal { is_operator: true, ..viewer(9) });
        let forged =
            format!("{}.{}", raised.split_once('.').unwrap().0, cookie.split_once('.').unwrap().1);
        assert_eq!(logins.verify_cookie(&forged), None);
        let (none, own) = (BTreeSet::new(), BTreeSet::from(["3f".to_owned()]));
        let may = [(&none, 8), (&none, 9), (&own, 8)]
            .map(|(revoked, now_ms)| viewer(9).can_view(revoked, now_ms));
        assert_eq!(may, [true, false, false]);
    }
}
