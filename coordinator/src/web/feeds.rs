//! Live feeds of the pages that have viewers. Each page is rendered once for all of its viewers,
//! and only changed parts are sent. A slow viewer skips renderings and never blocks anybody.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use axum::body::Bytes;
use grayfin_language::Language;
use grayfin_proto::{cli::command_line::sanitize, net::server::CallSlot, v1::PageRequest};
use parking_lot::Mutex;
use tokio::{
    sync::watch,
    time::{Instant, sleep, sleep_until},
};

use crate::{
    auth,
    web::{Page, WebService, page},
};

/// Observations that are not written to the replicated state show up within this time.
const REFRESH_INTERVAL: Duration = Duration::from_secs(1);

/// After a rendering, the feed sleeps for this multiple of the time that it took, queueing
/// included; and at least for `PAUSE_MIN`.
const PAUSE_FACTOR: u32 = 3;
const PAUSE_MIN: Duration = Duration::from_millis(100);

/// The latest rendering of a page, shared by all of its viewers.
#[derive(Debug, Default)]
pub(super) struct RenderedPage {
    pub(super) page: Page,
    /// Each part as a server-sent event.
    pub(super) events: BTreeMap<String, Bytes>,
}

impl RenderedPage {
    fn from_page(page: Page) -> Self {
        let event = |(id, html): &(String, String)| {
            let data = serde_json::json!({ "id": id, "html": sanitize(html) });
            (id.clone(), format!("data: {data}\n\n").into())
        };
        Self { events: page.parts.iter().map(event).collect(), page }
    }
}

/// `None` until the first rendering.
pub(super) type Feed = watch::Receiver<Option<Arc<RenderedPage>>>;

type PageKey = (String, bool, String);

/// Live updates of web pages: each page is rendered once for all its viewers.
#[derive(Debug, Default)]
pub(super) struct Feeds(Mutex<BTreeMap<PageKey, watch::Sender<Option<Arc<RenderedPage>>>>>);

impl Feeds {
    /// Subscribes to a page. A page without viewers needs a slot from `acquire_slot`, which is held
    /// for as long as the page is rendered.
    pub(super) fn subscribe(
        self: &Arc<Self>,
        pages: &WebService,
        request: PageRequest,
        acquire_slot: impl FnOnce() -> Option<CallSlot>,
    ) -> Option<Feed> {
        let key = (request.path.clone(), request.for_operator, request.language.clone());
        let mut senders = self.0.lock();
        if let Some(feed) = senders.get(&key) {
            return Some(feed.subscribe());
        }

        let slot = acquire_slot()?;
        let (out, feed) = watch::channel(None);
        senders.insert(key.clone(), out.clone());

        let feeds = Arc::clone(self);
        let pages = pages.clone();
        tokio::spawn(async move {
            let _slot = slot;
            feeds.render_while_watched(&pages, &request, &key, &out).await;
        });
        Some(feed)
    }

    /// Renders a page into `out` after each change and at intervals, until it has no viewer.
    async fn render_while_watched(
        &self,
        pages: &WebService,
        request: &PageRequest,
        key: &PageKey,
        out: &watch::Sender<Option<Arc<RenderedPage>>>,
    ) {
        let mut changes = pages.0.ctx.store.changes();
        while self.retain_if_watched(key, out) {
            let started_at = Instant::now();
            changes.mark_unchanged();
            let page = pages.fetch_page(request).await.unwrap_or_else(|status| {
                let last = out.borrow().as_ref().map(|last| last.page.clone());
                let language: Language = request.language.parse().unwrap_or_default();
                language.with_language(|| page::error_page(last, &auth::describe_status(&status)))
            });
            out.send_replace(Some(Arc::new(RenderedPage::from_page(page))));

            // Pause in proportion to the rendering time, to limit the load of a costly page.
            sleep((started_at.elapsed() * PAUSE_FACTOR).clamp(PAUSE_MIN, REFRESH_INTERVAL * 5))
                .await;
            tokio::select! {
                Ok(()) = changes.changed() => {}
                () = sleep_until(started_at + REFRESH_INTERVAL) => {}
            }
        }
    }

    /// Evicts the feed if it has no subscribers left. Returns whether it still has any.
    fn retain_if_watched(
        &self,
        key: &PageKey,
        out: &watch::Sender<Option<Arc<RenderedPage>>>,
    ) -> bool {
        let mut senders = self.0.lock();
        let is_followed = !out.is_closed();
        if !is_followed {
            senders.remove(key);
        }
        is_followed
    }
}
