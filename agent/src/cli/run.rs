//! `grayfin-agent run`.

use std::{collections::BTreeMap, path::Path, sync::Arc, time::Duration};

use grayfin_proto::telemetry;
use grayfin_types::{ClusterId, Code};
use tokio::signal::unix::{SignalKind, signal};

use super::{Failure, load};
use crate::{
    canary::{Canaries, Limits, Site},
    config::{Appearance, DatabaseTls, Installation, Settings},
    ddb::Tls,
    files,
    ledger::Ledger,
    probe::{Looks, Options, ProbedNodes, Prober},
    serve::{self, Hands},
    steps::{host::HostSteps, nodes::Nodes},
    threads,
};

/// What runs when the program is told to end gets this long; then it ends all the same. Whatever it
/// was doing, the next start goes on from the ledger.
const SHUTDOWN_MAX: Duration = Duration::from_secs(2);

/// Runs the host agent until a signal or an error ends it.
pub(super) fn run(config: &Path) -> Result<(), Failure> {
    telemetry::init();
    let usage = |e: crate::config::Error| Failure::usage(Some(e.code()), files::chain(&e));
    Appearance::own().check().map_err(usage)?;
    let settings = load(config)?;
    settings.tls.check().map_err(|e| super::check::misfit(config, &e))?;
    let generation = settings.check_identity().map_err(usage)?;
    let runtime = threads::for_service().map_err(|e| super::no_runtime(&e))?;
    let settings = Arc::new(settings);
    let probers = probers(&settings)?;
    let ended = runtime.block_on(async {
        let mut terminate = signal(SignalKind::terminate())
            .map_err(|e| Failure::internal(format!("wait for signals: {e}")))?;
        let mut interrupt = signal(SignalKind::interrupt())
            .map_err(|e| Failure::internal(format!("wait for signals: {e}")))?;
        tokio::select! {
            ended = serve::serve(Arc::clone(&settings), generation, hands(&settings, probers)) => {
                ended.map_err(|e| Failure::refused(e.code(), &e))
            }
            _ = terminate.recv() => told_to_end(),
            _ = interrupt.recv() => told_to_end(),
        }
    });
    threads::end_service(runtime, SHUTDOWN_MAX);
    ended
}

fn told_to_end() -> Result<(), Failure> {
    tracing::info!(
        "the host agent stops, as a signal asked; DolphinDB's nodes and an open lock stay as they are"
    );
    Ok(())
}

/// What observes and acts on this host.
fn hands(
    settings: &Arc<Settings>,
    probers: BTreeMap<ClusterId, Prober>,
) -> Hands<
    HostSteps,
    Looks,
    impl FnOnce(&Arc<Ledger>, tokio::sync::mpsc::Sender<grayfin_proto::v1::CanaryReport>) -> Canaries
    + use<>,
> {
    let nodes = probers.iter().map(|(cluster, prober)| {
        let nodes: Arc<dyn Nodes> = Arc::new(ProbedNodes::new(prober.clone()));
        (cluster.clone(), nodes)
    });
    let look = Looks::new(probers.clone());
    let (host, state_dir) = (settings.host.clone(), settings.state_dir.clone());
    Hands {
        executor: Arc::new(HostSteps::new(nodes.collect())),
        look: Arc::new(look),
        canary: move |ledger: &Arc<Ledger>, reports| {
            let sites = probers.into_iter().map(|(cluster, prober)| {
                let ledger = Arc::clone(ledger);
                let held = move || ledger.state(|state| state.lock.is_some());
                (cluster, Site::new(prober, Limits::default(), held))
            });
            Canaries::new(host, &state_dir, sites.collect(), reports)
        },
    }
}

/// One prober for each installation.
pub(super) fn probers(settings: &Settings) -> Result<BTreeMap<ClusterId, Prober>, Failure> {
    let make = |installation: &Arc<Installation>| {
        Ok((installation.cluster.clone(), prober(settings, installation)?))
    };
    settings.installations.iter().map(make).collect()
}

/// What asks an installation's nodes.
pub(super) fn prober(
    settings: &Settings,
    installation: &Arc<Installation>,
) -> Result<Prober, Failure> {
    let tls = installation.database_tls.as_ref().map(database_tls).transpose()?;
    if tls.as_ref().is_none_or(|tls| tls.controllers_only) {
        tracing::warn!(
            cluster = %installation.cluster,
            "passwords of DolphinDB accounts cross the network in clear text: `[installation.database_tls]` is not set for all nodes"
        );
    }
    Ok(Prober::new(
        settings.host.clone(),
        Arc::clone(installation),
        settings.state_dir.clone(),
        Options { tls, ..Options::default() },
    ))
}

fn database_tls(settings: &DatabaseTls) -> Result<Tls, Failure> {
    let bad = |why: String| {
        let text = format!("`ca` of `database_tls`, `{}`: {why}", settings.ca.display());
        Failure::usage(Some(Code::ConfigUnreadable), text)
    };
    let authorities = std::fs::read(&settings.ca).map_err(|e| bad(e.to_string()))?;
    let mut tls = Tls::new(&authorities, settings.name.as_deref()).map_err(bad)?;
    tls.controllers_only = settings.controllers_only;
    Ok(tls)
}

#[cfg(test)]
mod tests {
    use std::fs::{self, File};

    use grayfin_proto::pki;

    use super::{super::tests::configuration, *};

    #[test]
    fn a_login_that_leaves_the_host_in_clear_text_is_warned_of() {
        let folder = tempfile::tempdir().unwrap();
        let at = folder.path().display();
        pki::make_ca(folder.path()).unwrap();
        let plain = configuration(folder.path());
        let with_tls = format!("{plain}[installation.database_tls]\nca = \"{at}/ca.pem\"\n");
        let in_part = format!("{with_tls}controllers_only = true\n");
        for (text, warns) in [(plain, true), (with_tls, false), (in_part, true)] {
            let settings = Settings::parse(Path::new("agent.toml"), &text).unwrap();
            let log = folder.path().join("log");
            let file = File::create(&log).unwrap();
            let logger = tracing_subscriber::fmt().with_ansi(false).with_writer(file).finish();
            let made = tracing::subscriber::with_default(logger, || probers(&settings));
            assert_eq!(made.unwrap().len(), 1);
            let said = fs::read_to_string(&log).unwrap();
            assert_eq!(said.contains("cross the network in clear text"), warns, "{said}");
        }
    }
}
