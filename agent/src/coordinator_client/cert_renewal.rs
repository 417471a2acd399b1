//! Renews this host agent's certificate in time, and reports when it is about to expire.

use std::{
    sync::Arc,
    time::{Duration, SystemTime},
};

use grayfin_proto::{
    tls::certificate_files::{self, Validity},
    util::clock::system_ms,
    v1::{Empty, host_agent_link_client::HostAgentLinkClient},
};
use grayfin_types::{Code, host::Problem};
use parking_lot::Mutex;
use tonic::{Request, transport::Channel};

use super::CoordinatorClient;
use crate::{files::PathExt, threads::run_blocking};

/// The interval between expiry checks. Months are left when renewal is due.
const CHECK_INTERVAL: Duration = Duration::from_hours(1);

const RETRY_INTERVAL: Duration = Duration::from_mins(10);

/// The timeout for the coordinator's response.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(20);

/// How long a renewal waits for a session. A host agent of another release never gets one.
const SESSION_TIMEOUT: Duration = Duration::from_secs(10);

/// Renews the certificate whenever less than a third of its lifetime is left. Runs forever.
pub(super) async fn renewal_loop(link: Arc<CoordinatorClient>) {
    let tls = &link.settings.tls;
    loop {
        let channels = renewal_channels(&link).await;
        let is_due = run_blocking(|| tls.validity()).is_ok_and(|it| it.is_renewal_due(system_ms()));
        let mut interval = CHECK_INTERVAL;
        for channel in channels.into_iter().filter(|_| is_due) {
            match renew(tls, channel).await {
                Ok(days) => {
                    tracing::info!(days, "this host agent's certificate was renewed");
                    break;
                }
                Err(why) => {
                    tracing::warn!(code = %Code::CertificateEnds, why, "the host agent's certificate could not be renewed");
                    interval = RETRY_INTERVAL;
                }
            }
        }
        tokio::time::sleep(interval).await;
    }
}

/// The session's channel; without a session, one to each configured coordinator.
async fn renewal_channels(link: &CoordinatorClient) -> Vec<Channel> {
    let mut sessions = link.watch_session();
    let connected = tokio::time::timeout(SESSION_TIMEOUT, sessions.wait_for(Option::is_some));
    if let Some(session) = connected.await.ok().and_then(|it| it.ok()?.clone()) {
        return vec![session.channel];
    }

    let dial = |address: &String| {
        let revoked = link.revoked.revoked_names().ok()?;
        link.settings.tls.channel_with_revoked(address, revoked).ok()
    };
    run_blocking(|| link.settings.coordinators.iter().filter_map(dial).collect())
}

async fn renew(tls: &certificate_files::TlsFiles, channel: Channel) -> Result<u64, String> {
    let mut client = HostAgentLinkClient::new(channel);
    let call = client.renew_certificate(Request::new(Empty {}));
    let response = tokio::time::timeout(RESPONSE_TIMEOUT, call).await;
    let response = response.map_err(|_| "no answer in time".to_owned())?;
    let certificate = response.map_err(|status| status.message().to_owned())?.into_inner();
    let validity = run_blocking(|| tls.install_renewed(&certificate.pem))
        .map_err(|e| grayfin_proto::net::client::error_chain(&e))?;
    Ok(validity.days_left(system_ms()))
}

/// Caches the certificate's validity by the file's modification time: every probe reports it.
#[derive(Debug, Default)]
pub(super) struct CertExpiryCache(Mutex<Option<(SystemTime, Validity)>>);

impl CertExpiryCache {
    pub(super) fn lifetime(&self, tls: &certificate_files::TlsFiles) -> Option<Validity> {
        let modified_at = tls.cert.stat().and_then(|file| file.modified()).ok()?;
        let mut cache = self.0.lock();
        if cache.is_none_or(|(cached_at, _)| cached_at != modified_at) {
            *cache = Some((modified_at, tls.validity().ok()?));
        }
        cache.map(|(_, validity)| validity)
    }
}

/// The state of a certificate that needs attention.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Expiry {
    Soon(Problem),
    /// The open session lives on, and hides that no new one would be accepted.
    Past(Problem),
}

/// Blocks.
pub(super) fn certificate_expiry(
    tls: &certificate_files::TlsFiles,
    cache: &CertExpiryCache,
) -> Option<Expiry> {
    judge_expiry(&tls.cert.display().to_string(), cache.lifetime(tls)?, system_ms())
}

fn judge_expiry(file: &str, validity: Validity, now_ms: u64) -> Option<Expiry> {
    let problem =
        |detail| Problem { code: Code::CertificateEnds, subject: file.to_owned(), detail };
    if validity.until_ms <= now_ms {
        let detail = "the host agent's certificate has expired: its next connection is refused";
        return Some(Expiry::Past(problem(detail.to_owned())));
    }
    let detail =
        format!("the host agent's certificate expires in {} days", validity.days_left(now_ms));
    validity.is_renewal_due(now_ms).then(|| Expiry::Soon(problem(detail)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_certificate_is_a_note_near_its_end_and_a_problem_after_it() {
        let judge = |now_ms| judge_expiry("f", Validity { from_ms: 0, until_ms: 900 }, now_ms);
        assert!(matches!(
            [100, 899, 900].map(judge),
            [None, Some(Expiry::Soon(_)), Some(Expiry::Past(_))]
        ));
    }
}
