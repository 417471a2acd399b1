//! Bringing a lab up.

use std::fs;
use std::net::TcpListener;
use std::path::{Path, PathBuf};
use std::time::Instant;

use anyhow::Context;
use standin::config::Role;
use standin::package::Release;

use super::{Lab, Paths, Spec, config, long_running_site, net};
use crate::address_range::{self, Claim};
use crate::binaries::Binaries;
use crate::hostns::Isolation;
use crate::packages::Packages;
use crate::relay::Relay;
use crate::tools;
use crate::topology::{AddressRange, Cluster, Host, Node, Options, Topology};
use crate::vendor;
use crate::verdict::MaybeFlaky;

/// What is installed, and what can be upgraded to.
enum Software {
    StandIn(Packages, Release),
    Vendor([PathBuf; 2]),
}

/// Makes everything in a directory and returns when it is healthy. Whatever goes wrong or stops this in
/// the middle, the half-made lab goes again: from the moment there is something to clean up, a [`Lab`]
/// exists that does it when dropped.
pub(super) async fn bring_up(
    folder: &Path,
    options: &Options,
    keeps_files: bool,
) -> anyhow::Result<Lab> {
    let started = Instant::now();
    let options = &options.resolved()?;
    let modelled = || {
        Release::find(&options.version).with_context(|| {
            let known: Vec<String> = Release::all().into_iter().map(|it| it.version).collect();
            format!("`{}` is not modelled: {}", options.version, known.join(", "))
        })
    };
    let release = options.is_simulated().then(modelled).transpose()?;
    Topology::new(options, AddressRange { a: 16, b: 0 })
        .map_err(|reason| anyhow::anyhow!(reason))?;
    let vendor = options.vendor.packages().map(|both| both.map(Path::to_owned));
    let (binaries, software) = tokio::task::spawn_blocking(|| {
        let binaries = Binaries::ensure()?;
        let software = match release {
            Some(release) => Software::StandIn(Packages::ensure(&binaries)?, release),
            None => Software::Vendor(vendor.context("`--to-server` is missing")?),
        };
        anyhow::Ok((binaries, software))
    })
    .await??;
    tracing::info!(elapsed = ?started.elapsed(), "programs and packages are ready");
    let isolation = if options.netns {
        net::check_network_support()?;
        Isolation::Networks
    } else if options.no_namespaces {
        Isolation::Signals
    } else {
        Isolation::detect()
    };
    if !matches!(isolation, Isolation::Namespaces | Isolation::Networks) {
        tracing::warn!("{}", isolation.describe());
    }
    let claim = address_range::claim()?;
    let topology = Topology::new(options, claim.range).map_err(|reason| anyhow::anyhow!(reason))?;
    let paths = Paths::create(folder)?;
    let spec = Spec { options: options.clone(), topology, isolation };
    let mut lab = Lab::new(paths, spec, true);
    lab.keeps_files = keeps_files;
    fs::write(lab.paths.spec(), serde_json::to_vec_pretty(&lab.spec)?).context("write lab.json")?;
    let _lock = lab.lock()?;
    lab.ensure_dir_traversable()?;
    copy_binaries(&lab.paths, &binaries, options)?;
    install_everywhere(&lab, &software)?;
    if !options.no_grayfin {
        lab.write_grayfin()?;
    }
    for part in &options.other {
        lab.install(part, options.other_build.as_deref().context("no other build is named")?)?;
    }
    tracing::info!(elapsed = ?started.elapsed(), range = %claim.range, "files are in place");
    // Nothing of the database or of Grayfin runs yet: what fails here is this machine's affair.
    let on = Box::pin(switch_on(&mut lab, claim)).await;
    on.map_err(|error| MaybeFlaky(format!("{error:#}")))?;
    // The controllers need a while to elect their leader.
    start_controllers(&lab).await?;
    start_grayfin(&lab).await?;
    start_data_nodes(&lab).await?;
    tracing::info!(elapsed = ?started.elapsed(), "nodes are started");
    lab.wait_healthy().await?;
    if options.lived_in {
        long_running_site::schedule_jobs(&lab).await?;
        long_running_site::fill_tables(&lab).await?;
    }
    if !options.no_grayfin {
        lab.wait_hosts_connected().await?;
    }
    tracing::info!(elapsed = ?started.elapsed(), "the lab is healthy");
    lab.keeps_files = false;
    Ok(lab)
}

/// Switches every machine on, with its addresses and networks.
async fn switch_on(lab: &mut Lab, claim: Claim) -> anyhow::Result<()> {
    ensure_ports_free(lab)?;
    let names: Vec<String> = lab.spec.topology.machines().map(str::to_owned).collect();
    lab.power_on_switch().await?;
    for name in &names {
        let owner = lab.machine(name).switch_on(Some(claim.duplicate()?)).await?;
        lab.hold_machine(owner);
        lab.plug_in(name)?;
        lab.add_account(name).await?;
        lab.mount_hosts_file(name).await?;
    }
    drop(claim);
    if lab.spec.options.relayed {
        for coordinator in &lab.spec.topology.coordinators {
            let listen = coordinator.relay_address();
            let relay = Relay::start(&listen, coordinator.address.clone()).await;
            lab.relays.push(relay.with_context(|| format!("listen on `{listen}`"))?);
        }
    }
    Ok(())
}

/// Fails if a port that the lab needs is taken. The addresses are the lab's own, but a wildcard listener takes the port
/// on them too.
fn ensure_ports_free(lab: &Lab) -> anyhow::Result<()> {
    if lab.spec.isolation == Isolation::Networks {
        return Ok(());
    }
    let nodes = lab.spec.topology.nodes().map(|node| node.site.address());
    let ours = lab.spec.topology.coordinators.iter().map(|it| it.address.clone());
    for address in nodes.chain(ours) {
        let free = TcpListener::bind(&address);
        drop(free.with_context(|| format!("`{address}` is taken, perhaps on all addresses"))?);
    }
    Ok(())
}

/// Copies our binaries, so that a concurrent build changes nothing, and adds the scripts' tools.
fn copy_binaries(paths: &Paths, binaries: &Binaries, options: &Options) -> anyhow::Result<()> {
    let folder = paths.bin_dir();
    fs::create_dir_all(&folder).with_context(|| format!("make `{}`", folder.display()))?;
    let mut programs = vec![(binaries.lab(), "lab")];
    if !options.no_grayfin {
        programs.push((binaries.grayfin(), "grayfin"));
        programs.push((binaries.grayfin_agent(), "grayfin-agent"));
    }
    for (from, name) in programs {
        let to = folder.join(name);
        fs::copy(&from, &to)
            .with_context(|| format!("copy `{}` to `{}`", from.display(), to.display()))?;
    }
    for name in tools::NAMES {
        fs::hard_link(folder.join("lab"), folder.join(name))
            .with_context(|| format!("add `{name}`"))?;
    }
    Ok(())
}

/// Installs every cluster on every host, hosts at the same time.
fn install_everywhere(lab: &Lab, software: &Software) -> anyhow::Result<()> {
    std::thread::scope(|scope| {
        let workers: Vec<_> = lab
            .spec
            .topology
            .hosts
            .iter()
            .map(|host| scope.spawn(move || install_host(lab, software, host)))
            .collect();
        for worker in workers {
            worker.join().map_err(|_panic| anyhow::anyhow!("an installer panicked"))??;
        }
        Ok(())
    })
}

fn install_host(lab: &Lab, software: &Software, host: &Host) -> anyhow::Result<()> {
    let mut installations = Vec::new();
    for cluster in &lab.spec.topology.clusters {
        if !cluster.nodes.iter().any(|node| node.host == host.number) {
            continue;
        }
        let folder = lab.paths.machine(&host.name).join(cluster.installation());
        match software {
            Software::StandIn(packages, release) => {
                packages.builder().install(release, &folder)?;
            }
            Software::Vendor([old, _]) => lab.spec.options.vendor.install(old, &folder)?,
        }
        write_configuration(lab, cluster, host)?;
        if lab.spec.options.lived_in {
            long_running_site::write_files(&lab.paths.server(&host.name, cluster))?;
        }
        installations.push(folder);
    }
    lab.set_up_account(host, &installations)?;
    let folder = lab.paths.packages(&host.name);
    match software {
        Software::StandIn(packages, _) if lab.spec.options.lived_in => {
            // The operator has one copy, on no host.
            if host.number == 1 {
                packages.link_all(&long_running_site::downloads(lab))
            } else {
                Ok(())
            }
        }
        Software::StandIn(packages, _) => packages.link_all(&folder),
        Software::Vendor(both) => both.iter().try_for_each(|it| vendor::link_package(it, &folder)),
    }
}

/// Replaces the package's sample configuration by the cluster's, as far as the host's own nodes read it: a
/// host without a controller keeps the sample of the others.
fn write_configuration(lab: &Lab, cluster: &Cluster, host: &Host) -> anyhow::Result<()> {
    let options = &lab.spec.options;
    let folder = lab.paths.work(&host.name, cluster).join("config");
    let has_controller = cluster.on_host(host.number, Role::Controller).is_some();
    let shared = |text: String| has_controller.then_some(text);
    for (name, text) in [
        ("controller.cfg", config::controller(cluster, host.number, options)),
        ("agent.cfg", config::agent(cluster, host.number, options)),
        ("cluster.cfg", shared(config::cluster(options))),
        ("cluster.nodes", shared(config::nodes(cluster, options))),
    ] {
        let path = folder.join(name);
        if let Some(text) = text {
            fs::write(&path, lab.with_hostnames(text))
                .with_context(|| format!("write `{}`", path.display()))?;
        }
    }
    Ok(())
}

/// Starts controllers and DolphinDB agents by script.
async fn start_controllers(lab: &Lab) -> anyhow::Result<()> {
    for cluster in &lab.spec.topology.clusters {
        for role in [Role::Controller, Role::DdbAgent] {
            for node in cluster.with_role(role) {
                lab.start_by_script(node).await?;
            }
        }
    }
    Ok(())
}

/// Starts the rest through the leader.
async fn start_data_nodes(lab: &Lab) -> anyhow::Result<()> {
    for cluster in &lab.spec.topology.clusters {
        lab.leader(cluster).await?;
        let aliases: Vec<&str> = cluster.started_by_leader().map(Node::alias).collect();
        lab.wait_started_by_leader(cluster, &aliases).await?;
    }
    Ok(())
}

async fn start_grayfin(lab: &Lab) -> anyhow::Result<()> {
    if lab.spec.options.no_grayfin {
        return Ok(());
    }
    for coordinator in &lab.spec.topology.coordinators {
        lab.start_coordinator(coordinator.number).await?;
    }
    lab.form_group().await?;
    for host in &lab.spec.topology.hosts {
        lab.start_agent(host).await?;
    }
    Ok(())
}
