//! The HTTP routes for browsers. None of them changes anything but the browser's own session.

use std::{convert::Infallible, sync::Arc};

use axum::{
    Extension, Router,
    body::{Body, Bytes},
    extract::{DefaultBodyLimit, Path, State},
    http::{
        HeaderMap, HeaderName, HeaderValue, StatusCode, Uri,
        header::{self, CONTENT_TYPE, COOKIE, SET_COOKIE},
        uri::PathAndQuery,
    },
    middleware::map_response,
    response::{self, AppendHeaders, IntoResponse, Redirect, Response},
    routing::{get, post},
};
use data_encoding::BASE64URL_NOPAD;
use grayfin_language::Language;
use grayfin_proto::{net::server::ConcurrencyLimits, util::clock::system_ms, v1::PageRequest};
use maud::{Html, html};
use tokio::{sync::mpsc, task::spawn_blocking};
use tokio_stream::{StreamExt, wrappers::ReceiverStream};

use crate::{
    http::ConnectInfo,
    web::{
        WebService,
        feeds::{Feed, Feeds, RenderedPage},
        login::{Logins, new_secret},
        page::{self, SCRIPT, STYLE},
        sessions::{Principal, SESSION_MS},
        text::LocalizedText,
    },
};

/// The maximum length of a page's path and query.
const ADDRESS_MAX: usize = 1_024;

/// Connections per user, as on the gRPC port.
const CONNECTIONS_MAX: usize = 1_024;

/// Distinct pages rendered for one user at a time. Each one queues with all other pages, and with
/// the metrics.
const PAGES_MAX: usize = 64;

/// The cookie with the language that a reader has chosen, and its lifetime.
const LANGUAGE: &str = "grayfin_language";
const LANGUAGE_MS: u64 = 365 * 24 * 3_600_000;

/// The cookie with the page that a browser has asked for before its login, and its lifetime.
const LANDING: &str = "grayfin_landing";
const LANDING_MS: u64 = 15 * 60_000;

/// The maximum size of a submitted form.
const FORM_MAX: usize = 1_024;

const HEADERS: [(HeaderName, &str); 5] = [
    (
        header::CONTENT_SECURITY_POLICY,
        "default-src 'none'; style-src 'self'; script-src 'self'; connect-src 'self'; img-src \
         data:; form-action 'self'; frame-ancestors 'none'; base-uri 'none'",
    ),
    (header::X_CONTENT_TYPE_OPTIONS, "nosniff"),
    (header::X_FRAME_OPTIONS, "DENY"),
    (header::REFERRER_POLICY, "no-referrer"),
    (header::CACHE_CONTROL, "no-store"),
];

/// The axum state of the web page's routes.
#[derive(Debug, Clone)]
struct RouterState {
    pages: WebService,
    logins: Arc<Logins>,
    feeds: Arc<Feeds>,
    /// Limits on connections and pages, by user name.
    connections: Arc<ConcurrencyLimits>,
    open_pages: Arc<ConcurrencyLimits>,
}

pub(super) fn build_router(pages: WebService, logins: Arc<Logins>) -> Router {
    let static_file = |content_type: &'static str, text: &'static str| {
        get(async move || ([(CONTENT_TYPE, content_type)], text))
    };
    Router::new()
        .route("/style.css", static_file("text/css; charset=utf-8", STYLE))
        .route("/live.js", static_file("text/javascript; charset=utf-8", SCRIPT))
        .route("/login/{secret}", get(show_login_form).post(log_in))
        .route("/logout", post(log_out))
        .route("/events/", get(stream_events))
        .route("/events/{*page}", get(stream_events))
        .fallback(get(show_page))
        .layer(DefaultBodyLimit::max(FORM_MAX))
        .layer(map_response(async |mut response: Response| {
            response
                .headers_mut()
                .extend(HEADERS.map(|(name, value)| (name, HeaderValue::from_static(value))));
            response
        }))
        .with_state(RouterState {
            pages,
            logins,
            feeds: Arc::default(),
            connections: Arc::default(),
            open_pages: Arc::default(),
        })
}

impl RouterState {
    /// Browsers scope cookies by host name and ignore the port.
    fn cookie_name(&self) -> String {
        format!("grayfin{}", self.pages.0.ctx.store.id())
    }

    /// Not `Strict`: the link in a notification is opened from another site.
    fn set_cookie(&self, name: &str, value: &str, lifetime_ms: u64) -> (HeaderName, String) {
        let web = self.pages.0.ctx.config.web.as_ref();
        let secure =
            if web.is_some_and(|web| web.url.starts_with("https:")) { "; Secure" } else { "" };
        let age = lifetime_ms / 1_000;
        let line = format!("{name}={value}; Max-Age={age}; Path=/; HttpOnly; SameSite=Lax{secure}");
        (SET_COOKIE, line)
    }

    fn is_authorized(&self, principal: &Principal) -> bool {
        let store = &self.pages.0.ctx.store;
        // A diverged coordinator does not know all certificates that were revoked.
        !store.is_diverged() && principal.can_view(&store.state().coordinators.revoked, system_ms())
    }

    /// Returns the user of the request's cookie, if that is currently valid.
    fn authenticate(&self, headers: &HeaderMap) -> Option<Principal> {
        let name = self.cookie_name();
        let mut principals =
            cookie_values(headers, &name).filter_map(|cookie| self.logins.find_user(cookie));
        principals.find(|it| self.is_authorized(it))
    }

    /// The language in the URL, or else the reader's earlier choice. Otherwise a Chinese browser
    /// gets Chinese, as a Chinese terminal does, and any other the site's default.
    fn language(&self, headers: &HeaderMap, uri: &Uri) -> Language {
        let from_cookie = || cookie_values(headers, LANGUAGE).find_map(|it| it.parse().ok());
        let of_browser = || {
            let accepted = headers.get(header::ACCEPT_LANGUAGE)?.to_str().ok()?;
            accepted.split([',', ';']).next()?.parse().ok().filter(|it| *it == Language::Chinese)
        };
        let chosen = requested_language(uri).or_else(from_cookie).or_else(of_browser);
        chosen.unwrap_or(self.pages.0.ctx.config.language)
    }

    /// Authenticates the request and subscribes its user to the page.
    fn subscribe(
        &self,
        headers: &HeaderMap,
        connect_info: &ConnectInfo,
        address: &str,
        language: Language,
    ) -> Result<(Principal, Feed), StatusCode> {
        let principal = self.authenticate(headers).ok_or(StatusCode::FORBIDDEN)?;
        let has_connection_slot = connect_info.try_mark_authenticated(|| {
            self.connections.try_acquire(&principal.name, CONNECTIONS_MAX)
        });
        if !has_connection_slot {
            return Err(StatusCode::TOO_MANY_REQUESTS);
        }

        // An overlong address is replaced with that of a page that does not exist.
        let path = if address.len() > ADDRESS_MAX { "/none" } else { address };
        let path = path.to_owned();
        let language = language.code().to_owned();
        let request = PageRequest { path, for_operator: principal.is_operator, language };
        let feed = self.feeds.subscribe(&self.pages, request, || {
            self.open_pages.try_acquire(&principal.name, PAGES_MAX)
        });
        Ok((principal, feed.ok_or(StatusCode::TOO_MANY_REQUESTS)?))
    }
}

fn cookie_values<'a>(headers: &'a HeaderMap, name: &'a str) -> impl Iterator<Item = &'a str> {
    let lines = headers.get_all(COOKIE).into_iter().filter_map(|line| line.to_str().ok());
    let cookies = lines.flat_map(|line| line.split(';'));
    cookies.filter_map(move |it| it.trim().strip_prefix(name)?.strip_prefix('='))
}

fn requested_language(uri: &Uri) -> Option<Language> {
    uri.query()?.split('&').find_map(|it| it.strip_prefix("lang=")?.parse().ok())
}

fn anonymous_response(status: StatusCode, title: &str, body: &Html) -> Response {
    (status, response::Html(page::anonymous_page(title, body))).into_response()
}

fn login_required(title: &str) -> Response {
    let advice = "Type `grayfin web login` in a terminal, and open the link that it prints. It \
                  works once, within five minutes.";
    anonymous_response(StatusCode::FORBIDDEN, title, &html! { p { (LocalizedText(advice)) } })
}

fn too_many_pages() -> Response {
    let advice = "Close some of them, and load this one again.";
    anonymous_response(
        StatusCode::TOO_MANY_REQUESTS,
        "You have too many pages open",
        &html! { p { (LocalizedText(advice)) } },
    )
}

/// The page that a browser has asked for before its login, if that is one of this site.
fn landing_page(headers: &HeaderMap) -> Redirect {
    let remembered = cookie_values(headers, LANDING).find_map(|value| {
        let path = PathAndQuery::try_from(BASE64URL_NOPAD.decode(value.as_bytes()).ok()?).ok()?;
        // `//` and `/\` begin the address of another site.
        let is_local = matches!(path.as_str().as_bytes(), [b'/', b'a'..=b'z', ..]);
        is_local.then_some(path)
    });
    Redirect::to(remembered.as_ref().map_or("/", PathAndQuery::as_str))
}

/// A browser that is logged in has no use for the link anyway.
fn refuse_link(site: &RouterState, headers: &HeaderMap, uri: &Uri) -> Response {
    if site.authenticate(headers).is_some() {
        return landing_page(headers).into_response();
    }
    let language = site.language(headers, uri);
    language.with_language(|| login_required("This link was used, or is too old"))
}

/// Chat clients open links to show a preview: that must not consume the link.
async fn show_login_form(
    State(site): State<RouterState>,
    Path(secret): Path<String>,
    uri: Uri,
    headers: HeaderMap,
) -> Response {
    if !site.logins.is_unused(&secret, system_ms()) {
        return refuse_link(&site, &headers, &uri);
    }
    site.language(&headers, &uri).with_language(|| {
        let form = html! {
            form method="post" {
                input type="hidden" name="nonce" value=(new_secret());
                button { (LocalizedText("Open the web UI")) }
            }
        };
        anonymous_response(StatusCode::OK, "This link works once", &form)
    })
}

async fn log_in(
    State(site): State<RouterState>,
    Path(secret): Path<String>,
    uri: Uri,
    headers: HeaderMap,
    form: Bytes,
) -> Response {
    let logins = Arc::clone(&site.logins);
    let cookie = spawn_blocking(move || logins.redeem(&secret, &form, system_ms())).await;
    let session = cookie.ok().flatten().and_then(|it| Some((site.logins.find_user(&it)?, it)));
    let Some((principal, cookie)) = session.filter(|(user, _)| site.is_authorized(user)) else {
        return refuse_link(&site, &headers, &uri);
    };

    // The new cookie overwrites an earlier one, whose session no logout could end any more.
    if let Err(error) = end_sessions(&site, &headers, Some(&cookie)).await {
        tracing::error!(%error, "a browser's session has ended only until this coordinator restarts");
    }

    tracing::info!(by = principal.name, certificate = principal.serial, "a browser has logged in");
    let cookies = [
        site.set_cookie(&site.cookie_name(), &cookie, SESSION_MS),
        site.set_cookie(LANDING, "", 0),
    ];
    (AppendHeaders(cookies), landing_page(&headers)).into_response()
}

/// Ends the sessions of a request's cookies, except `kept`.
async fn end_sessions(
    site: &RouterState,
    headers: &HeaderMap,
    kept: Option<&str>,
) -> std::io::Result<()> {
    let name = site.cookie_name();
    let cookies = cookie_values(headers, &name).filter(|it| Some(*it) != kept);
    let cookies = Vec::from_iter(cookies.map(str::to_owned));
    let logins = Arc::clone(&site.logins);
    spawn_blocking(move || cookies.iter().try_for_each(|it| logins.log_out(it))).await?
}

async fn log_out(State(site): State<RouterState>, uri: Uri, headers: HeaderMap) -> Response {
    let cleared = [site.set_cookie(&site.cookie_name(), "", 0)];
    let Err(error) = end_sessions(&site, &headers, None).await else {
        return (cleared, Redirect::to("/")).into_response();
    };
    tracing::error!(%error, "a browser's session has ended only until this coordinator restarts");
    let refusal = site.language(&headers, &uri).with_language(|| {
        let advice = "The coordinator cannot delete it from its disk. Its log says why.";
        anonymous_response(
            StatusCode::INTERNAL_SERVER_ERROR,
            "Your session has ended only until the coordinator restarts",
            &html! { p { (LocalizedText(advice)) } },
        )
    });
    (cleared, refusal).into_response()
}

/// Remembers the page for after the login. Browsers also ask for icons, which are no pages.
fn ask_for_login(site: &RouterState, headers: &HeaderMap, uri: &Uri) -> Response {
    let accepted = headers.get(header::ACCEPT).and_then(|it| it.to_str().ok());
    let path = page_path(uri);
    let is_page = accepted.is_some_and(|it| it.contains("text/html")) && path.len() <= ADDRESS_MAX;
    let landing = is_page
        .then(|| [site.set_cookie(LANDING, &BASE64URL_NOPAD.encode(path.as_bytes()), LANDING_MS)]);
    (landing, login_required("You are not logged in")).into_response()
}

fn page_path(uri: &Uri) -> &str {
    uri.path_and_query().map_or("/", |path| path.as_str())
}

async fn show_page(
    State(site): State<RouterState>,
    Extension(connect_info): Extension<ConnectInfo>,
    uri: Uri,
    headers: HeaderMap,
) -> Response {
    let language = site.language(&headers, &uri);
    let (principal, mut feed) =
        match site.subscribe(&headers, &connect_info, page_path(&uri), language) {
            Ok(subscription) => subscription,
            Err(StatusCode::TOO_MANY_REQUESTS) => return language.with_language(too_many_pages),
            Err(_) => return language.with_language(|| ask_for_login(&site, &headers, &uri)),
        };
    let Some(rendering) = feed.wait_for(Option::is_some).await.ok().and_then(|it| it.clone())
    else {
        return StatusCode::INTERNAL_SERVER_ERROR.into_response();
    };

    let status = if rendering.page.is_missing { StatusCode::NOT_FOUND } else { StatusCode::OK };
    let language_cookie =
        requested_language(&uri).map(|it| [site.set_cookie(LANGUAGE, it.code(), LANGUAGE_MS)]);
    let html = rendering.page.to_live_html(&principal.name, uri.query().unwrap_or_default());
    (status, language_cookie, response::Html(html)).into_response()
}

/// Streams the changed parts of a page to the browser, as server-sent events.
async fn stream_events(
    State(site): State<RouterState>,
    Extension(connect_info): Extension<ConnectInfo>,
    uri: Uri,
    headers: HeaderMap,
) -> Response {
    let page = page_path(&uri).strip_prefix("/events").unwrap_or_default();
    let language = site.language(&headers, &uri);
    // The stream begins with the next rendering: the last one may be old, and would pass for news.
    let feed = match site.subscribe(&headers, &connect_info, page, language) {
        Ok((_, feed)) => feed,
        Err(status) => return status.into_response(),
    };

    let (sender, receiver) = mpsc::channel::<Bytes>(4);
    tokio::spawn(send_changed_parts(site, headers, feed, sender));

    let body = Body::from_stream(ReceiverStream::new(receiver).map(Ok::<_, Infallible>));
    // The second header disables buffering in nginx.
    ([("content-type", "text/event-stream"), ("x-accel-buffering", "no")], body).into_response()
}

/// Sends what has changed in each new rendering, until the browser leaves or its login ends.
async fn send_changed_parts(
    site: RouterState,
    headers: HeaderMap,
    mut feed: Feed,
    sender: mpsc::Sender<Bytes>,
) {
    let mut previous = Arc::<RenderedPage>::default();
    loop {
        tokio::select! {
            Ok(()) = feed.changed() => {}
            () = sender.closed() => return,
        }
        let Some(rendering) = feed.borrow_and_update().clone() else { continue };
        // The session may have ended: by a logout, by time, with its certificate, or with the
        // coordinator's key.
        if site.authenticate(&headers).is_none() {
            return;
        }

        // The head is sent every time: without it the browser warns that the page may be stale.
        let needs_sending = |(id, event): &(&String, &Bytes)| {
            *id == page::HEAD || previous.events.get(*id) != Some(event)
        };
        for (_, event) in rendering.events.iter().filter(needs_sending) {
            if sender.send(event.clone()).await.is_err() {
                return;
            }
        }
        previous = rendering;
    }
}
