//! `cargo demo`: upgrades a whole cluster on one machine, and checks the result without asking Grayfin.
//!
//! A lab of four hosts, one of them without a controller, gets what a site in use has. It is upgraded host
//! by host while the canary writes. An observer, questions to every node and the host agents' own
//! verification of backups check the result. At the end harm is done on purpose, and each must be noticed:
//! so a check that cannot fail is found out.
//!
//! What fails by something that a busy machine can do, such as a deadline that passed, is tried once more from the
//! beginning, and has to hold then.

mod bad_version;
pub mod checks;
mod controls;
pub mod site;

use std::io::IsTerminal;
use std::path::PathBuf;
use std::time::Duration;

use anyhow::anyhow;
use grayfin_language::Language;
use grayfin_proto::cli::command_line::{LanguageOption, wrap};
use grayfin_types::rollout::RolloutStatus;

use crate::binaries::Binaries;
use crate::observer::Report;
use crate::rollout::CliOutput;
use crate::runner::flaky_summary;
use crate::suite::combined_output;
use crate::vendor::Vendor;
use crate::verdict::{self, MaybeFlaky};
use crate::{Lab, Options};

/// What is installed at first, and what is upgraded to.
const FROM: &str = "2.00.7.4";
const TO: &str = "2.00.8.12";

/// Canary rows a second that are asked for. At least 50 must get through, also where hosts take four times as long
/// to stop.
pub const CANARY_RATE: &str = "80";

/// What the mark before a claim leaves of 100 columns.
const CLAIM_COLUMNS: usize = 92;
/// The exit code of `--until-halt` at a halt.
const EXIT_HALTED: i32 = 5;

/// The whole rollout takes a minute at the lab's defaults; ten times that on a busy machine.
const ROLLOUT_LIMIT: Duration = Duration::from_secs(600);

/// How the demo is run.
#[derive(Debug, Clone, clap::Parser)]
#[command(
    name = "demo",
    about = "Upgrades a four-host cluster of simulated nodes, one host at a time, while it is written to"
)]
pub struct Arguments {
    /// Directory for the lab; a temporary one that is removed at the end if not given.
    #[arg(long, value_name = "DIR")]
    pub dir: Option<PathBuf>,
    /// Factor on the stand-in's times; 1 is the documented timing.
    #[arg(long, default_value_t = 0.1, conflicts_with = "server")]
    pub time_scale: f64,
    /// Upgrade to a version whose data nodes fail every query, see Grayfin halt after one host, and roll that host back.
    #[arg(long, conflicts_with = "server")]
    pub bad_version: bool,
    /// Leave out the controls at the end.
    #[arg(long)]
    pub no_controls: bool,
    /// Print the address of the web UI. On a terminal, wait for Enter before the upgrade and after it.
    #[arg(long, conflicts_with = "server")]
    pub web: bool,
    /// The vendor's packages.
    #[command(flatten)]
    pub vendor: Vendor,
    /// With `--server`: two hosts and one controller, which the free licence allows. Grayfin restarts, upgrades and
    /// rolls back the host without the controller.
    #[arg(long, requires = "server", conflicts_with = "one_host")]
    pub two_hosts: bool,
    /// With `--server`: one host with one controller. Nothing is upgraded then.
    #[arg(long, requires = "server")]
    pub one_host: bool,
    /// With `--server`: the new file that says what was seen.
    #[arg(long, value_name = "FILE", default_value = "grayfin-trial.json", requires = "server")]
    pub output: PathBuf,
    /// The language.
    #[command(flatten)]
    pub wish: LanguageOption,
}

/// Collects what held and what did not, and prints it as it comes.
#[derive(Debug, Default)]
pub struct Verdict {
    pub failed: Vec<FailedClaim>,
    held: usize,
    /// Something failed that no busy machine excuses.
    wrong: bool,
}

/// A claim that is false, or could not be checked.
#[derive(Debug)]
pub struct FailedClaim {
    claim: String,
    /// The claim and the evidence.
    pub message: String,
}

impl Verdict {
    /// Notes one claim.
    pub fn claim(&mut self, claim: &str, result: anyhow::Result<String>) {
        match result {
            Ok(seen) => {
                self.held += 1;
                let text = format!("{claim}: {seen}");
                let lines = wrap(&grayfin_language::translate(&text), CLAIM_COLUMNS);
                print_line(&format!("  ok    {}", lines.join("\n        ")));
            }
            Err(error) => {
                self.wrong |= !verdict::Verdict::from_error(&error).is_late();
                let line = format!("{claim}: {error:#}");
                print_line(&format!("  FAIL  {line}"));
                self.failed.push(FailedClaim { claim: claim.to_owned(), message: line });
            }
        }
    }
}

/// Prints one line for the user.
#[expect(clippy::print_stdout, reason = "the demo's output is what it is for")]
pub fn print_line(text: &str) {
    println!("{}", grayfin_language::translate(text));
}

/// The outcome of one run.
#[derive(Debug)]
enum Outcome {
    /// Everything held.
    Held,
    /// Something did not, and a busy machine can do that.
    Late(String),
    /// Something did not.
    Failed,
}

/// Runs the demo; true if everything held.
pub async fn run(arguments: &Arguments) -> anyhow::Result<bool> {
    print_line("Grayfin demo. The database is simulated, not a real DolphinDB server.");
    tokio::task::spawn_blocking(Binaries::ensure_for_demo).await??;
    let why = match Box::pin(run_once(arguments)).await? {
        Outcome::Held => return Ok(true),
        Outcome::Failed => return Ok(false),
        Outcome::Late(why) => why,
    };
    print_line("A busy machine can do that. Once more, from the beginning:");
    // What the first run has kept stays where it is.
    let again = Arguments { dir: None, ..arguments.clone() };
    let held = matches!(Box::pin(run_once(&again)).await?, Outcome::Held);
    if held {
        print_line(&flaky_summary("the demo", &why));
    }
    Ok(held)
}

async fn run_once(arguments: &Arguments) -> anyhow::Result<Outcome> {
    let temporary = crate::lab::temp_lab_dir("grayfin-demo-")?;
    let folder = arguments.dir.clone().unwrap_or_else(|| temporary.path().join("lab"));
    let from = if arguments.bad_version { bad_version::FROM } else { FROM };
    let mut options = Options {
        version: from.to_owned(),
        hosts: 4,
        time_scale: arguments.time_scale,
        web: arguments.web,
        language: Language::current_language(),
        ..Options::default()
    };
    site::configure(&mut options);
    print_line(&format!("1. bringing up 4 hosts with 3 controllers and 4 data nodes on {from} …"));
    let lab = match Box::pin(Lab::up(&folder, &options)).await {
        Ok(lab) => lab,
        Err(error) => return excuse_if_late(error),
    };
    let mut verdict = Verdict::default();
    if let Err(error) = Box::pin(run_scenario(&lab, arguments, &mut verdict)).await {
        verdict.claim("the demo came to its end", Err(error));
    }
    if verdict.failed.is_empty() {
        print_tally(&verdict);
        let gone = lab.down().map_err(|error| MaybeFlaky(format!("{error:#}")));
        return gone.map_or_else(|error| excuse_if_late(error.into()), |()| Ok(Outcome::Held));
    }
    if !verdict.wrong
        && let Some(harm) = Box::pin(lab.safety_violation()).await
    {
        verdict.claim("nothing worse happened meanwhile", Err(anyhow!(harm)));
    }
    let kept = lab.down_keeping_files()?;
    let _kept_folder = temporary.keep();
    print_line(&format!("the lab's files are kept: {}", kept.display()));
    print_tally(&verdict);
    Ok(match verdict.failed.into_iter().next() {
        Some(first) if !verdict.wrong => Outcome::Late(first.message),
        Some(_) | None => Outcome::Failed,
    })
}

/// Turns an error that an overloaded machine can explain into an outcome.
fn excuse_if_late(error: anyhow::Error) -> anyhow::Result<Outcome> {
    match verdict::Verdict::from_error(&error) {
        verdict::Verdict::Late(why) => {
            print_line(&format!("error: {why}"));
            Ok(Outcome::Late(why))
        }
        verdict::Verdict::Wrong(_) => Err(error),
    }
}

/// Runs all steps of the demo on a lab.
async fn run_scenario(
    lab: &Lab,
    arguments: &Arguments,
    verdict: &mut Verdict,
) -> anyhow::Result<()> {
    site::populate(lab).await?;
    let files = checks::site_files(lab)?;
    if arguments.web {
        let link: serde_json::Value = lab.cli_json(&["web", "login", "--json"]).await?;
        print_line(&format!(
            "   open this in a browser: {}",
            link["url"].as_str().unwrap_or_default()
        ));
        wait_for_enter("start the upgrade").await;
    }
    if arguments.bad_version {
        print_line(&format!(
            "   {TO} is made a bad version: it starts well, and fails every query"
        ));
        bad_version::inject_fault(lab)?;
    }
    lab.wait_ready(TO, &["--rate", CANARY_RATE]).await?;
    let name = &lab.cluster().name;
    print_line(&format!("2. grayfin rollout start {name} --to {TO} --yes --watch --until-halt"));
    let start = ["start", name, "--to", TO, "--watch", "--until-halt", "--rate", CANARY_RATE];
    let (status, seen) = run_rollout(lab, &start, arguments.bad_version, verdict).await?;
    if arguments.web {
        wait_for_enter("continue with the checks; the web UI ends with the demo").await;
    }
    print_line("3. checking what came of it, without asking Grayfin where it can be done …");
    if arguments.bad_version {
        bad_version::check_all(lab, &status, &seen, verdict).await?;
        return bad_version::roll_back(lab, &status, verdict).await;
    }
    checks::check_all(lab, &status, &seen, TO, verdict).await;
    verdict.claim("the site's own files are as they were", checks::check_untouched(lab, &files));
    verdict.claim("data, jobs and stream tables are there again", site::verify_contents(lab).await);
    if !arguments.no_controls {
        print_line("4. controls: each of these must be noticed …");
        controls::run_all(lab, verdict).await;
    }
    Ok(())
}

/// Only where somebody sits in front of it.
async fn wait_for_enter(then: &str) {
    if std::io::stdin().is_terminal() {
        print_line(&format!("   press Enter to {then}"));
        // A thread of its own: the runtime would wait for it after Ctrl-C.
        let (pressed, press) = tokio::sync::oneshot::channel();
        std::thread::spawn(move || pressed.send(std::io::stdin().lines().next().is_some()));
        press.await.ok();
    }
}

/// Prints how many claims held, and which did not.
fn print_tally(verdict: &Verdict) {
    print_line(&format!("{} claims held, {} failed", verdict.held, verdict.failed.len()));
    for FailedClaim { claim, .. } in &verdict.failed {
        print_line(&format!("  failed: {claim}"));
    }
}

/// Runs the rollout while the observer watches.
async fn run_rollout(
    lab: &Lab,
    command: &[&str],
    expects_halt: bool,
    verdict: &mut Verdict,
) -> anyhow::Result<(RolloutStatus, Report)> {
    let observer = lab.observer()?;
    let language = Language::current_language().code();
    let options = ["--yes", "--lang", language];
    let arguments = [&["rollout"], command, &options].concat();
    let mut out = String::new();
    let code = lab.stream(&arguments, ROLLOUT_LIMIT, |line| {
        print_line(line);
        out.push_str(line);
        out.push('\n');
    });
    let code = code.await?;
    let seen = observer.stop();
    let all: Vec<RolloutStatus> = lab.cli_json(&["rollout", "list", "--json"]).await?;
    let Some(status) = all.into_iter().find(|it| out.contains(it.id.as_str())) else {
        let done = CliOutput { code, out, err: String::new() };
        let text = format!("no rollout began: {}", combined_output(&done));
        return Err(if done.is_transient_refusal() {
            MaybeFlaky(text).into()
        } else {
            anyhow!(text)
        });
    };
    let expected = if expects_halt { EXIT_HALTED } else { 0 };
    verdict.claim(
        &format!("the rollout's command ended with exit code {expected}"),
        if code == Some(expected) {
            Ok("it did".to_owned())
        } else {
            Err(anyhow!("it was {code:?}"))
        },
    );
    Ok((status, seen))
}

/// Runs the demo until its end, Ctrl-C or SIGTERM; the lab is gone afterwards in each case.
pub fn main(arguments: &Arguments) -> std::process::ExitCode {
    arguments.wish.apply();
    run_to_end(run(arguments))
}

/// Runs something that owns a lab until its end, Ctrl-C or SIGTERM; dropping it takes the lab down.
pub fn run_to_end(work: impl Future<Output = anyhow::Result<bool>>) -> std::process::ExitCode {
    use std::process::ExitCode;
    use tokio::signal::unix::{SignalKind, signal};

    let runtime = match tokio::runtime::Runtime::new() {
        Ok(runtime) => runtime,
        Err(error) => {
            print_line(&format!("error: {error}"));
            return ExitCode::from(70);
        }
    };
    runtime.block_on(async {
        let interrupted = async {
            let mut term = signal(SignalKind::terminate())?;
            let mut interrupt = signal(SignalKind::interrupt())?;
            // A closed terminal ends it too, unless its output goes elsewhere, as under `nohup`.
            let mut hangup = signal(SignalKind::hangup())?;
            tokio::select! {
                _ = term.recv() => {}
                _ = interrupt.recv() => {}
                _ = hangup.recv(), if std::io::stdout().is_terminal() => {}
            }
            std::io::Result::Ok(())
        };
        tokio::select! {
            result = work => match result {
                Ok(true) => ExitCode::SUCCESS,
                Ok(false) => ExitCode::from(1),
                Err(error) => {
                    print_line(&format!("error: {error:#}"));
                    ExitCode::from(1)
                }
            },
            _ = interrupted => {
                print_line("interrupted: the lab was taken down");
                ExitCode::from(130)
            }
        }
    })
}
