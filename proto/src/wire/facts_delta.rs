//! Delta encoding of host facts. Thousands of host agents report the same facts every few seconds,
//! and parsing all of them would be most of a coordinator's load.

use std::collections::BTreeMap;

use grayfin_types::{ClusterId, host::HostFacts};

use crate::{
    v1::{HostFactsDelta, from_host::Message},
    wire::documents,
};

/// The facts last sent in one session, as the base of the next delta.
#[derive(Debug, Default)]
pub struct SentFacts {
    /// Per cluster, the facts of the probe that started last, as the coordinators store them.
    newest: BTreeMap<ClusterId, HostFacts>,
}

impl SentFacts {
    /// Encodes a probe's facts, in full or as a delta. Every message must be sent, in this order.
    pub fn encode(&mut self, facts: HostFacts) -> Message {
        let previous = self.newest.get_mut(&facts.cluster);
        // `look` is the number of a probe.
        let is_out_of_order =
            previous.as_ref().is_some_and(|previous| previous.probe_seq > facts.probe_seq);
        if is_out_of_order {
            return Message::HostFacts(documents::to_document(&facts));
        }

        if let Some(previous) = previous {
            let delta = HostFactsDelta {
                cluster: facts.cluster.to_string(),
                same_as: previous.probe_seq,
                look: facts.probe_seq,
                asked_ms: facts.requested_at_ms,
                wall_ms: facts.agent_status.wall_ms,
                free_bytes: facts.volumes.iter().map(|volume| volume.free_bytes).collect(),
            };
            // The delta is enough if it turns the previous facts into exactly the new ones.
            delta.apply_to(previous);
            if *previous == facts {
                return Message::HostFactsDelta(delta);
            }
        }

        let message = Message::HostFacts(documents::to_document(&facts));
        self.newest.insert(facts.cluster.clone(), facts);
        message
    }
}

impl HostFactsDelta {
    /// Applies this delta to the previous facts.
    pub fn apply_to(&self, facts: &mut HostFacts) {
        (facts.probe_seq, facts.requested_at_ms) = (self.look, self.asked_ms);
        facts.agent_status.wall_ms = self.wall_ms;
        for (volume, free_bytes) in facts.volumes.iter_mut().zip(&self.free_bytes) {
            volume.free_bytes = *free_bytes;
        }
    }
}
