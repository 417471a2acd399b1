//! Market calendars, which a fleet's maintenance windows may depend on. DolphinDB is queried only for those that the
//! leader requests.

use std::{sync::Arc, time::Duration};

use grayfin_proto::{
    documents,
    v1::{CalendarWanted, host_agent_link_client::HostAgentLinkClient},
};
use grayfin_types::{ClusterId, windows::CalendarFacts};
use tokio::time::timeout;
use tonic::transport::Channel;

use crate::{coordinator_client::Link, probe::FactSource};

/// The interval between polls for requests: 10,000 host agents make 170 a second.
const ASK_EVERY: Duration = Duration::from_mins(1);

/// The timeout for the coordinator's response.
const ANSWER_MAX: Duration = Duration::from_secs(20);

/// Sends the requested calendars. Runs forever.
pub(crate) async fn send_calendars<L: FactSource>(link: Arc<Link>, look: Arc<L>) {
    let mut connected = link.watch_session();
    loop {
        let Ok(session) = connected.wait_for(Option::is_some).await.map(|it| it.clone()) else {
            return;
        };
        // A host that is being upgraded has other things to do.
        let idle = link.ledger.state(|state| state.open_token().is_none());
        if let Some(session) = session.filter(|_| idle)
            && let Err(why) = sync_calendars(&link, look.as_ref(), session.channel).await
        {
            tracing::debug!(why, "no calendar was told");
        }
        tokio::time::sleep(ASK_EVERY).await;
    }
}

async fn sync_calendars<L: FactSource>(
    link: &Link,
    look: &L,
    channel: Channel,
) -> Result<(), String> {
    let mut said = Vec::new();
    for CalendarWanted { cluster, market } in exchange_calendars(channel.clone(), &[]).await? {
        let cluster = ClusterId::new(cluster).map_err(|error| error.to_string())?;
        if link.settings.installation(&cluster).is_some() {
            let trading_days = look.trading_days(&cluster, &market).await;
            said.push(CalendarFacts { cluster, market, trading_days });
        }
    }
    if said.is_empty() { Ok(()) } else { exchange_calendars(channel, &said).await.map(drop) }
}

/// Sends the given calendars, and returns the ones that the coordinator requests.
pub(super) async fn exchange_calendars(
    channel: Channel,
    said: &[CalendarFacts],
) -> Result<Vec<CalendarWanted>, String> {
    let mut client = HostAgentLinkClient::new(channel);
    let answer = timeout(ANSWER_MAX, client.calendars(documents::to_document(&said))).await;
    let answer = answer.map_err(|_| "no answer in time".to_owned())?;
    Ok(answer.map_err(|status| status.message().to_owned())?.into_inner().wanted)
}
