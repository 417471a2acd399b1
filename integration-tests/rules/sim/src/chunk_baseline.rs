//! A site that raised its replication factor: every old chunk has fewer replicas than that, and host agents keep the list of
//! them from before the rollout (S7).

use std::collections::BTreeMap;

use grayfin_types::{
    RolloutId,
    cluster::{
        BaselineComparison, BaselineRef, BaselineRequest, ClusterFacts, UnderReplicatedChunk,
        UnsettledChunk,
    },
    reason::Observed,
};

use crate::{group::hasher, world::World};

/// The list of chunks on a host agent's disk.
#[derive(Debug, Clone)]
pub struct StoredBaseline {
    rollout: RolloutId,
    replicas: BTreeMap<String, u32>,
}

impl StoredBaseline {
    fn new(rollout: RolloutId, short: &[&UnsettledChunk]) -> Self {
        let replicas = short.iter().map(|chunk| (chunk.id.clone(), chunk.replica_count)).collect();
        Self { rollout, replicas }
    }

    fn compare(&self, short: &[&UnsettledChunk], factor: u32) -> BaselineComparison {
        let needed = |id: &String| self.replicas.get(id).copied().unwrap_or(factor);
        let fewer = short.iter().filter(|chunk| chunk.replica_count < needed(&chunk.id));
        let examples: Vec<UnderReplicatedChunk> = fewer
            .map(|chunk| UnderReplicatedChunk {
                id: chunk.id.clone(),
                path: chunk.path.clone(),
                replicas: chunk.replica_count,
                needed: needed(&chunk.id),
            })
            .collect();
        let digest = hasher(format!("{self:?}").as_bytes());
        BaselineComparison {
            rollout: self.rollout.clone(),
            baseline: BaselineRef { digest, chunks: self.replicas.len() as u64 },
            fewer: examples.len() as u64,
            examples,
        }
    }
}

impl World {
    /// A host agent that probes the chunks compares them with its list, or creates it.
    pub(crate) fn add_baseline(
        &mut self,
        h: usize,
        facts: &mut ClusterFacts,
        wanted: BaselineRequest,
    ) {
        let factor = self.cluster.factor;
        let Observed::Known(chunks) = &mut facts.chunks else { return };
        let few = |chunk: &&UnsettledChunk| {
            chunk.state.as_str() != "RECOVERING" && chunk.replica_count < factor
        };
        let short: Vec<&UnsettledChunk> = chunks.unsettled.iter().filter(few).collect();
        let machine = &mut self.cluster.hosts[h];
        machine.list.take_if(|list| list.rollout != wanted.rollout);
        if machine.list.is_none() && wanted.digest.is_none() {
            machine.list = Some(StoredBaseline::new(wanted.rollout, &short));
            self.tally.record("list of chunks made");
        }
        let lost = || Observed::Unknown("the list is lost".to_owned());
        let said = machine.list.as_ref().map(|list| Observed::Known(list.compare(&short, factor)));
        if let Some(told) = &mut chunks.under_replicated {
            told.comparison = Some(said.unwrap_or_else(lost));
        }
    }
}
