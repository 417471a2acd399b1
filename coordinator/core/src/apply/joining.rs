//! Join tokens, and how hosts join and leave.
//!
//! A token is consumed atomically with the assignment of its host's generation, so only one of two
//! concurrent joins succeeds.

use std::collections::BTreeSet;

use grayfin_types::{Code, Generation, HostId, events::EventBody};

use crate::{
    advice::{
        joining::{UNKNOWN_TOKEN, join_refusal, lock_refusal},
        refusals,
    },
    apply::Applier,
    state::{
        GroupAction, GroupChangeRecord, JoinRecord, JoinToken, Registration, TOKEN_SHOWN_MS,
        TOKENS_KEPT, TokenScope, TokenUse,
        commands::{Register, Response},
        joining::{GroupChangeRequest, Join, JoinCmd, Joiner},
    },
};

impl Applier<'_> {
    pub(crate) fn apply_admission(&mut self, request: &JoinCmd) -> Response {
        match request {
            JoinCmd::Offer { id, secret, admits, until_ms, by } => {
                self.evict_old_tokens();
                if self.state.joining.tokens.len() >= TOKENS_KEPT {
                    return join_refusal(refusals::too_many_tokens());
                }
                let token = JoinToken {
                    secret: secret.clone(),
                    admits: admits.clone(),
                    until_ms: *until_ms,
                    by: by.clone(),
                    used: None,
                };
                self.state.joining.tokens.insert(id.clone(), token);
                Response::Done
            }
            JoinCmd::Withdraw { id, .. } => match self.state.joining.tokens.remove(id) {
                Some(_) => Response::Done,
                None => {
                    let why = refusals::no_such_token(id);
                    Response::refused(Code::NoSuchObject, why)
                }
            },
            JoinCmd::Join(join) => self.join(join),
            JoinCmd::Leave { host, reason, by } => self.leave(host, reason, by),
            JoinCmd::ClusterReturned { cluster } => self.reattach_upgrade_record(cluster),
        }
    }

    fn evict_old_tokens(&mut self) {
        let now_ms = self.at_ms;
        let is_still_listed = |ended_ms: u64| now_ms < ended_ms.saturating_add(TOKEN_SHOWN_MS);
        self.state.joining.tokens.retain(|_, token| {
            is_still_listed(token.used.as_ref().map_or(token.until_ms, |usage| usage.at_ms))
        });
    }

    fn join(&mut self, join: &Join) -> Response {
        let Some(token) = self.state.joining.tokens.get(&join.token) else {
            return join_refusal(UNKNOWN_TOKEN);
        };
        if token.secret != join.secret {
            return join_refusal(UNKNOWN_TOKEN);
        }
        if let Some(usage) = &token.used {
            if self.is_join_retry(token, usage, join) {
                return Response::Done;
            }
            return join_refusal(refusals::token_used(&usage.by));
        }
        if self.at_ms >= token.until_ms {
            return join_refusal(refusals::TOKEN_EXPIRED);
        }

        let scope = token.admits.clone();
        let joiner_name = match self.record_joiner(&join.party, scope) {
            Ok(name) => name,
            Err(refusal) => return refusal,
        };

        if let Some(token) = self.state.joining.tokens.get_mut(&join.token) {
            let key = join.key.clone();
            let at_ms = self.at_ms;
            token.used = Some(TokenUse { by: joiner_name, key, at_ms });
        }
        Response::Done
    }

    /// Records a host or a coordinator as joined, if the token's scope admits it. Returns its name.
    fn record_joiner(&mut self, joiner: &Joiner, scope: TokenScope) -> Result<String, Response> {
        match (joiner, scope) {
            (
                Joiner::Host { name, machine, addresses, replace },
                TokenScope::Host(allowed_host),
            ) => {
                if let Some(allowed) = allowed_host.filter(|allowed| allowed != name) {
                    return Err(join_refusal(format!(
                        "the join token is for host `{allowed}`, not for `{name}`"
                    )));
                }
                let generation = self.next_generation(name, machine, *replace)?;

                let machine = machine.clone();
                let addresses = addresses.clone();
                let previous = self.state.joining.hosts.get(name);
                let allocated = previous.map(|it| it.allocated).unwrap_or_default();
                let record = JoinRecord {
                    dead_nodes: crate::state::NodesByCluster::new(),
                    former_clusters: BTreeSet::new(),
                    generation,
                    machine,
                    addresses,
                    allocated,
                    left: false,
                };
                self.state.joining.hosts.insert(name.clone(), record);
                Ok(name.to_string())
            }
            (Joiner::Coordinator(id), TokenScope::Coordinator) => {
                let is_new_id = self.state.joining.coordinators.insert(*id);
                if !is_new_id {
                    return Err(Response::ignored("the number was given to another one meanwhile"));
                }
                Ok(TokenUse::coordinator_name(*id))
            }
            (Joiner::Host { .. }, TokenScope::Coordinator) => {
                Err(join_refusal(refusals::TOKEN_OF_COORDINATOR))
            }
            (Joiner::Coordinator(_), TokenScope::Host(_)) => {
                Err(join_refusal(refusals::TOKEN_OF_HOST))
            }
        }
    }

    /// A joiner that lost the response retries with the same key. That is accepted for the same
    /// place, before the token expires, and until another machine has taken that place.
    fn is_join_retry(&self, token: &JoinToken, usage: &TokenUse, join: &Join) -> bool {
        let is_same_party = match &join.party {
            Joiner::Host { name, .. } => usage.by == name.as_str(),
            Joiner::Coordinator(_) => usage.coordinator().is_some(),
        };
        let mut usages = self.state.joining.tokens.values().filter_map(|it| it.used.as_ref());
        let is_replaced = usages.any(|it| it.by == usage.by && it.at_ms > usage.at_ms);
        is_same_party && usage.key == join.key && self.at_ms < token.until_ms && !is_replaced
    }

    /// Returns the generation that a host gets, unless another host has its name or its machine id.
    fn next_generation(
        &self,
        name: &HostId,
        machine: &str,
        replace: bool,
    ) -> Result<Generation, Response> {
        let records = &self.state.joining.hosts;
        let duplicate = records.iter().find(|(host, record)| {
            *host != name && !record.left && !machine.is_empty() && record.machine == machine
        });
        if let Some((duplicate, _)) = duplicate {
            return Err(join_refusal(format!(
                "this machine has the same /etc/machine-id as `{duplicate}`, which has joined: \
                 one is a copy of the other. Give the copy an id of its own (`sudo rm -f \
                 /etc/machine-id /var/lib/dbus/machine-id`, then `sudo \
                 systemd-machine-id-setup`); if it is `{duplicate}` itself, `grayfin-agent leave` \
                 comes first"
            )));
        }

        let Some(current) = self.state.generation_of(name) else { return Ok(Generation(1)) };
        let has_left = records.get(name).is_some_and(|it| it.left);
        if !has_left && !replace {
            return Err(join_refusal(format!(
                "there is a host `{name}` already: if it is this one, installed anew, add \
                 `--replace`; otherwise choose another name with `--host`"
            )));
        }
        if let Some(lock) = self.state.lock_in_force(name) {
            return Err(lock_refusal(lock));
        }
        Ok(current.next())
    }

    /// Removes a host. Its promise is no longer required afterwards, so nothing that it began may
    /// still be open.
    fn leave(&mut self, host: &HostId, reason: &str, by: &str) -> Response {
        let Some(registration) = self.state.hosts.get(host) else {
            if let Some(record) = self.state.joining.hosts.get_mut(host) {
                // The host joined, but its agent never connected.
                record.left = true;
                record.dead_nodes.clear();
                return Response::Done;
            }
            let why = refusals::no_such_host(host);
            return Response::refused(Code::NoSuchObject, why);
        };

        if let Some(refusal) = self.refuse_leaving(host, registration) {
            return refusal;
        }

        let allocated = registration.allocated.max(registration.last_own_token);
        let generation = self.state.generation_of(host).unwrap_or_default();
        let former_clusters = registration.clusters.iter().cloned().collect();
        let record = JoinRecord {
            generation,
            allocated,
            former_clusters,
            left: true,
            ..JoinRecord::default()
        };

        self.state.joining.hosts.insert(host.clone(), record);
        self.state.hosts.remove(host);
        self.clear_failed_host(host);
        self.refresh_promises();

        let action = format!("remove host {host}");
        let reason = reason.to_owned();
        self.broadcast_action(by, &EventBody::Operator { action, reason });
        Response::Done
    }

    /// Refuses to remove a host while a lock, a rollout or a temporary setting concerns it.
    fn refuse_leaving(&self, host: &HostId, registration: &Registration) -> Option<Response> {
        if let Some(held) = self.state.lock_in_force(host) {
            return Some(lock_refusal(held));
        }
        if let Some(broken) = self.state.broken.iter().find(|broken| &broken.host == host) {
            let why = refusals::broken_lock_is_open(host, &broken.rollout);
            return Some(Response::refused(Code::LockOpen, why));
        }

        let active =
            registration.clusters.iter().find_map(|cluster| self.state.active_rollout(cluster));
        if let Some(active) = active {
            return Some(Response::refused(
                Code::ClusterBusy,
                refusals::rollout_is_active(&active.id, &active.cluster),
            ));
        }
        let has_unrestored_settings =
            registration.clusters.iter().any(|it| !self.state.settings_to_restore(it).is_empty());
        if has_unrestored_settings {
            let why = "a setting of its cluster is not restored yet: wait a minute and try again";
            return Some(Response::refused(Code::SettingsPending, why));
        }
        None
    }

    /// Refuses a host agent whose host has left, or has a newer certificate.
    pub(crate) fn refuse_superseded(&self, hello: &Register) -> Option<Response> {
        let record = self.state.joining.hosts.get(&hello.host)?;
        let host = &hello.host;
        let generation = record.generation;
        let why = if record.left && hello.generation <= generation {
            format!("`{host}` has left: `grayfin-agent join --replace` takes it in again")
        } else if hello.generation < generation {
            format!("a newer certificate was issued for `{host}`: this one is no longer valid")
        } else {
            return None;
        };
        Some(Response::refused(Code::BadIdentity, why))
    }
}

impl Applier<'_> {
    pub(crate) fn apply_group_change(&mut self, request: &GroupChangeRequest) -> Response {
        let group = &mut self.state.coordinators;
        match request.what {
            GroupAction::Add if group.removed.contains(&request.id) => {
                return Response::refused(
                    Code::GroupChange,
                    format!(
                        "coordinator {} was removed, and an id is never given again: use another \
                         one",
                        request.id
                    ),
                );
            }
            GroupAction::Remove => {
                group.removed.insert(request.id);
            }
            GroupAction::Revoke => {
                let identifiers = [&request.certificate, &request.holder];
                group.revoked.extend(identifiers.into_iter().filter(|it| !it.is_empty()).cloned());
                // What a stolen certificate's holder reported about other ledgers proves nothing.
                // The host's real agent reports it again.
                let host = holder_host(&request.holder);
                self.state.witnessed.retain(|_, witness| Some(witness.by.as_str()) != host);
            }
            GroupAction::Add | GroupAction::TransferLead => {}
            GroupAction::Restore | GroupAction::ForceRecover => {
                let why = "this is done to the files of a stopped coordinator";
                return Response::refused(Code::GroupChange, why);
            }
        }

        group.record(GroupChangeRecord {
            at_ms: self.at_ms,
            by: request.by.clone(),
            cert_serial: self.cert_serial.clone(),
            what: request.what,
            id: request.id,
            address: request.address.clone(),
            certificate: request.certificate.clone(),
            reason: request.reason.clone(),
        });

        let action = if request.what == GroupAction::Revoke {
            format!("revoke certificate {}", request.certificate)
        } else {
            format!("coordinator {} {}", request.what, request.id)
        };
        let body = EventBody::Operator { action, reason: request.reason.clone() };
        self.broadcast_action(&request.by, &body);
        Response::Done
    }
}

/// Returns the host whose agent is the holder of a certificate.
fn holder_host(holder: &str) -> Option<&str> {
    let (host, _generation) = holder.strip_prefix("urn:grayfin:agent:")?.split_once(':')?;
    Some(host)
}
