//! The results of all probes at one moment.

use grayfin_types::serving::ProbeSnapshot;

use crate::gates::{
    GateInput,
    evidence::{subscriptions, writes::write_results},
    new_version::serving::{Skipped, probed_nodes},
};

pub(crate) fn snapshot(input: &GateInput<'_>) -> Result<ProbeSnapshot, Skipped> {
    let mut snapshot = ProbeSnapshot::default();
    let writes = write_results(input).ok();
    for node in probed_nodes(input)? {
        let side = if node.upgraded { &mut snapshot.upgraded } else { &mut snapshot.old };
        side.insert(
            node.alias.clone(),
            node.now.clone().with_write_times(writes.and_then(|it| it.get(node.alias))),
        );
    }
    snapshot.refusing_writes = writes.map(|nodes| {
        nodes
            .iter()
            .filter(|(_, it)| it.failing().is_some())
            .map(|(alias, _)| alias.clone())
            .collect()
    });
    snapshot.failing_subscriptions = subscriptions::failing_nodes(input);
    Ok(snapshot)
}
