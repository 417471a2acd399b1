//! Market calendars, which a fleet's maintenance windows may depend on. DolphinDB is queried only
//! for those that the leader requests.

use std::{sync::Arc, time::Duration};

use grayfin_proto::{
    v1::{CalendarWanted, host_agent_link_client::HostAgentLinkClient},
    wire::documents,
};
use grayfin_types::{ClusterId, windows::CalendarFacts};
use tokio::time::timeout;
use tonic::transport::Channel;

use crate::{coordinator_client::CoordinatorClient, probe::FactSource};

/// The interval between polls for requests: 10,000 host agents make 170 a second.
const ASK_EVERY: Duration = Duration::from_mins(1);

/// The timeout for the coordinator's response.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(20);

/// Sends the requested calendars. Runs forever.
pub(crate) async fn send_calendars<L: FactSource>(
    link: Arc<CoordinatorClient>,
    fact_source: Arc<L>,
) {
    let mut sessions = link.watch_session();
    loop {
        let Ok(session) = sessions.wait_for(Option::is_some).await.map(|it| it.clone()) else {
            return;
        };
        // Calendars can wait while this host is locked.
        let is_idle = link.ledger.state(|state| state.open_token().is_none());
        if is_idle
            && let Some(session) = session
            && let Err(why) = sync_calendars(&link, fact_source.as_ref(), session.channel).await
        {
            tracing::debug!(why, "no calendar was told");
        }
        tokio::time::sleep(ASK_EVERY).await;
    }
}

/// Asks the coordinator which trading calendars it wants, then reads and sends them.
async fn sync_calendars<L: FactSource>(
    link: &CoordinatorClient,
    fact_source: &L,
    channel: Channel,
) -> Result<(), String> {
    let mut calendars = Vec::new();
    for CalendarWanted { cluster, market } in exchange_calendars(channel.clone(), &[]).await? {
        let cluster = ClusterId::new(cluster).map_err(|error| error.to_string())?;
        if link.settings.installation(&cluster).is_some() {
            let trading_days = fact_source.trading_days(&cluster, &market).await;
            calendars.push(CalendarFacts { cluster, market, trading_days });
        }
    }
    if calendars.is_empty() {
        Ok(())
    } else {
        exchange_calendars(channel, &calendars).await.map(drop)
    }
}

/// Sends the given calendars, and returns the ones that the coordinator requests.
pub(super) async fn exchange_calendars(
    channel: Channel,
    calendars: &[CalendarFacts],
) -> Result<Vec<CalendarWanted>, String> {
    let mut client = HostAgentLinkClient::new(channel);
    let response =
        timeout(RESPONSE_TIMEOUT, client.calendars(documents::to_document(&calendars))).await;
    let response = response.map_err(|_| "no answer in time".to_owned())?;
    Ok(response.map_err(|status| status.message().to_owned())?.into_inner().wanted)
}
