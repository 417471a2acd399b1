//! Names come out as typed on pages, in reports and in notifications, whichever words of the catalogue they are.

use std::{collections::BTreeSet, sync::Arc};

use grayfin_coordinator::config::Config;
use grayfin_coordinator_core::Cmd;
use grayfin_language::{Language, catalogue::LONE_WORDS};
use grayfin_proto::{
    tls::certificates::Identity,
    v1::{PageRequest, web_client::WebClient},
};
use grayfin_types::HostId;
use tokio::net::TcpListener;

use crate::{
    common::{self, until, until_told},
    coordinator::start_with,
    notifications::{Posted, listen, with},
    rollout::Lab,
};

/// No word of the catalogue.
const NEUTRAL: &str = "zqx";

/// Registers a cluster whose only host has the same name, and starts its rollout `r-NUMBER`. That waits for the host agent.
fn cluster_with_rollout(number: usize, name: &str) -> [Cmd; 2] {
    let (Cmd::Register(mut host), Cmd::Start(mut start)) =
        (common::register(name), common::start(&number.to_string()))
    else {
        panic!("these are an enrolment and a start")
    };
    start.plan = common::plan(&[name]);
    start.plan.cluster = name.parse().unwrap();
    host.clusters = [start.plan.cluster.clone()].into();
    [Cmd::Register(host), Cmd::Start(start)]
}

/// A page's text without its markup, where a name may be part of a link or a class.
fn visible_text(html: &str) -> String {
    html.split('<').filter_map(|it| Some(it.split_once('>')?.1)).collect::<Vec<_>>().join("\n")
}

/// Returns the pages, the report and the notification of each name.
async fn texts_by_name(names: &[&str]) -> Vec<Vec<String>> {
    let (lab, posted) = (Lab::new(), Posted::default());
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let chat = format!("wait_ms = 1000\nfeishu.url = 'http://{}/'", listener.local_addr().unwrap());
    tokio::spawn(listen(listener, Arc::clone(&posted), [("200 OK", r#"{"code":0}"#); 2]));
    let running = start_with(Config { language: Language::Chinese, ..with(&lab, &chat) }).await;
    let all = names.iter().enumerate().flat_map(|(at, name)| cluster_with_rollout(at, name));
    running.context().store.propose_all(all.collect()).await.unwrap();
    let viewer = lab.pki.files(&Identity::Viewer("vera".to_owned()));
    let web = WebClient::new(viewer.channel(&running.address().to_string()).unwrap());
    // Pages are compared, so the note about a coordinator that has just started must be gone from all.
    let request = PageRequest { path: format!("/cluster/{NEUTRAL}"), ..PageRequest::default() };
    until_told("the start to be over", async || {
        let page = web.clone().draw(request.clone()).await.ok()?.into_inner();
        (!String::from_utf8_lossy(&page.json).contains("刚刚启动")).then_some(())
    })
    .await;
    let mut by_name = Vec::new();
    for (number, name) in names.iter().enumerate() {
        let explain = format!("explain r-{number}`");
        let sent = || posted.lock().unwrap().iter().find(|it| it.1.contains(&explain)).cloned();
        let mut texts = vec![until("a notification", sent).await.1];
        let id = common::rollout_id(&number.to_string());
        for path in [format!("/cluster/{name}"), format!("/rollout/{id}"), format!("/report/{id}")]
        {
            let request = PageRequest { path, for_operator: true, ..PageRequest::default() };
            let draw = async || web.clone().draw(request.clone()).await.ok();
            let page = until_told("a page", draw).await.into_inner();
            texts.push(visible_text(&String::from_utf8(page.json).unwrap()));
        }
        by_name.push(texts);
    }
    running.stop().await.unwrap();
    by_name
}

/// The tests of the command line try every word; pages take too long for that.
#[test]
fn words_of_the_catalogue_can_be_names() {
    let mut words: Vec<&str> = LONE_WORDS.iter().map(String::as_str).collect();
    words.retain(|it| it.parse::<HostId>().is_ok());
    words.sort_unstable();
    let sample: BTreeSet<&str> =
        words.into_iter().step_by(25).chain(["backup", "done", "up"]).collect();
    let names: Vec<&str> = [NEUTRAL].into_iter().chain(sample).collect();
    let texts = common::process(texts_by_name(&names));
    for (name, own) in names.iter().zip(&texts) {
        for (neutral, text) in texts[0].iter().zip(own) {
            let expected = neutral.matches(NEUTRAL).count();
            assert!(expected > 0 && !neutral.is_ascii(), "{neutral}");
            assert!(text.matches(name).count() >= expected, "`{name}` in {text}\nbeside {neutral}");
        }
    }
}
