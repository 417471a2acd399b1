//! Host downtime, as seen by an observer that is independent of Grayfin and of the script.

use std::fs::{self, File};
use std::io::Write;
use std::os::unix::fs::{MetadataExt, chown};

use anyhow::Context;
use standin::config::Role;

use lab_harness::Lab;
use lab_harness::observer::Report;

/// A data node keeps there what another cluster has not taken yet; it may be of any size.
pub(super) const BALLAST: &str = "clusterReplication";
const MEBIBYTE: usize = 1 << 20;
/// Of each file.
const FILE_MIB: u64 = 64;

/// For each host, the time from its first node going down until all were up again. The DolphinDB agent does not count:
/// clients do not notice whether it runs.
pub(super) fn per_host(lab: &Lab, seen: &Report) -> Vec<u64> {
    let of_host = |host: u8| {
        let serving = lab.cluster().nodes.iter().filter(|node| node.role != Role::DdbAgent);
        let records =
            serving.filter(|node| node.host == host).filter_map(|it| seen.node(it.alias()));
        let spans: Vec<_> = records.flat_map(|record| record.down.iter()).collect();
        let from = spans.iter().map(|span| span.from_ms).min()?;
        let to = spans.iter().map(|span| span.to_ms.unwrap_or(seen.last_sample_ms)).max()?;
        Some(to.saturating_sub(from))
    };
    lab.topology().hosts.iter().filter_map(|host| of_host(host.number)).collect()
}

/// Gives each data node so many mebibytes of metadata more. They belong to its user, as if it had written them, and
/// are on disk: what comes next does not wait for them.
pub(super) fn add_metadata(lab: &Lab, mebibytes: u64) -> anyhow::Result<()> {
    for node in lab.cluster().with_role(Role::DataNode) {
        let home = lab.home(node)?;
        let owner = fs::metadata(&home).with_context(|| format!("look at `{}`", home.display()))?;
        let give = |path: &std::path::Path| chown(path, Some(owner.uid()), Some(owner.gid()));
        let folder = home.join(BALLAST);
        fs::create_dir_all(&folder).with_context(|| format!("make `{}`", folder.display()))?;
        give(&folder)?;
        for number in 0..mebibytes.div_ceil(FILE_MIB) {
            let path = folder.join(format!("kept{number}"));
            let mut file = File::create(&path)?;
            give(&path)?;
            for part in 0..FILE_MIB.min(mebibytes - number * FILE_MIB) {
                let byte = u8::try_from((number + part) % 251)?;
                file.write_all(&vec![byte; MEBIBYTE])?;
            }
        }
    }
    super::large_packages::flush_to_disk(lab)
}
