//! Up to format 15, a failed host or version had one entry, and only the codes of its other
//! failures.

use std::collections::BTreeSet;

use grayfin_types::{ClusterId, Code};

use crate::{
    apply::Applier,
    state::{ClusterFailures, Failure, Rollout, State},
};

impl Applier<'_> {
    /// Gives each stored code an entry, at the first command of a later format.
    ///
    /// Needed up to format 15.
    pub(crate) fn convert_failures(&mut self) {
        let unconverted = self.state.failures.iter().filter(|(_, failures)| {
            failures.hosts.values().any(|it| it.entries.is_empty())
                || failures.versions.iter().any(|it| !it.other_codes.is_empty())
        });
        let unconverted =
            Vec::from_iter(unconverted.map(|(cluster, it)| (cluster.clone(), it.clone())));

        for (cluster, mut failures) in unconverted {
            self.expand_failures(&cluster, &mut failures);
            self.state.failures.insert(cluster, failures);
        }
    }

    /// Gives each code of a cluster's failures an entry of its own.
    fn expand_failures(&self, cluster: &ClusterId, failures: &mut ClusterFailures) {
        for record in failures.hosts.values_mut().filter(|it| it.entries.is_empty()) {
            record.entries = expand(self.state, cluster, &record.failure, &record.codes);
        }
        let versions = failures.versions.iter();
        failures.versions =
            versions.flat_map(|it| expand(self.state, cluster, it, &it.other_codes)).collect();

        // A version's entry named only one of the hosts that have failed with it.
        let is_of_other_host = |entry: &&Failure| {
            failures.versions.iter().any(|it| it.is_of(&entry.version) && it.host != entry.host)
        };
        let host_entries = failures.hosts.values().flat_map(|record| &record.entries);
        let missing_entries = Vec::from_iter(host_entries.filter(is_of_other_host).cloned());
        failures.versions.extend(missing_entries);
    }
}

/// Splits a stored failure into one entry per code. Each keeps the rollout and the cause, so that
/// existing consents still cover it. Its evidence comes from a retained rollout, if there is one.
fn expand(
    state: &State,
    cluster: &ClusterId,
    stored: &Failure,
    codes: &BTreeSet<Code>,
) -> Vec<Failure> {
    let stored = Failure { other_codes: BTreeSet::new(), ..stored.clone() };
    let rollouts = state.upgrades_to(cluster, &stored.version);
    let causes = Vec::from_iter(rollouts.into_iter().flat_map(Rollout::standing_causes));

    let to_entry = |code: &Code| {
        let cause = causes.iter().find(|why| why.code == *code);
        let evidence = cause.map_or_else(
            || code.title().to_owned(),
            |why| format!("{}: {}", why.subject, why.evidence),
        );
        Failure { code: *code, node: None, evidence, ..stored.clone() }
    };
    codes.iter().filter(|it| **it != stored.code).map(to_entry).chain([stored.clone()]).collect()
}
