//! The database's configuration files, as an administrator would write them for the topology.

use standin::config::Role;

use crate::topology::{Cluster, Options};

/// Ten times as long as a host is down, scaled too: on a busy machine a shorter one has replicas copied to
/// other nodes in the middle of tests about something else.
const RECOVERY_WAIT_MS: u32 = 600_000;

/// Where [`Options::zones`] puts data nodes, by turns, and how many replicas each zone keeps.
const ZONES: [(&str, u8); 2] = [("east", 2), ("west", 1)];

/// `controller.cfg` of the controller on a host; the lines are those of the project's first document.
pub(super) fn controller(cluster: &Cluster, host: u8, options: &Options) -> Option<String> {
    let own = cluster.on_host(host, Role::Controller)?;
    let mut text = format!("mode=controller\nlocalSite={}\n", own.site);
    // Raft needs three; fewer controllers are a cluster without high availability.
    if options.controllers >= 3 {
        text.push_str("dfsHAMode=Raft\n");
    }
    text.push_str(&format!("dfsReplicationFactor={}\n", options.replication));
    for (zone, replicas) in ZONES.iter().filter(|_| options.zones) {
        text.push_str(&format!("{zone}.dfsReplicationFactor={replicas}\n"));
    }
    // The vendor's example with one controller and two hosts has level 2.
    let level = if options.controllers == 1 { 2 } else { 1 };
    text.push_str(&format!("dfsReplicaReliabilityLevel={level}\n"));
    text.push_str("dataSync=1\nmaxConnections=512\nlanCluster=0\n");
    text.push_str(&resources(options, 8));
    text.push_str(&format!("dfsRecoveryWaitTime={RECOVERY_WAIT_MS}\n"));
    text.push_str(&time_scale(options));
    push_lines(&mut text, &options.controller_cfg, options);
    Some(text)
}

/// `agent.cfg` of the DolphinDB agent on a host.
pub(super) fn agent(cluster: &Cluster, host: u8, options: &Options) -> Option<String> {
    let own = cluster.on_host(host, Role::DdbAgent)?;
    let first = cluster.with_role(Role::Controller).next()?;
    let mut sites = vec![format!("{}:agent", own.site)];
    sites.extend(cluster.with_role(Role::Controller).map(|it| format!("{}:controller", it.site)));
    // The manual describes `sites` only for several controllers.
    let sites = if options.controllers > 1 {
        format!("sites={}\n", sites.join(","))
    } else {
        String::new()
    };
    Some(format!(
        "mode=agent\nlocalSite={}\ncontrollerSite={}\n{sites}{}lanCluster=0\n{}",
        own.site,
        first.site,
        resources(options, 4),
        time_scale(options)
    ))
}

/// `cluster.cfg`.
pub(super) fn cluster(options: &Options) -> String {
    let mut text = resources(options, 4);
    text.push_str(
        "maxConnections=512\nOLAPCacheEngineSize=1\nTSDBCacheEngineSize=1\nlanCluster=0\n",
    );
    if options.lived_in {
        text.push_str("maxPubConnections=64\n");
    }
    push_lines(&mut text, &options.cluster_cfg, options);
    text
}

/// `cluster.nodes`.
pub(super) fn nodes(cluster: &Cluster, options: &Options) -> String {
    let has_more = options.zones || options.compute_groups;
    let header = if has_more { "localSite,mode,computeGroup,zone" } else { "localSite,mode" };
    let mut text = format!("{header}\n");
    // A cluster without high availability does not list its controller.
    for node in
        cluster.nodes.iter().filter(|it| it.role != Role::Controller || options.controllers > 1)
    {
        text.push_str(&format!("{},{}", node.site, node.role));
        if options.zones && node.role == Role::DataNode {
            text.push_str(&format!(",,{}", ZONES[usize::from(node.host % 2)].0));
        }
        if options.compute_groups && node.role == Role::ComputeNode {
            text.push_str(&format!(",group{}", node.host));
        }
        text.push('\n');
    }
    text
}

/// A node's threads and memory. The vendor's free licence allows 2 cores and 8 GB.
fn resources(options: &Options, memory_gb: u8) -> String {
    if options.is_simulated() || options.vendor.licence.is_some() {
        format!("workerNum=4\nlocalExecutors=3\nmaxMemSize={memory_gb}\n")
    } else {
        "workerNum=2\nlocalExecutors=1\nmaxMemSize=4\n".to_owned()
    }
}

/// The one line that only the stand-in knows.
fn time_scale(options: &Options) -> String {
    if options.is_simulated() {
        format!("standinTimeScale={}\n", options.time_scale)
    } else {
        String::new()
    }
}

fn push_lines(text: &mut String, lines: &[String], options: &Options) {
    for line in lines {
        // Of a repeated key, a real server may take either line.
        if !options.is_simulated() {
            let key = line.split('=').next();
            *text = text.split_inclusive('\n').filter(|it| it.split('=').next() != key).collect();
        }
        text.push_str(line);
        text.push('\n');
    }
}

#[cfg(test)]
mod tests {
    use standin::config::{AgentConfig, ClusterConfig, ClusterNodes, ControllerConfig};

    use super::*;
    use crate::topology::{AddressRange, Topology};

    #[test]
    fn the_node_can_read_what_is_written() {
        let options = Options {
            controller_cfg: vec!["dfsRecoveryWaitTime=0".to_owned()],
            cluster_cfg: vec!["node%.volumes=/v/<ALIAS>".to_owned()],
            dedicated_controllers: true,
            ..Options::default()
        };
        let topology = Topology::new(&options, AddressRange { a: 20, b: 1 }).unwrap();
        let trade = &topology.clusters[0];
        let read = ControllerConfig::parse("c", &controller(trade, 4, &options).unwrap()).unwrap();
        assert!(read.ha);
        assert_eq!(read.site.alias, "HActl46");
        assert_eq!(read.properties.get("dfsRecoveryWaitTime"), Some("0"));
        assert_eq!(read.properties.get("standinTimeScale"), Some("0.1"));
        assert!(controller(trade, 1, &options).is_none());
        let read = AgentConfig::parse("a", &agent(trade, 1, &options).unwrap()).unwrap();
        assert_eq!(read.controllers.len(), 3);
        assert!(agent(trade, 4, &options).is_none());
        let read = ClusterNodes::parse("n", &nodes(trade, &options)).unwrap();
        assert_eq!(read.nodes().len(), 9);
        let read = ClusterConfig::parse("cc", &cluster(&options)).unwrap();
        assert_eq!(read.effective("node43", Role::DataNode).get("volumes"), Some("/v/node43"));
    }
}
