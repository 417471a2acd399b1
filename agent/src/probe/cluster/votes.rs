//! Finds the leading controller by querying each controller.

use std::collections::BTreeMap;

use grayfin_types::{NodeAlias, host::NodeSpec, reason::Observed};

use crate::probe::Prober;

/// The leader as reported by each controller.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Votes {
    /// Each queried controller and its response.
    pub(crate) all: Vec<(NodeSpec, Result<NodeAlias, String>)>,
}

impl Votes {
    /// The alias that a majority of the configured controllers names.
    pub(super) fn leader(&self, configured: usize) -> Observed<NodeAlias> {
        let mut counts: BTreeMap<&NodeAlias, usize> = BTreeMap::new();
        for (_, vote) in &self.all {
            if let Ok(alias) = vote {
                *counts.entry(alias).or_default() += 1;
            }
        }

        let most_voted = counts.iter().max_by_key(|(_, count)| **count);
        if let Some((alias, count)) = most_voted
            && *count * 2 > configured
        {
            return Observed::Known((*alias).clone());
        }

        let descriptions: Vec<String> = self
            .all
            .iter()
            .map(|(spec, vote)| match vote {
                Ok(alias) => format!("`{}` names `{alias}`", spec.alias),
                Err(why) => format!("`{}`: {why}", spec.alias),
            })
            .collect();
        Observed::Unknown(format!(
            "no majority of the {configured} configured controllers names the same leader ({})",
            descriptions.join("; ")
        ))
    }
}

impl Prober {
    /// Queries each controller directly for its current leader.
    pub(super) async fn collect_votes(&self, controllers: &[NodeSpec]) -> Votes {
        let votes = self.fan_out(controllers.to_vec(), |prober, spec| async move {
            let timeout = prober.0.options.probe * 2;
            let vote = tokio::time::timeout(timeout, prober.query_leader_alias(&spec)).await;
            let vote = vote.unwrap_or_else(|_| Err("it did not answer in time".to_owned()));
            (spec, vote)
        });
        let votes = votes.await;
        Votes { all: votes }
    }
}
