//! The link's TLS identity and trust roots. The files are reloaded for each session, because
//! certificates are renewed and operators fix them. While their volume hangs, the last loaded ones
//! are used.

use std::{sync::Arc, time::Duration};

use grayfin_proto::net::client::{Connector, error_chain};
use tokio::{task::JoinHandle, time::timeout};

use crate::coordinator_client::CoordinatorClient;

/// The timeout for reading four small files.
const READ_MAX: Duration = Duration::from_secs(1);

/// Loads the TLS files off the runtime. It survives reconnects, because a blocked read cannot be
/// cancelled.
#[derive(Debug, Default)]
pub(super) struct CredentialLoader {
    last_loaded: Option<Connector>,
    load_task: Option<JoinHandle<Result<Connector, String>>>,
}

impl CredentialLoader {
    /// Reads the TLS files. If the disk does not answer in time, returns the last loaded connector,
    /// and leaves the read running for the next call.
    pub(super) async fn load(
        &mut self,
        link: &Arc<CoordinatorClient>,
    ) -> Result<Connector, String> {
        let task_link = Arc::clone(link);
        let task = self.load_task.get_or_insert_with(|| {
            tokio::task::spawn_blocking(move || {
                // The hello needs the history and the revocation list in memory.
                task_link.history.load();
                task_link.revoked.revoked_names().map_err(|e| e.to_string())?;
                task_link.settings.tls.connector().map_err(|e| error_chain(&e))
            })
        });

        if let Ok(result) = timeout(READ_MAX, task).await {
            self.load_task = None;
            self.last_loaded = Some(result.map_err(|e| e.to_string())??);
        }
        let timeout_message =
            || format!("the volume of `{}` does not answer", link.settings.tls.cert.display());
        self.last_loaded.clone().ok_or_else(timeout_message)
    }
}
