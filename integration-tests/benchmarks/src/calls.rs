//! Times what users call: commands and the web UI in both languages, and the API.

use std::path::PathBuf;
use std::process::{Output, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context, ensure};
use grayfin_proto::{MESSAGE_MAX, tls::certificate_files::TlsFiles, v1::Empty};
use http_body_util::BodyExt;
use hyper::{Request, header, http::uri::PathAndQuery};
use jiff::{SignedDuration, Timestamp};
use lab_harness::{browser::send, processes::ProcessId, suite::TO, wait};
use tokio::process::Command;

use crate::idle;
use crate::scale::{ANSWER_MAX, log_in};
use crate::table::{Figure, Goal, Row, kib};

pub(super) const LANGUAGES: [&str; 2] = ["en", "zh"];

/// How much larger the large input is than the usual one.
pub(super) const FACTOR: u64 = 10;

/// Each call is made so often; the median counts.
const ROUNDS: usize = 5;

/// The coordinator keeps a rendered page for a second after its last viewer.
const PAGE_CACHE_EXPIRY: Duration = Duration::from_millis(1_200);

/// The figure of each call, by its name.
pub(super) type Timings = Vec<(String, Figure)>;

/// An operator of one coordinator.
pub(super) struct Caller {
    pub(super) program: PathBuf,
    pub(super) address: String,
    pub(super) tls: TlsFiles,
    pub(super) coordinator: ProcessId,
}

impl Caller {
    async fn run(&self, arguments: &[&str]) -> anyhow::Result<Output> {
        let mut command = Command::new(&self.program);
        command
            .args(arguments)
            .env("GRAYFIN_COORDINATORS", &self.address)
            .env("GRAYFIN_CA", &self.tls.ca)
            .env("GRAYFIN_CERT", &self.tls.cert)
            .env("GRAYFIN_KEY", &self.tls.key)
            .env("XDG_STATE_HOME", self.tls.key.with_file_name("state"));
        run_to_answer(&mut command).await
    }

    /// Starts a rollout for tomorrow, and aborts it. Returns its id.
    pub(super) async fn add_past_rollout(&self, cluster: &str) -> anyhow::Result<String> {
        let tomorrow = Timestamp::now() + SignedDuration::from_hours(24);
        let tomorrow = tomorrow.strftime("%Y-%m-%dT%H:%M:%S+00:00").to_string();
        let options = ["--canary", "off", "--not-before", &tomorrow, "--yes", "--json"];
        let start = [&["rollout", "start", cluster, "--to", TO][..], &options].concat();

        // The previous one may still be ending.
        let id = wait::until("a rollout to start", ANSWER_MAX, async || {
            let output = self.run(&start).await.map_err(|error| format!("{error:#}"))?;
            let answer = serde_json::from_slice::<serde_json::Value>(&output.stdout).ok();
            let id = answer.and_then(|it| Some(it.get("id")?.as_str()?.to_owned()));
            id.ok_or_else(|| format!("{output:?}"))
        })
        .await?;
        self.run(&["rollout", "abort", &id]).await?;
        self.run(&["rollout", "watch", &id]).await?;
        Ok(id)
    }

    pub(super) async fn time_calls(&self, cluster: &str, rollout: &str) -> anyhow::Result<Timings> {
        let report_file = self.tls.key.with_file_name("report.html").display().to_string();
        let mut timings = Timings::new();
        for (name, arguments) in [
            ("preflight", &["preflight", cluster, "--to", TO][..]),
            ("plan", &["plan", cluster, "--to", TO]),
            ("assess", &["assess", cluster, "--to", TO]),
            ("status", &["rollout", "status", rollout]),
            ("list", &["rollout", "list"]),
            ("report", &["rollout", "report", rollout, "--output", &report_file]),
        ] {
            for language in LANGUAGES {
                let arguments = [arguments, &["--lang", language]].concat();
                let time = median_time(async || self.run(&arguments).await.map(drop)).await?;
                timings.push((format!("{name}, {language}"), time));
            }
        }

        let (site, cookie) = log_in(self.tls.channel(&self.address)?).await?;
        let pages = ["", "rollouts", &format!("cluster/{cluster}"), &format!("rollout/{rollout}")];
        for language in LANGUAGES {
            let urls = pages.map(|page| format!("{site}/{page}?lang={language}"));
            let fetch = async || fetch_pages(&urls, &cookie).await;
            let time = median_time_after(PAGE_CACHE_EXPIRY, fetch).await?;
            timings.push((format!("web UI, {language}"), time));
        }

        timings.push(("API".to_owned(), median_time(async || self.call_api().await).await?));
        let memory = idle::memory(self.coordinator.pid)?;
        timings.push(("the coordinator's memory".to_owned(), kib(memory.anonymous)));
        Ok(timings)
    }

    /// Lists all hosts and rollouts. `Empty` skips every field of an answer.
    async fn call_api(&self) -> anyhow::Result<()> {
        let channel = self.tls.channel(&self.address)?;
        let mut client = tonic::client::Grpc::new(channel).max_decoding_message_size(MESSAGE_MAX);
        for method in [
            "/grayfin.api.v1.ClusterService/ListHosts",
            "/grayfin.api.v1.RolloutService/ListRollouts",
        ] {
            client.ready().await?;
            let codec = tonic_prost::ProstCodec::<Empty, Empty>::default();
            let request = tonic::Request::new(Empty {});
            client.unary(request, PathAndQuery::from_static(method), codec).await?;
        }
        Ok(())
    }
}

/// A refusal is an answer too; a usage error is none.
pub(super) async fn run_to_answer(command: &mut Command) -> anyhow::Result<Output> {
    let output = command.stdin(Stdio::null()).kill_on_drop(true).output().await?;
    ensure!(matches!(output.status.code(), Some(0 | 1 | 3)), "{command:?}: {output:?}");
    Ok(output)
}

async fn fetch_pages(urls: &[String], cookie: &str) -> anyhow::Result<()> {
    for url in urls {
        let request = Request::get(url).header(header::COOKIE, cookie).body(String::new())?;
        let response = send(request).await?;
        ensure!(response.status().is_success(), "`{url}`: {}", response.status());
        response.into_body().collect().await?;
    }
    Ok(())
}

pub(super) async fn median_time(
    call: impl AsyncFn() -> anyhow::Result<()>,
) -> anyhow::Result<Figure> {
    median_time_after(Duration::ZERO, call).await
}

/// The `pause` before each call is not counted.
async fn median_time_after(
    pause: Duration,
    call: impl AsyncFn() -> anyhow::Result<()>,
) -> anyhow::Result<Figure> {
    let mut times = Vec::new();
    for _ in 0..ROUNDS {
        tokio::time::sleep(pause).await;
        let started_at = Instant::now();
        call().await?;
        times.push(started_at.elapsed());
    }
    times.sort_unstable();
    let median = times.get(ROUNDS / 2).context("it was called")?;
    Ok(Figure::Ms(median.as_secs_f64() * 1_000.0))
}

/// Measures with a tenth of `size`, and then with `size`. Prints and returns a row for each call.
pub(super) async fn compare_sizes(
    (size, unit): (u64, &str),
    mut measure: impl AsyncFnMut(u64) -> anyhow::Result<Timings>,
) -> anyhow::Result<Vec<Row>> {
    let usual = measure(size / FACTOR).await?;
    let large = measure(size).await?;

    let to_row = |((name, figure), (_, baseline))| {
        Row::new(format!("{name}, {size} {unit}"), figure)
            .with_baseline("a tenth of them", Some(baseline))
            .with_goal(Goal::Times(10.0))
    };
    let rows = Vec::from_iter(large.into_iter().zip(usual).map(to_row));
    rows.iter().for_each(Row::print);
    Ok(rows)
}
