//! Step `guard`: may this host go down, as seen from here, now (S4)? It changes nothing.

use std::{collections::BTreeMap, path::PathBuf, time::Duration};

use grayfin_types::{
    Code, NodeAlias, RolloutId, Token,
    host_sequence::Step,
    rule::mutant_active,
    text::{duration, millis},
};
use serde::{Deserialize, Serialize};
use sha2::{Digest as _, Sha256};
use tokio::time::Instant;

use crate::{
    checks::start_command::{file_of, read_settings, shown},
    files::{RealDisk, read_own, write_durably},
    step_context::{Backoff, Context, PERMIT_FRESH_MAX, StepError, StepSummary, StopPermit},
    steps::{HostSteps, Precheck, file_error, interlock::InterlockState},
};

/// The gate with which an operator accepts that nodes are down.
const NODES_GATE: &str = "nodes-up";
/// If a check says no, it is repeated for this long. DolphinDB takes 8 s by default to notice that a node
/// is back; the host itself may be down for longer than that.
const NO_PATIENCE: Duration = Duration::from_secs(10);
/// Pause between two checks, for each permission that is denied is an event in the log.
const NO_PAUSE: Duration = Duration::from_secs(1);

impl HostSteps {
    pub(super) async fn check_guard(&self, ctx: &Context) -> Result<Precheck, StepError> {
        let this = self.clone();
        let found = ctx.blocking(move |ctx| {
            if ctx.left_down().is_some() && this.members(ctx)?.is_empty() {
                return Ok(None);
            }
            match this.interlock(ctx).look() {
                // The steps that would stop it are done already; undoing proves what runs.
                InterlockState::Off if ctx.left_down().is_some() && this.is_backed_up(ctx)? => {
                    let text = "somebody has started nodes of this host in the middle of an upgrade. Grayfin \
                        first starts all of them with the old version; retry when they run";
                    Err(StepError::new(Code::ProcessAppeared, text))
                }
                // Nothing is stopped before the package is there (S5); whether it is still whole is looked
                // at by `stage`, which the runner verifies first.
                InterlockState::Off if this.staged(ctx)?.is_none() => {
                    let text = "somebody has removed the unpacked package from this host: retry unpacks it again";
                    Err(StepError::new(Code::PackageMissing, text))
                }
                InterlockState::Off => Ok(Some(Precheck::Ready)),
                InterlockState::On | InterlockState::Both | InterlockState::Neither => {
                    let open = this.interlock(ctx).open;
                    let text = format!("the executable is not simply at `{}`", open.display());
                    Err(StepError::new(Code::GuardRefused, text))
                }
            }
        });
        match found.await? {
            Some(found) => Ok(found),
            None => self.is_down_already(ctx).await,
        }
    }

    /// This lock has stopped the host, undoing that has failed, and nothing runs here. So there is nothing that a guard
    /// could keep from being stopped, and no other host may go down meanwhile. An operator who retries then wants the
    /// host up: forward, for it may be that only the new version can read the metadata.
    async fn is_down_already(&self, ctx: &Context) -> Result<Precheck, StepError> {
        self.interlock(ctx).nothing_half_restored()?;
        // Before anything is given up that leads back: what differs may only be a volume that is not mounted.
        self.data_are_there(ctx).await?;
        Ok(Precheck::AlreadyDone)
    }

    pub(super) async fn guard(&self, ctx: &Context) -> Result<StepSummary, StepError> {
        self.could_go_and_come_back(ctx).await?;
        // This asks for permission already, so that a rollout that may not go on ends before anything is
        // prepared.
        let (_go, seen) = self.may_stop(ctx, &all_nodes(ctx)).await?;
        Ok(seen)
    }

    /// Looks at the host itself: all that is to be stopped runs, and could start again.
    pub(super) async fn could_go_and_come_back(&self, ctx: &Context) -> Result<(), StepError> {
        self.everything_runs(ctx).await?;
        self.could_start_again(ctx).await?;
        self.settings_are_the_same(ctx).await
    }

    /// Asks for a permit to take `nodes` down, and judges from here as if all of this host were gone. A
    /// node may be silent for a moment, a chunk between two versions: a no is asked again, the permit
    /// with it, before it counts. So is one that was said while the chunks were still being counted.
    pub(super) async fn may_stop(
        &self,
        ctx: &Context,
        nodes: &[NodeAlias],
    ) -> Result<(StopPermit, StepSummary), StepError> {
        let mut until = ctx.now() + NO_PATIENCE;
        loop {
            let no = match self.may_stop_now(ctx, nodes).await {
                Ok(may) => return Ok(may),
                Err(no) => no,
            };
            if ctx.with_deadline(self.nodes(ctx).chunks_counted(ctx)).await? {
                until = ctx.now() + NO_PATIENCE;
            } else if ctx.now() >= until {
                return Err(no);
            }
            // This also ends the step if it has to stop.
            ctx.with_deadline(tokio::time::sleep(NO_PAUSE)).await?;
        }
    }

    async fn may_stop_now(
        &self,
        ctx: &Context,
        nodes: &[NodeAlias],
    ) -> Result<(StopPermit, StepSummary), StepError> {
        let permit = ctx.ask_permit(nodes).await?;
        if ctx.step() != Step::Guard && mutant_active("guard-before-each-stop") {
            return Ok((permit, StepSummary::default()));
        }
        let began = ctx.now();
        let seen = ctx.with_deadline(self.nodes(ctx).guard(ctx, &all_nodes(ctx))).await??;
        Ok((renewed(ctx, nodes, permit, began).await?, seen))
    }

    /// A node that has ended since the rollout was planned may be unable to start again. Nothing else is
    /// stopped beside it, unless an operator accepted that it is down.
    pub(super) async fn everything_runs(&self, ctx: &Context) -> Result<(), StepError> {
        let plan = ctx.plan();
        let any = plan.down.is_none() && plan.overrides.iter().any(|it| it.gate == NODES_GATE);
        let accepted = plan.down.as_deref().unwrap_or_default();
        let here = self.nodes_here(ctx, |_| true).await?;
        let ended = here
            .into_iter()
            .find(|it| it.process.is_none() && !any && !accepted.contains(&it.spec.alias));
        let Some(node) = ended else { return Ok(()) };
        let (alias, said) = (&node.spec.alias, self.last_words(ctx, &node.spec).await);
        let text = if ctx.left_down().is_some_and(|down| down.contains(alias)) {
            format!(
                "`{alias}` was still down since the attempt before, and other nodes of this host run. So the old \
                 version is started first: retry when all of them run. If one cannot start any more, end all \
                 nodes of this host and retry: then the upgrade goes on{said}"
            )
        } else {
            format!(
                "`{alias}` has ended, and nobody was to stop it: start it before anything else is stopped{said}"
            )
        };
        Err(StepError::new(Code::NodeDown, text))
    }

    /// S14: what is stopped must be able to come back. Asked before the first node goes down, for much may
    /// have changed since the rollout began.
    pub(super) async fn could_start_again(&self, ctx: &Context) -> Result<(), StepError> {
        let until = ctx.now() + NO_PATIENCE;
        let found = loop {
            let found = ctx.with_deadline(self.nodes(ctx).obstacles(ctx)).await?;
            let unknown = found.iter().any(|problem| problem.code == Code::FactUnknown);
            if !unknown || ctx.now() >= until {
                break found;
            }
            ctx.with_deadline(tokio::time::sleep(NO_PAUSE)).await?;
        };
        let first = found.first().filter(|_| !mutant_active("next-start-proven"));
        let Some(first) = first else { return Ok(()) };
        let more = match found.len() {
            1 => String::new(),
            count => format!(" ({} more)", count - 1),
        };
        Err(StepError::new(first.code, format!("`{}`: {}{more}", first.subject, first.detail)))
    }

    pub(super) async fn verify_guard(&self, ctx: &Context) -> Result<StepSummary, StepError> {
        // If there is one, it was proven when the nodes were stopped, perhaps days ago. Once the new version has
        // started, nothing else has the old metadata (S6).
        let this = self.clone();
        ctx.blocking(move |ctx| this.backup_is_there(ctx)).await?;
        let here = self.nodes_here(ctx, |_| true).await?;
        let running = here.iter().filter(|node| node.process.is_some()).count();
        Ok(format!("{running} of {} nodes run here", here.len()).into())
    }
}

/// Every node of this host: each down action is judged as if all of them were gone.
pub(super) fn all_nodes(ctx: &Context) -> Vec<NodeAlias> {
    ctx.host_plan().nodes.iter().map(|node| node.alias.clone()).collect()
}

/// Asks again for a permit that has grown old during the look that `began` then: slow controllers would otherwise
/// keep a host from ever going down. The look may be as old as any other fact.
async fn renewed(
    ctx: &Context,
    nodes: &[NodeAlias],
    permit: StopPermit,
    began: Instant,
) -> Result<StopPermit, StepError> {
    if permit.age() <= PERMIT_FRESH_MAX / 2 {
        return Ok(permit);
    }
    let permit = ctx.ask_permit(nodes).await?;
    let (age, max) = (millis(began.elapsed()), ctx.plan().policy.fact_age_max_ms);
    if age <= max {
        return Ok(permit);
    }
    let text = format!(
        "looking at the cluster took {}, more than {}: see why its controllers answer so slowly",
        duration(age),
        duration(max)
    );
    Err(StepError::new(Code::NoGo, text))
}

// ----
// Whether somebody saved other settings since the rollout was prepared.
//
// Between two hosts somebody may save a setting that only the new version knows. It does no harm until a
// node of the old version has to start with it, and then there is no way back. So what was set when the
// rollout was prepared is remembered, and the guard compares before anything is stopped. Whoever retries
// after having been told means it.

/// What the live `cluster.cfg` is called here: no path begins so.
const LIVE: &str = "the live cluster.cfg";

/// How long a leading controller is waited for.
const PATIENCE: Duration = Duration::from_secs(10);

/// The settings of each file: key and digest of the value. Values may be secrets.
type SettingDigests = BTreeMap<String, BTreeMap<String, String>>;

/// The digests of the configuration, to detect drift during a rollout.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct ConfigSnapshot {
    rollout: RolloutId,
    settings: SettingDigests,
    /// Other ones that an operator was told of, under which lock.
    told: Option<(Token, SettingDigests)>,
}

impl HostSteps {
    /// Remembers what is set now, once for each rollout: when it is prepared.
    pub async fn remember_settings(&self, ctx: &Context) -> Result<(), StepError> {
        if ctx.blocking(|ctx| Ok(remembered(ctx))).await?.is_some() {
            return Ok(());
        }
        if ctx.token() != Token(0) {
            // Today's settings must not pass for those of then: the guard says that they are missing.
            return Ok(());
        }
        let settings = self.known_settings(ctx).await?;
        let rollout = ctx.work().rollout.clone();
        Self::remember(ctx, ConfigSnapshot { rollout, settings, told: None }).await
    }

    /// Waits for the live settings: the controllers may be choosing a leader.
    async fn known_settings(&self, ctx: &Context) -> Result<SettingDigests, StepError> {
        let (mut pauses, until) = (Backoff::default(), ctx.now() + PATIENCE);
        loop {
            match self.look_at_settings(ctx).await? {
                (settings, None) => return Ok(settings),
                (_, Some(why)) if ctx.now() >= until => {
                    let text = format!("what {LIVE} says is unknown: {why}");
                    return Err(StepError::new(Code::FactUnknown, text));
                }
                (_, Some(_)) => {
                    pauses.pause(ctx).await?;
                }
            }
        }
    }

    /// Fails if something was set since, and names it; or if nobody knows any more what was set then.
    async fn settings_are_the_same(&self, ctx: &Context) -> Result<(), StepError> {
        let before = ctx.blocking(|ctx| Ok(remembered(ctx))).await?;
        let now = self.known_settings(ctx).await?;
        let rollout = ctx.work().rollout.clone();
        let before = before.unwrap_or(ConfigSnapshot {
            rollout,
            settings: SettingDigests::new(),
            told: None,
        });
        let is_lost = !before.settings.contains_key(LIVE);
        let changed = changes(&before.settings, &now);
        // A retry goes on under the same lock, or under a newer one.
        let is_later = |token: Token| token < ctx.token() || ctx.is_ordered();
        let was_told = |(token, told): &&(Token, SettingDigests)| is_later(*token) && *told == now;
        if changed.is_empty() && !is_lost {
            return Ok(());
        }
        if let Some((token, _)) = before.told.as_ref().filter(was_told) {
            if *token == ctx.token() {
                // It stays so if this life of the host agent ends under the same lock.
                Self::remember(ctx, ConfigSnapshot { told: Some((Token(0), now)), ..before })
                    .await?;
            }
            return Ok(());
        }
        Self::remember(ctx, ConfigSnapshot { told: Some((ctx.token(), now)), ..before }).await?;
        if is_lost {
            let text = format!(
                "whether settings were changed since the rollout was prepared is unknown: `{}` does not have them. See \
                 that none was saved that only the new version knows, then retry",
                place(ctx).display()
            );
            return Err(StepError::new(Code::FactUnknown, text));
        }
        let text = format!(
            "since the rollout was prepared somebody has changed {}. Hosts of the old version may have to start \
             with that too: undo it if only the new one knows it, then retry",
            changed.join(", and ")
        );
        Err(StepError::new(Code::SettingsSaved, text))
    }

    /// Returns also why the live settings are unknown, if they are.
    async fn look_at_settings(
        &self,
        ctx: &Context,
    ) -> Result<(SettingDigests, Option<String>), StepError> {
        let mut all = SettingDigests::new();
        for node in self.nodes_here(ctx, |_| true).await? {
            let Some(process) = &node.process else { continue };
            let file = file_of(ctx.installation(), node.spec.role, process.pid);
            if let Some((file, pairs)) =
                file.and_then(|file| Some((file.clone(), read_settings(&file)?)))
            {
                all.insert(format!("`{}`", file.display()), digests(&pairs));
            }
        }
        let live = ctx.with_deadline(self.nodes(ctx).live_settings(ctx)).await?;
        let unknown = live.map(|live| all.insert(LIVE.to_owned(), digests(&live.pairs))).err();
        Ok((all, unknown))
    }

    async fn remember(ctx: &Context, what: ConfigSnapshot) -> Result<(), StepError> {
        ctx.blocking(move |ctx| {
            let bytes = serde_json::to_vec(&what).expect("plain data types always serialise");
            // Written once for a rollout, by whichever step comes first: no part of what a step has to repeat.
            write_durably(&RealDisk, &place(ctx), &bytes, 0o600)
                .map_err(|e| file_error(ctx, Code::FactUnknown, &e))
        })
        .await
    }
}

/// Bytes of what is remembered, at most: digests of some ten thousand settings.
const REMEMBERED_MAX: u64 = 4 << 20;

fn place(ctx: &Context) -> PathBuf {
    ctx.work().state_dir.join(format!("settings-{}.json", ctx.installation().cluster))
}

/// What was remembered for this rollout.
fn remembered(ctx: &Context) -> Option<ConfigSnapshot> {
    let bytes = read_own(&place(ctx), REMEMBERED_MAX).ok()??;
    let found: ConfigSnapshot = serde_json::from_slice(&bytes).ok()?;
    (found.rollout == ctx.work().rollout).then_some(found)
}

fn digests(pairs: &[(String, String)]) -> BTreeMap<String, String> {
    let digest = |value: &str| data_encoding::HEXLOWER.encode(&Sha256::digest(value.trim()));
    pairs.iter().map(|(key, value)| (key.clone(), digest(value))).collect()
}

/// Names what differs, file by file. One that was not seen before, or is not seen now, says nothing.
fn changes(before: &SettingDigests, now: &SettingDigests) -> Vec<String> {
    let in_file = |(file, old): (&String, &BTreeMap<String, String>)| {
        let new = now.get(file)?;
        let differ = old.keys().chain(new.keys()).filter(|key| old.get(*key) != new.get(*key));
        Some(format!("{} in {file}", shown(differ.map(String::as_str))?))
    };
    before.iter().filter_map(in_file).collect()
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::testing::{FakeEnvironment, work};

    #[tokio::test(start_paused = true)]
    async fn a_permit_that_grew_old_during_a_slow_look_is_asked_for_again() {
        let double = Arc::new(FakeEnvironment::default());
        let ctx = double.context(work(), Step::Stop);
        let nodes: [NodeAlias; 1] = ["node43".parse().unwrap()];
        for (look_s, asked) in [(1, 1), (8, 3)] {
            let permit = ctx.ask_permit(&nodes).await.unwrap();
            let began = ctx.now();
            tokio::time::advance(Duration::from_secs(look_s)).await;
            let permit = renewed(&ctx, &nodes, permit, began).await.unwrap();
            ctx.going_down(permit, Vec::new()).unwrap();
            assert_eq!(double.asked().len(), asked, "{look_s} s");
        }
        let permit = ctx.ask_permit(&nodes).await.unwrap();
        let began = ctx.now();
        tokio::time::advance(Duration::from_secs(16)).await;
        let no = renewed(&ctx, &nodes, permit, began).await.unwrap_err();
        assert_eq!(no.code, Code::NoGo);
        assert!(no.message.contains("more than 15 s"), "{}", no.message);
    }

    #[test]
    fn what_was_saved_is_named_by_file_and_key_without_its_value() {
        let pair = |key: &str, value: &str| (key.to_owned(), value.to_owned());
        let file = |name: &str, pairs: &[(String, String)]| (name.to_owned(), digests(pairs));
        let old = SettingDigests::from([
            file("a.cfg", &[pair("x", "1"), pair("gone", "2")]),
            file("b.cfg", &[pair("y", "1")]),
            file("c.cfg", &[]),
        ]);
        assert!(changes(&old, &old).is_empty());
        let now = SettingDigests::from([
            file("a.cfg", &[pair("x", "hunter2"), pair("new", "3")]),
            file("b.cfg", &[pair("y", " 1 ")]),
            file("d.cfg", &[pair("z", "1")]),
        ]);
        assert_eq!(changes(&old, &now), ["`gone`, `new`, `x` in a.cfg"]);
        assert!(!serde_json::to_string(&now).unwrap().contains("hunter2"));
    }
}
