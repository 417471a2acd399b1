//! A real headless Chromium, driven through `chromedriver`, and the plain HTTP client for that.

use std::path::Path;
use std::process::Stdio;
use std::time::Duration;

use anyhow::{Context, ensure};
use http_body_util::BodyExt;
use hyper::{Request, Response, Uri, body::Incoming, client::conn::http1, header::HOST};
use hyper_util::rt::TokioIo;
use rustix::process::{Pid, Signal, kill_process_group};
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, BufReader};
use tokio::net::TcpStream;
use tokio::process::{Child, Command};

use crate::suite::NOTICE_LIMIT;
use crate::wait;

/// Sends one request over a connection of its own.
pub async fn send(mut request: Request<String>) -> anyhow::Result<Response<Incoming>> {
    let uri = request.uri().clone();
    let address = uri.authority().context("an address")?.as_str();
    request.headers_mut().insert(HOST, address.parse()?);
    *request.uri_mut() = uri.path_and_query().cloned().map_or_else(Uri::default, Uri::from);
    let (mut sender, connection) =
        http1::handshake(TokioIo::new(TcpStream::connect(address).await?)).await?;
    tokio::spawn(connection);
    Ok(sender.send_request(request).await?)
}

/// Sends one request and parses the response as JSON.
pub async fn send_json(request: Request<String>) -> anyhow::Result<Value> {
    let answer = send(request).await?;
    let (status, body) = (answer.status(), answer.into_body().collect().await?.to_bytes());
    ensure!(status.is_success(), "{status}: {}", String::from_utf8_lossy(&body));
    Ok(serde_json::from_slice(&body)?)
}

/// Returns whether all of these programs are in the path; if not, reports the lab as skipped.
pub fn are_installed(programs: &[&str]) -> bool {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let is_there =
        |name: &&str| std::env::split_paths(&path).any(|folder| folder.join(name).is_file());
    let all = programs.iter().all(is_there);
    if !all {
        crate::suite::skip(format!("it needs {}", programs.join(" and ")));
    }
    all
}

/// A browser session; it ends on drop.
#[derive(Debug)]
pub struct Browser {
    driver: Child,
    session: String,
    _profile: tempfile::TempDir,
}

impl Browser {
    /// Starts one that asks nobody but the addresses that it is given.
    pub async fn start() -> anyhow::Result<Self> {
        let mut driver = Command::new("chromedriver");
        let driver =
            driver.arg("--port=0").stdout(Stdio::piped()).stderr(Stdio::null()).process_group(0);
        let mut driver = driver.spawn().context("start chromedriver")?;
        let mut said = BufReader::new(driver.stdout.take().context("its output")?).lines();
        let profile = tempfile::tempdir()?;
        let mut args = vec![format!("--user-data-dir={}", profile.path().display())];
        let mut browser = Self { driver, session: String::new(), _profile: profile };
        while browser.session.is_empty() {
            let line = said.next_line().await?.context("chromedriver has ended")?;
            if let Some((_, port)) = line.split_once("successfully on port ") {
                browser.session =
                    format!("http://127.0.0.1:{}/session", port.trim_end_matches('.'));
            }
        }
        let quiet = "--headless --disable-gpu --disable-quic --no-first-run --disable-background-networking \
            --disable-component-update --disable-sync --no-proxy-server --hide-scrollbars";
        args.extend(quiet.split_whitespace().map(str::to_owned));
        args.push("--host-resolver-rules=MAP * ~NOTFOUND, EXCLUDE 127.*".to_owned());
        args.extend(rustix::process::geteuid().is_root().then(|| "--no-sandbox".to_owned()));
        let wanted = json!({ "acceptInsecureCerts": true, "goog:chromeOptions": { "args": args }, "goog:loggingPrefs": { "browser": "SEVERE" } });
        let made =
            browser.send_command("", json!({ "capabilities": { "alwaysMatch": wanted } })).await?;
        browser.session =
            format!("{}/{}", browser.session, made["sessionId"].as_str().context("a session")?);
        Ok(browser)
    }

    async fn send_command(&self, what: &str, how: Value) -> anyhow::Result<Value> {
        let request = Request::post(format!("{}{what}", self.session)).body(how.to_string())?;
        Ok(send_json(request).await?["value"].take())
    }

    /// Loads a page.
    pub async fn open(&self, url: &str) -> anyhow::Result<()> {
        self.send_command("/url", json!({ "url": url })).await.map(drop)
    }

    /// Runs the body of a function in the page.
    pub async fn run(&self, script: &str) -> anyhow::Result<Value> {
        self.send_command("/execute/sync", json!({ "script": script, "args": [] })).await
    }

    /// Presses the mouse button on an element, holds it, and lets go.
    pub async fn click(&self, selector: &str, hold: Duration) -> anyhow::Result<()> {
        let query = json!({ "using": "css selector", "value": selector });
        let element = self.send_command("/element", query).await?;
        self.run(&format!("document.querySelector({selector:?}).scrollIntoView()")).await?;
        let steps = json!([
            { "type": "pointerMove", "origin": element, "x": 0, "y": 0 },
            { "type": "pointerDown", "button": 0 },
            { "type": "pause", "duration": hold.as_millis() },
            { "type": "pointerUp", "button": 0 },
        ]);
        let mouse = json!({ "type": "pointer", "id": "mouse", "actions": steps });
        self.send_command("/actions", json!({ "actions": [mouse] })).await.map(drop)
    }

    /// Delays every response.
    pub async fn set_latency(&self, latency: Duration) -> anyhow::Result<()> {
        let conditions = json!({ "latency": latency.as_millis(), "throughput": -1 });
        let request = json!({ "network_conditions": conditions });
        self.send_command("/chromium/network_conditions", request).await.map(drop)
    }

    /// Opens a tab, and returns its handle. Commands stay with the present one.
    pub async fn new_tab(&self) -> anyhow::Result<Value> {
        Ok(self.send_command("/window/new", json!({ "type": "tab" })).await?["handle"].take())
    }

    pub async fn switch_to(&self, tab: &Value) -> anyhow::Result<()> {
        self.send_command("/window", json!({ "handle": tab })).await.map(drop)
    }

    /// Waits until all of these texts are visible.
    pub async fn wait_for_text(&self, words: &[&str]) -> anyhow::Result<()> {
        wait::until(&format!("the page to show {words:?}"), NOTICE_LIMIT, || async {
            let text =
                self.run("return document.body.innerText").await.map_err(|e| format!("{e:#}"))?;
            let text = text.as_str().unwrap_or_default();
            if words.iter().all(|words| text.contains(words)) {
                Ok(())
            } else {
                Err(text.to_owned())
            }
        })
        .await
    }

    /// Returns the errors since the last call: of scripts, of what was not loaded, of what the headers forbid.
    pub async fn errors(&self) -> anyhow::Result<Value> {
        self.send_command("/se/log", json!({ "type": "browser" })).await
    }

    /// Checks that the page fits a phone and a desktop screen. With `GRAYFIN_PICTURES=FOLDER` screenshots are saved
    /// there.
    pub async fn check_layout(&self, name: &str) -> anyhow::Result<()> {
        for (device, width, height) in [("phone", 390, 1_500), ("desk", 1_060, 860)] {
            let screen = json!({ "width": width, "height": height, "deviceScaleFactor": 1, "mobile": false });
            let command = json!({ "cmd": "Emulation.setDeviceMetricsOverride", "params": screen });
            self.send_command("/goog/cdp/execute", command).await?;
            let wide = self.run("return document.documentElement.scrollWidth").await?;
            ensure!(wide == width, "{name} is {wide} wide on a {device}");
            if let Some(folder) = std::env::var_os("GRAYFIN_PICTURES") {
                let taken = send_json(
                    Request::get(format!("{}/screenshot", self.session)).body(String::new())?,
                )
                .await?;
                let png = data_encoding::BASE64
                    .decode(taken["value"].as_str().unwrap_or_default().as_bytes())?;
                std::fs::write(Path::new(&folder).join(format!("{name}-{device}.png")), png)?;
            }
        }
        Ok(())
    }
}

impl Drop for Browser {
    fn drop(&mut self) {
        if let Some(group) = self.driver.id().and_then(|pid| Pid::from_raw(pid.cast_signed())) {
            kill_process_group(group, Signal::KILL).ok();
        }
    }
}
