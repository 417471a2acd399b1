//! The page and the metrics: who may read them, and that they say what is so. `cargo lab suite --part web` has a real
//! browser and a real Prometheus.

use std::{fs, net::SocketAddr, sync::Arc};

use grayfin_coordinator::{
    api::v1::{ListClustersRequest, cluster_service_client::ClusterServiceClient},
    config::{Config, WebConfig},
    serve::CoordinatorHandle,
};
use grayfin_coordinator_core::Cmd;
use grayfin_language::Language;
use grayfin_proto::{
    tls::certificates::{self, Identity},
    v1::{Empty, Hello, PageRequest, web_client::WebClient},
};
use grayfin_types::{Code, Generation, events::EventBody, reason::Reason, rollout::RolloutState};
use http_body_util::BodyExt;
use hyper::{Request, Response, StatusCode, header};
use tonic::{body::Body, transport::Channel};
use tower::ServiceExt;

use crate::{
    cli::grayfin,
    common::{self, DEADLINE},
    coordinator::{configuration, free_port},
    language::english_in,
    report::report,
    rollout::{Lab, follow},
    world::{NEW, OLD, host},
};

const MARKUP: &str = "</p><script>alert(`1`)</script>";

fn with_page(lab: &Lab) -> Config {
    let config = configuration(&lab.pki, lab.dir.path(), lab.port);
    let [listen, metrics] =
        [free_port(), free_port()].map(|port| SocketAddr::from(([127, 0, 0, 1], port)));
    let web = WebConfig { listen, url: format!("https://{listen}"), tls: Some(config.tls.clone()) };
    Config { web: Some(web), metrics: Some(metrics), ..config }
}

fn viewer() -> Identity {
    Identity::Viewer("vera".to_owned())
}

/// HTTP/2 over TLS. The page does not ask for the certificate.
fn channel(lab: &Lab, who: &Identity, to: SocketAddr) -> Channel {
    lab.pki.files(who).channel(&to.to_string()).unwrap()
}

async fn send(to: &Channel, method: &str, path: &str, cookie: &str) -> Response<Body> {
    let request = Request::builder().method(method).uri(path).header(header::COOKIE, cookie);
    to.clone().oneshot(request.body(Body::empty()).unwrap()).await.unwrap()
}

/// Submits a login form, as a browser does that has loaded it.
async fn submit(to: &Channel, link: &str, form: &str, cookie: &str) -> Response<Body> {
    let nonce = form.split("value=\"").nth(1).and_then(|it| it.split('"').next());
    let body = Body::new(format!("nonce={}", nonce.unwrap_or_default()));
    let request = Request::post(link).header(header::COOKIE, cookie).body(body);
    to.clone().oneshot(request.unwrap()).await.unwrap()
}

fn first_cookie(answer: &Response<Body>) -> String {
    answer.headers()[header::SET_COOKIE].to_str().unwrap().split(';').next().unwrap().to_owned()
}

async fn text(answer: Response<Body>) -> String {
    let all = tokio::time::timeout(DEADLINE, answer.into_body().collect()).await.unwrap();
    String::from_utf8(all.unwrap().to_bytes().into()).unwrap()
}

/// Returns a browser's connection, and the path of a viewer's link.
async fn link(lab: &Lab, running: &CoordinatorHandle) -> (Channel, String) {
    let web = running.context().config.web.clone().unwrap();
    let mut calls = WebClient::new(channel(lab, &viewer(), running.address()));
    let url = calls.login(Empty {}).await.unwrap().into_inner().url;
    (
        channel(lab, &Identity::Viewer("anybody".to_owned()), web.listen),
        url.strip_prefix(&web.url).unwrap().to_owned(),
    )
}

async fn cookie(browser: &Channel, link: &str) -> String {
    let answer = send(browser, "POST", link, "").await;
    let line = answer.headers()[header::SET_COOKIE].to_str().unwrap();
    assert!(line.contains("; HttpOnly") && line.ends_with("; Secure"), "{line}");
    line.split(';').next().unwrap().to_owned()
}

#[test]
fn the_page_is_for_whoever_had_a_link_until_his_certificate_is_revoked() {
    let lab = Lab::new();
    common::process(async {
        let (running, _fakes) = lab.up_with(with_page(&lab)).await;
        let (browser, link) = link(&lab, &running).await;
        for path in ["/", "/events/", "/cluster/trade", "/events/fleet", "/report/x"] {
            let answer = send(&browser, "GET", path, "grayfin1=e30.e30").await;
            assert_eq!(answer.status(), StatusCode::FORBIDDEN, "{path}");
            let policy = answer.headers()[header::CONTENT_SECURITY_POLICY].to_str().unwrap();
            assert!(policy.starts_with("default-src 'none'") && !policy.contains("unsafe"));
            assert!(!text(answer).await.contains("db1"));
        }
        assert!(send(&browser, "GET", &link, "").await.status().is_success(), "a preview");
        let cookie = cookie(&browser, &link).await;
        assert_eq!(send(&browser, "POST", &link, "").await.status(), StatusCode::FORBIDDEN);
        let page = text(send(&browser, "GET", "/cluster/trade", &cookie).await).await;
        assert!(page.contains("db1") && page.contains("vera"), "{page}");
        assert_eq!(
            send(&browser, "GET", "/cluster/none", &cookie).await.status(),
            StatusCode::NOT_FOUND
        );
        assert_eq!(
            send(&browser, "POST", "/", &cookie).await.status(),
            StatusCode::METHOD_NOT_ALLOWED
        );

        let agent = Identity::HostAgent { host: host("db1"), generation: Generation(1) };
        let mut calls = WebClient::new(channel(&lab, &agent, running.address()));
        let request =
            PageRequest { path: "/".to_owned(), for_operator: true, ..PageRequest::default() };
        assert_eq!(calls.draw(request).await.unwrap_err().code(), tonic::Code::PermissionDenied);
        assert_eq!(calls.login(Empty {}).await.unwrap_err().code(), tonic::Code::PermissionDenied);

        let events = send(&browser, "GET", "/events/", &cookie).await;
        assert!(events.status().is_success());
        let serial = lab.pki.files(&viewer()).serial().unwrap();
        grayfin(&lab, &["coordinator", "revoke", &serial, "--reason", "lost"]).await.expect(0);
        // The stream has an end.
        text(events).await;
        assert_eq!(send(&browser, "GET", "/", &cookie).await.status(), StatusCode::FORBIDDEN);
        running.stop().await.unwrap();
    });
}

#[test]
fn logging_out_ends_that_session_alone_and_for_good() {
    let lab = Lab::new();
    common::process(async {
        let (running, _fakes) = lab.up_with(with_page(&lab)).await;
        let (browser, first) = link(&lab, &running).await;
        let ended = cookie(&browser, &first).await;
        let kept = cookie(&browser, &link(&lab, &running).await.1).await;
        let second_tab = send(&browser, "GET", "/events/", &ended).await;

        send(&browser, "POST", "/logout", &ended).await;
        assert_eq!(send(&browser, "GET", "/", &ended).await.status(), StatusCode::FORBIDDEN);
        // The stream has an end.
        text(second_tab).await;
        running.stop().await.unwrap();

        let (running, _fakes) = lab.up_with(with_page(&lab)).await;
        let (browser, _) = link(&lab, &running).await;
        assert_eq!(send(&browser, "GET", "/", &ended).await.status(), StatusCode::FORBIDDEN);
        assert_eq!(send(&browser, "GET", "/", &kept).await.status(), StatusCode::OK);

        // A new login in the same browser takes the place of the earlier one.
        let (_, again) = link(&lab, &running).await;
        let form = text(send(&browser, "GET", &again, &kept).await).await;
        let replacement = first_cookie(&submit(&browser, &again, &form, &kept).await);
        assert_eq!(send(&browser, "GET", "/", &kept).await.status(), StatusCode::FORBIDDEN);
        assert_eq!(send(&browser, "GET", "/", &replacement).await.status(), StatusCode::OK);
        running.stop().await.unwrap();
    });
}

#[test]
fn a_double_tap_logs_in_and_leads_to_the_page_that_was_asked_for() {
    let lab = Lab::new();
    common::process(async {
        let (running, _fakes) = lab.up_with(with_page(&lab)).await;
        let (browser, link) = link(&lab, &running).await;
        let form = text(send(&browser, "GET", &link, "").await).await;
        let other_form = text(send(&browser, "GET", &link, "").await).await;

        // The browser drops the first answer.
        submit(&browser, &link, &form, "").await;
        let answer = submit(&browser, &link, &form, "").await;
        assert_eq!(answer.status(), StatusCode::SEE_OTHER);
        let cookie = first_cookie(&answer);
        assert_eq!(send(&browser, "GET", "/", &cookie).await.status(), StatusCode::OK);
        assert_eq!(submit(&browser, &link, &other_form, "").await.status(), StatusCode::FORBIDDEN);
        assert!(text(send(&browser, "GET", &link, "").await).await.contains("was used"));

        for (wanted, landing) in [("/fleet?find=a%20b", "/fleet?find=a%20b"), ("//a.test/", "/")] {
            let request = Request::get(format!("https://db1{wanted}"));
            let request = request.header(header::ACCEPT, "text/html").body(Body::empty());
            let refusal = browser.clone().oneshot(request.unwrap()).await.unwrap();
            let answer = submit(&browser, &link, &form, &first_cookie(&refusal)).await;
            assert_eq!(answer.headers()[header::LOCATION], landing);
        }

        send(&browser, "POST", "/logout", &cookie).await;
        assert_eq!(submit(&browser, &link, &form, "").await.status(), StatusCode::FORBIDDEN);
        running.stop().await.unwrap();
    });
}

#[test]
fn a_chinese_browser_logs_in_and_searches_in_chinese() {
    let lab = Lab::new();
    common::process(async {
        let (running, _fakes) = lab.up_with(with_page(&lab)).await;
        let (browser, link) = link(&lab, &running).await;
        for path in ["/", &link] {
            let request = Request::get(path).header(header::ACCEPT_LANGUAGE, "zh-CN,en;q=0.8");
            let answer = browser.clone().oneshot(request.body(Body::empty()).unwrap()).await;
            assert!(text(answer.unwrap()).await.contains("lang=\"zh\""), "{path}");
        }

        let cookie = cookie(&browser, &link).await;
        let start = ["rollout", "start", "--to", NEW, "--yes", "--canary", "off", "--change", "7"];
        grayfin(&lab, &start).await.expect(0);
        let id = running.context().store.state().newest_rollout(None).unwrap().id.to_string();
        follow(&lab, &id, |_| false).await;
        // 变更单, which only the Chinese title has.
        let search = "find=%E5%8F%98%E6%9B%B4%E5%8D%95";
        let path = format!("/rollouts?{search}&lang=zh");
        let page = text(send(&browser, "GET", &path, &cookie).await).await;
        assert!(page.contains(&id) && page.contains(&format!("?lang=en&amp;{search}")), "{page}");
        let path = format!("/rollout/{id}?lang=zh");
        let page = text(send(&browser, "GET", &path, &cookie).await).await;
        assert!(!page.contains(">host db"), "{page}");
        running.stop().await.unwrap();
    });
}

#[test]
fn the_overview_counts_the_nodes_of_a_host_that_is_off() {
    let lab = Lab::new();
    common::process(async {
        let (running, mut fakes) = lab.up_with(with_page(&lab)).await;
        let (browser, link) = link(&lab, &running).await;
        let cookie = cookie(&browser, &link).await;
        let shows = async |words: &str| {
            let page = text(send(&browser, "GET", "/", &cookie).await).await;
            page.contains(words).then_some(())
        };
        common::until_told("all nodes", async || shows("9 of 9 nodes up").await).await;

        fakes.shutdown().await;
        lab.fakes.iter().take(2).for_each(|fake| drop(fakes.spawn(Arc::clone(fake).run())));
        common::until_told("two hosts", async || shows("6 of 9 nodes up").await).await;
        running.stop().await.unwrap();
    });
}

#[test]
fn an_address_has_few_connections_without_a_login_and_a_person_few_different_pages() {
    let lab = Lab::new();
    common::process(async {
        let (running, _fakes) = lab.up_with(with_page(&lab)).await;
        let (browser, link) = link(&lab, &running).await;
        let cookie = cookie(&browser, &link).await;
        let mut streams = Vec::new();
        let listen = running.context().config.web.as_ref().unwrap().listen;
        let another = || channel(&lab, &viewer(), listen);
        // With a login, a connection does not count for its address.
        for number in 0..64 {
            let own = if number == 0 { browser.clone() } else { another() };
            let answer =
                send(&own, "GET", &format!("/events/rollouts?find={number}"), &cookie).await;
            assert_eq!(answer.status(), StatusCode::OK, "{number}");
            streams.push((own, answer));
        }
        let status = async |path| send(&browser, "GET", path, &cookie).await.status();
        assert_eq!(status("/rollouts?find=more").await, StatusCode::TOO_MANY_REQUESTS);
        assert_eq!(status("/rollouts?find=7").await, StatusCode::OK, "it is drawn anyway");

        let mut strangers = Vec::new();
        for _ in 0..16 {
            let stranger = another();
            assert_eq!(send(&stranger, "GET", "/", "").await.status(), StatusCode::FORBIDDEN);
            strangers.push(stranger);
        }
        let is_served = async || {
            let request = Request::get("/style.css").body(Body::empty()).unwrap();
            another().oneshot(request).await.is_ok()
        };
        assert!(!is_served().await);
        assert_eq!(status("/rollouts?find=7").await, StatusCode::OK, "who is in stays");
        drop((strangers, streams));
        common::until_told("free places", async || {
            (is_served().await && status("/rollouts?find=more").await.is_success()).then_some(())
        })
        .await;
        running.stop().await.unwrap();
    });
}

#[test]
fn cookies_end_when_the_coordinator_gets_another_key() {
    let lab = Lab::new();
    common::process(async {
        let (running, _fakes) = lab.up_with(with_page(&lab)).await;
        let (browser, first) = link(&lab, &running).await;
        let old = cookie(&browser, &first).await;
        running.reload_tls();
        let events = send(&browser, "GET", "/events/", &old).await;
        assert!(events.status().is_success(), "the key is the same");

        let identity = Identity::Coordinator(1);
        let params = certificates::CertParams {
            identity: &identity,
            clusters: &[],
            life: certificates::YEAR,
        };
        let (new, own) = (lab.pki.issue(&params, "new"), &running.context().config.tls);
        fs::rename(new.key, &own.key).unwrap();
        fs::rename(new.cert, &own.cert).unwrap();
        running.reload_tls();
        assert_eq!(send(&browser, "GET", "/", &old).await.status(), StatusCode::FORBIDDEN);
        // The stream has an end.
        text(events).await;
        let new = cookie(&browser, &link(&lab, &running).await.1).await;
        assert_eq!(send(&browser, "GET", "/", &new).await.status(), StatusCode::OK);
        running.stop().await.unwrap();
    });
}

#[test]
fn the_page_is_in_the_sites_language_until_its_reader_chooses() {
    let lab = Lab::new();
    common::process(async {
        let (running, _fakes) =
            lab.up_with(Config { language: Language::Chinese, ..with_page(&lab) }).await;
        let (browser, link) = link(&lab, &running).await;
        assert!(text(send(&browser, "GET", "/", "").await).await.contains("lang=\"zh\""));
        let cookie = cookie(&browser, &link).await;
        let id = lab.begin("wish").await;
        for path in
            ["/", "/fleet", "/rollouts", "/cluster/trade", &format!("/rollout/{id}"), "/none"]
        {
            let page = text(send(&browser, "GET", path, &cookie).await).await;
            let page = page.replace("<code>", "`").replace("</code>", "`");
            let shown: Vec<&str> =
                page.split('<').filter_map(|it| Some(it.split_once('>')?.1)).collect();
            assert_eq!(english_in(&shown.join("\n")), None, "{path}");
        }
        let answer = send(&browser, "GET", "/?lang=en", &cookie).await;
        let chosen =
            answer.headers()[header::SET_COOKIE].to_str().unwrap().split(';').next().unwrap();
        let page =
            text(send(&browser, "GET", "/fleet", &format!("{cookie}; {chosen}")).await).await;
        assert!(page.contains("Clusters and their windows"), "{page}");
        let file = lab.dir.path().join("report").display().to_string();
        for (more, words) in [(&[][..], "lang=\"zh\""), (&["--lang", "en"], "For the record")] {
            grayfin(&lab, &[&["rollout", "report", "--output", &file], more].concat())
                .await
                .expect(0);
            assert!(fs::read_to_string(&file).unwrap().contains(words));
        }
        running.stop().await.unwrap();
    });
}

#[test]
fn a_rollout_is_pushed_as_it_goes_on_and_what_people_typed_stays_text() {
    let lab = Lab::new();
    common::process(async {
        let (running, _fakes) = lab.up_with(with_page(&lab)).await;
        let (browser, link) = link(&lab, &running).await;
        let cookie = cookie(&browser, &link).await;
        let stick = |is| lab.fakes.iter().for_each(|fake| fake.stuck.send_modify(|it| *it = is));
        stick(true);
        let id = lab.begin("wish").await;
        let mut events =
            send(&browser, "GET", &format!("/events/rollout/{id}"), &cookie).await.into_body();
        let mut pushed = String::new();
        let mut until = async |words: &str| {
            while !pushed.contains(words) {
                let frame = tokio::time::timeout(DEADLINE, events.frame()).await.expect(words);
                pushed.push_str(&String::from_utf8_lossy(
                    frame.unwrap().unwrap().data_ref().unwrap(),
                ));
            }
        };
        until(">running</span>").await;
        grayfin(&lab, &["rollout", "pause", &id, "--reason", MARKUP]).await.expect(0);
        until("&lt;/p&gt;&lt;script&gt;").await;
        grayfin(&lab, &["rollout", "resume", &id, "--reason", "a node is down"]).await.expect(0);
        stick(false);
        until(">succeeded</span>").await;
        assert!(!pushed.contains("<script"));
        let found =
            text(send(&browser, "GET", "/rollouts?find=%22%3E%3Cb%3E", &cookie).await).await;
        assert!(found.contains("value=\"&quot;&gt;&lt;b&gt;\"") && !found.contains(&id), "{found}");
        running.stop().await.unwrap();

        // A report needs no `[web]`.
        let (running, _fakes) = lab.up().await;
        assert!(grayfin(&lab, &["web", "login"]).await.expect(1).err.contains("has no `[web]`"));
        let file = lab.pki.dir().join("report.html");
        grayfin(&lab, &["rollout", "report", "--output", file.to_str().unwrap()]).await.expect(0);
        let report = fs::read_to_string(file).unwrap();
        let file = lab.pki.dir().join("report.zh.html");
        grayfin(&lab, &["rollout", "report", "--output", file.to_str().unwrap(), "--lang", "zh"])
            .await
            .expect(0);
        let chinese = fs::read_to_string(file).unwrap();
        assert!(chinese.contains("«a node is down»") && chinese.contains("升级"), "{chinese}");
        let last = follow(&lab, &id, |_| false).await.pop().unwrap();
        assert!(report.contains(&last.hash) && report.contains("&lt;script&gt;"), "{report}");
        assert!(["<script", "href=\"/", "src="].iter().all(|it| !report.contains(it)), "{report}");
        running.stop().await.unwrap();
    });
}

#[test]
fn a_metric_names_a_host_agent_of_another_release_until_it_is_upgraded() {
    let lab = Lab::new();
    common::process(async {
        let (running, fakes) = lab.up_with(with_page(&lab)).await;
        drop(fakes);
        let scraper = channel(&lab, &viewer(), running.context().config.metrics.unwrap());
        let scrape = async || text(send(&scraper, "GET", "/metrics", "").await).await;
        let is_gone = |metrics: String| {
            metrics.contains(r#"grayfin_host_connected{cluster="trade",host="db1"} 0"#)
        };
        common::until_told("the session to end", async || is_gone(scrape().await).then_some(()))
            .await;

        let db1 = lab.fakes.iter().find(|it| it.host == host("db1")).unwrap();
        let hello = Hello { wire: 1, agent_version: "0.5.0".to_owned(), ..db1.hello() };
        db1.connect(hello).await.unwrap_err();
        let line = r#"grayfin_host_version_mismatch{agent_version="0.5.0",cluster="trade""#;
        assert!(scrape().await.contains(line), "{}", scrape().await);

        drop(db1.connect(db1.hello()).await.unwrap());
        assert!(!scrape().await.contains(line));
    });
}

#[test]
fn metrics_are_for_viewers_and_have_what_the_rules_and_the_board_name() {
    let lab = Lab::new();
    common::process(async {
        let (running, _fakes) = lab.up_with(with_page(&lab)).await;
        let address = running.context().config.metrics.unwrap();
        let agent = Identity::HostAgent { host: host("db1"), generation: Generation(1) };
        let refused = send(&channel(&lab, &agent, address), "GET", "/metrics", "").await;
        assert_eq!(refused.status(), StatusCode::FORBIDDEN);
        let id = lab.begin("wish").await;
        follow(&lab, &id, |_| false).await;
        let all = text(send(&channel(&lab, &viewer(), address), "GET", "/metrics", "").await).await;
        for line in [
            "grayfin_coordinator_leader 1",
            r#"grayfin_host_connected{cluster="trade",host="db2"} 1"#,
            r#"grayfin_rollout_state{cluster="trade",state="succeeded"} 1"#,
            r#"grayfin_rollout_state{cluster="trade",state="halted"} 0"#,
            r#"grayfin_rollout_hosts{cluster="trade",group="done"} 3"#,
        ] {
            assert!(all.lines().any(|it| it == line), "no {line} in {all}");
        }
        assert!(!all.contains("grayfin_canary"), "nobody has looked for lost rows");
        let (summary, _) = report(&lab, &id, "en").await;
        for host in summary["hosts"].as_array().unwrap() {
            let seconds = host["downtime_ms"].as_f64().unwrap() / 1_000.0;
            // Only an outage that Grayfin has not caused would make it approximate.
            let labels = format!(r#"accuracy="at_most",cluster="trade",host={}"#, host["host"]);
            let line = format!("grayfin_rollout_host_downtime_seconds{{{labels}}} {seconds}");
            assert!(all.lines().any(|it| it == line), "no {line} in {all}");
        }
        let source = include_str!("../../src/metrics/table.rs");
        let shipped = [
            include_str!("../../../deploy/monitoring/alerts.yml"),
            include_str!("../../../deploy/monitoring/maintenance.yml"),
            include_str!("../../../deploy/monitoring/grafana.json"),
        ];
        let words = shipped
            .iter()
            .flat_map(|text| text.split(|c: char| !c.is_ascii_lowercase() && c != '_'));
        for name in words.filter(|word| word.starts_with("grayfin_")) {
            assert!(source.contains(&format!("\"{name}\"")), "there is no {name}");
        }
        let inhibition = include_str!("../../../deploy/monitoring/alertmanager.yml");
        assert!(!inhibition.contains("matchers:"), "Alertmanager 0.21 refuses that key");
        running.stop().await.unwrap();
    });
}

/// Aborts an upgrade whose first host fails queries. Returns the rollout and that host.
async fn abort_after_a_failure(lab: &Lab, running: &CoordinatorHandle) -> (String, String) {
    let start =
        ["rollout", "start", "--to", NEW, "--yes", "--canary", "off", "--pause-after", "first"];
    grayfin(lab, &start).await.expect(0);
    let store = &running.context().store;
    let rollout = store.state().newest_rollout(None).unwrap().id.clone();
    let id = rollout.to_string();
    follow(lab, &id, |it| it.body == EventBody::State { state: RolloutState::Paused }).await;
    let first = store.state().rollouts[&rollout].plan.hosts[0].clone();
    let reason = Reason::new(Code::NotServing, first.nodes[0].alias.as_str(), "a node is down", "");
    store.propose(Cmd::Halt { rollout, reason }).await.unwrap();
    grayfin(lab, &["rollout", "abort", &id]).await.expect(0);
    follow(lab, &id, |_| false).await;
    (id, first.host.to_string())
}

#[test]
fn a_failed_host_shows_everywhere_until_it_is_acknowledged_and_mixed_versions_stay() {
    let lab = Lab::new();
    common::process(async {
        let (running, _fakes) = lab.up_with(with_page(&lab)).await;
        let (id, failed) = abort_after_a_failure(&lab, &running).await;
        let (browser, link) = link(&lab, &running).await;
        let cookie = cookie(&browser, &link).await;
        let scraper = channel(&lab, &viewer(), running.context().config.metrics.unwrap());
        let mut api = ClusterServiceClient::new(channel(&lab, &viewer(), running.address()));
        for (count, label) in [(1, "failed host"), (0, "mixed versions")] {
            let hosts = grayfin(&lab, &["hosts"]).await.expect(0).out;
            assert_eq!(["GF0437", "GF0334"].map(|code| hosts.matches(code).count()), [count, 1]);
            let page = text(send(&browser, "GET", "/", &cookie).await).await;
            assert!(page.contains(label), "{page}");
            let metrics = text(send(&scraper, "GET", "/metrics", "").await).await;
            for line in [
                format!(r#"grayfin_host_failed{{cluster="trade",host="{failed}"}} {count}"#),
                format!(r#"grayfin_failed_version_info{{cluster="trade",version="{NEW}"}} 1"#),
                r#"grayfin_cluster_mixed_versions{cluster="trade"} 1"#.to_owned(),
            ] {
                assert!(metrics.contains(&line), "no {line} in {metrics}");
            }
            let response = api.list_clusters(ListClustersRequest {}).await.unwrap().into_inner();
            let cluster = &response.clusters[0];
            assert_eq!((cluster.failed_hosts.len(), cluster.mixed_versions), (count, true));
            assert_eq!(cluster.failed_versions, [NEW]);
            if count == 1 {
                grayfin(&lab, &["host", "acknowledge", &failed, "--reason", "checked"])
                    .await
                    .expect(0);
            }
        }
        let (summary, text) = report(&lab, &id, "en").await;
        assert_eq!([0, 1, 2].map(|at| &summary["hosts"][at]["version"]), [NEW, OLD, OLD]);
        assert!(text.contains(&format!("{NEW} {failed}")) && text.contains("checked"), "{text}");
        assert!(text.contains("Result aborted, 0 of 3"), "{text}");
        let list = grayfin(&lab, &["rollout", "list"]).await.expect(0).out;
        assert!(list.contains(&format!("failed: `{failed}`")), "{list}");
        running.stop().await.unwrap();
    });
}

#[test]
fn a_page_that_cannot_work_is_refused_before_the_start() {
    let own = "id = 1\nstate_dir = 's'\nlisten = '0.0.0.0:7430'\nadvertise = 'db1:7430'\ntls = { ca = 'a', cert = 'b', key = 'c' }";
    let read = |web: &str| Config::parse("c.toml".as_ref(), &format!("{own}\n[web]\n{web}"));
    assert_eq!(read("listen = '0.0.0.0:7431'").unwrap().web.unwrap().url, "https://db1:7431");
    for (web, words) in [
        ("listen = '0.0.0.0:7431'\nplain = true", "only for a loopback address"),
        ("listen = '0.0.0.0:7431'\ncert = 'x'", "`key` go together"),
        ("listen = '0.0.0.0:7431'\nurl = 'https://db1/grayfin'", "without a path"),
        ("listen = '7431'", "web.listen"),
    ] {
        let error = read(web).unwrap_err().to_string();
        assert!(error.contains(words), "{error}");
    }
    let lab = Lab::new();
    let mut config = with_page(&lab);
    config.web.as_mut().unwrap().tls.as_mut().unwrap().key = lab.pki.files(&viewer()).key;
    let error = common::process(CoordinatorHandle::start(config)).unwrap_err();
    assert!(
        grayfin_proto::net::client::error_chain(&error).contains("does not go with the key"),
        "{error}"
    );
}
