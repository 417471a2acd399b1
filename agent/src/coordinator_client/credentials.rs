//! The link's TLS identity and trust roots. The files are reloaded for each session, because certificates are renewed
//! and operators fix them. While their volume hangs, the last loaded ones are used.

use std::{sync::Arc, time::Duration};

use grayfin_proto::client::{Connector, error_chain};
use tokio::{task::JoinHandle, time::timeout};

use crate::coordinator_client::Link;

/// The timeout for reading four small files.
const READ_MAX: Duration = Duration::from_secs(1);

/// Loads the TLS files off the runtime. It survives reconnects, because a blocked read cannot be cancelled.
#[derive(Debug, Default)]
pub(super) struct CredentialLoader {
    last: Option<Connector>,
    at_work: Option<JoinHandle<Result<Connector, String>>>,
}

impl CredentialLoader {
    pub(super) async fn load(&mut self, link: &Arc<Link>) -> Result<Connector, String> {
        let own = Arc::clone(link);
        let at_work = self.at_work.get_or_insert_with(|| {
            tokio::task::spawn_blocking(move || {
                // Loads the revocation list into memory.
                own.revoked.revoked_names().map_err(|e| e.to_string())?;
                own.settings.tls.connector().map_err(|e| error_chain(&e))
            })
        });
        if let Ok(read) = timeout(READ_MAX, at_work).await {
            self.at_work = None;
            self.last = Some(read.map_err(|e| e.to_string())??);
        }
        let hangs =
            || format!("the volume of `{}` does not answer", link.settings.tls.cert.display());
        self.last.clone().ok_or_else(hangs)
    }
}
