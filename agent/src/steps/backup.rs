//! Step `backup`: engages the interlock, then copies and verifies everything that a rollback could
//! need.

use grayfin_proto::net::client::error_chain;
use grayfin_types::{Code, step::Step};

use crate::{
    backup::{BackupStore, partial_name},
    files::remove_tree,
    step_context::{Context, StepError},
    step_summary::StepSummary,
    steps::support::{
        backup::{
            backup_volume::ensure_volume_responsive,
            copying::{NAME, back_up_parts, engage_interlock, has_backup},
        },
        common::{cancellable_control, fail_point, file_error},
        host::{HostStep, HostSteps, Precheck},
        records::{BackupProof, PROOF, backup_proof, backup_sources},
        stop::{
            interlock::{InterlockState, ensure_nothing_runs, installation_interlock},
            stopping::release_for_undo,
        },
    },
};

/// The step `backup`. Turns the interlock on and backs up metadata and software.
pub(super) struct BackupStep;

impl HostStep for BackupStep {
    async fn precheck(host: &HostSteps, ctx: &Context) -> Result<Precheck, StepError> {
        let host = host.clone();
        ctx.run_blocking(move |ctx| {
            ensure_nothing_runs(ctx)?;
            // The host agent may have restarted after a hang on the backup volume, so probe it.
            ensure_volume_responsive(ctx)?;
            let interlock = installation_interlock(ctx);
            Ok(match interlock.state() {
                InterlockState::On if has_backup(&host, ctx)? => Precheck::AlreadyDone,
                InterlockState::On | InterlockState::Off => Precheck::Ready,
                InterlockState::Both => Precheck::Refused(interlock.duplicate_executable_error()),
                InterlockState::Neither => Precheck::Refused(interlock.missing_executable_error()),
            })
        })
        .await
    }

    async fn execute(host: &HostSteps, ctx: &Context) -> Result<StepSummary, StepError> {
        let owned_host = host.clone();
        let parts = ctx.run_blocking(move |ctx| {
            engage_interlock(&owned_host, ctx)?;
            backup_sources(ctx)
        });
        back_up_parts(host, ctx, parts.await?, &PROOF).await
    }

    async fn verify(host: &HostSteps, ctx: &Context) -> Result<StepSummary, StepError> {
        let host = host.clone();
        ctx.run_blocking(move |ctx| {
            ensure_nothing_runs(ctx)?;
            if installation_interlock(ctx).state() != InterlockState::On {
                let message = "the interlock is not on";
                return Err(StepError::new(Code::BackupIncomplete, message));
            }

            let missing_error = || {
                let message =
                    "the backup of this sequence is not there or not the one that was proven";
                StepError::new(Code::BackupIncomplete, message)
            };
            let BackupProof { name, digest, .. } = backup_proof(ctx)?.ok_or_else(missing_error)?;
            let store = BackupStore { disk: &*host.disk, folder: &ctx.installation().backup_dir };
            // Checking the manifest is enough: it was written after every file was verified.
            let has_manifest = store.has_manifest(&name, &digest, &cancellable_control(ctx));
            if !has_manifest.map_err(|e| file_error(ctx, Code::BackupIncomplete, &e))? {
                return Err(missing_error());
            }
            Ok(StepSummary::routine("it is whole; the interlock is on"))
        })
        .await
    }

    async fn undo(host: &HostSteps, ctx: &Context) -> Result<StepSummary, StepError> {
        release_for_undo(host, ctx).await?;
        fail_point("step.backup.unlocked");

        let host = host.clone();
        ctx.run_blocking(move |ctx| {
            let names: Vec<String> = ctx.read_journal(Step::Backup, &NAME)?;
            if !names.is_empty()
                && let Err(error) = ensure_volume_responsive(ctx)
            {
                tracing::warn!(%error, "an unfinished backup stays until the next tidying up");
                return Ok("the interlock is off".into());
            }

            for name in names {
                let partial = partial_name(&ctx.input().host, &name);
                let partial = ctx.installation().backup_dir.join(partial);
                // Only warn: a faulty backup volume must not keep the nodes from starting.
                if let Err(error) = remove_tree(&*host.disk, &partial) {
                    let error = error_chain(&error);
                    tracing::warn!(error, "an unfinished backup stays until the next tidying up");
                }
            }
            Ok("the interlock is off; a finished backup is kept".into())
        })
        .await
    }
}

#[cfg(test)]
mod tests {
    use std::{collections::BTreeMap, fs, sync::Arc, time::Duration};

    use grayfin_types::step::Direction;

    use super::*;
    use crate::{
        host::state_dirs::BackupSource,
        step_context::{Canceller, Key, StepInput},
        steps::support::backup::copying::{
            back_up_again, ensure_backup_exists, open_manifest, run_cancellable,
        },
        testing::{FakeEnvironment, installation, step_input},
    };

    /// The nodes of a host start again while a copy still hangs on a silent volume.
    #[tokio::test]
    async fn a_copy_that_nobody_waits_for_any_more_stops_when_it_can() {
        let (ended, has_ended) = std::sync::mpsc::channel();
        let copying = run_cancellable(move |waiter| {
            while waiter.strong_count() > 0 {
                std::thread::yield_now();
            }
            ended.send(()).unwrap();
            Ok(())
        });
        let waited = tokio::time::timeout(Duration::from_millis(20), copying).await;
        assert!(waited.is_err());
        has_ended.recv_timeout(Duration::from_secs(60)).unwrap();
        assert_eq!(run_cancellable(|_| Ok(7)).await, Ok(7));
    }

    #[tokio::test]
    async fn nodes_may_start_though_an_unfinished_backup_cannot_be_removed() {
        let dir = tempfile::tempdir().unwrap();
        let installation = installation(dir.path());
        fs::create_dir(&installation.server_dir).unwrap();
        fs::write(installation.executable_path(), "").unwrap();
        let input = StepInput { installation: Arc::new(installation.clone()), ..step_input() };
        let partial = installation.backup_dir.join(partial_name(&input.host, "b1"));
        // Nothing of ours is as deep, so it is not removed.
        fs::create_dir_all(partial.join("deep/".repeat(70))).unwrap();
        let ctx = Arc::new(FakeEnvironment::default()).context(input, Step::Backup);
        ctx.append_journal(&NAME, &"b1".to_owned()).unwrap();
        let steps = HostSteps::new(BTreeMap::new());
        installation_interlock(&ctx).turn_on(&*steps.disk).unwrap();
        assert_eq!(installation_interlock(&ctx).state(), InterlockState::On);

        BackupStep::undo(&steps, &ctx).await.unwrap();
        assert_eq!(installation_interlock(&ctx).state(), InterlockState::Off);
        assert!(partial.exists());
    }

    /// A host whose controller has a Raft log, and a proven backup of it.
    struct BackedUp {
        dir: tempfile::TempDir,
        env: Arc<FakeEnvironment>,
        backup: Context,
        steps: HostSteps,
    }

    impl BackedUp {
        async fn new() -> Self {
            let dir = tempfile::tempdir().unwrap();
            let installation = installation(dir.path());
            fs::create_dir(&installation.server_dir).unwrap();
            fs::write(installation.executable_path(), "").unwrap();
            let raft = dir.path().join("raft");
            fs::create_dir(&raft).unwrap();
            fs::write(raft.join("raftWAL"), "old").unwrap();
            let part = serde_json::json!({
                "id": "ctl43-raft", "node": "ctl43", "class": "must", "required": true,
                "what": "Raft log", "path": raft, "scope": "whole",
            });
            let parts: Vec<BackupSource> = vec![serde_json::from_value(part).unwrap()];
            let work_dir = dir.path().join("work");
            let input =
                StepInput { installation: Arc::new(installation), work_dir, ..step_input() };
            let env = Arc::new(FakeEnvironment::default());
            let backup = env.context(input, Step::Backup);
            backup.capture(&Key::new("backup-parts"), &parts).unwrap();
            let steps = HostSteps::new(BTreeMap::new());
            BackupStep::execute(&steps, &backup).await.unwrap();
            Self { dir, env, backup, steps }
        }

        fn context(&self, step: Step) -> Context {
            self.backup.for_step(
                step,
                Direction::Forward,
                Duration::from_secs(60),
                Canceller::default(),
            )
        }

        fn count(&self) -> usize {
            fs::read_dir(&self.backup.installation().backup_dir).unwrap().count()
        }
    }

    #[tokio::test]
    async fn metadata_written_after_a_failed_undo_is_backed_up_before_the_new_version_starts() {
        let host = BackedUp::new().await;
        let (steps, raft) = (&host.steps, host.dir.path().join("raft"));
        let upgrade = host.context(Step::Upgrade);

        // Somebody has run the old version by hand.
        installation_interlock(&upgrade).turn_off(&*steps.disk).unwrap();
        fs::write(raft.join("raftWAL"), "newer").unwrap();
        assert_eq!(
            back_up_again(steps, &upgrade).await.unwrap().to_string(),
            "",
            "undoing has not failed"
        );
        assert_eq!(
            (installation_interlock(&upgrade).state(), host.count()),
            (InterlockState::Off, 1)
        );
        host.env.set_backup_may_be_old(true);
        let seen = back_up_again(steps, &upgrade).await.unwrap();
        assert!(seen.to_string().contains("backup `trade-"), "{seen}");
        assert_eq!(
            (installation_interlock(&upgrade).state(), host.count()),
            (InterlockState::On, 2)
        );
        assert_eq!(
            back_up_again(steps, &upgrade).await.unwrap().to_string(),
            "",
            "it has them now"
        );

        // The rollback is still open only with the metadata of before.
        let first = open_manifest(steps, &upgrade).unwrap().unwrap();
        assert_eq!(first.bytes(), 3);
        // So the step `backup`, if it has to be done again, backs up everything anew.
        let precheck = BackupStep::precheck(steps, &host.backup).await.unwrap();
        assert_eq!(precheck, Precheck::Ready);
        fs::remove_dir_all(&raft).unwrap();
        let seen = back_up_again(steps, &upgrade).await.unwrap();
        assert!(seen.to_string().contains("0 files"), "moved away, {seen}");
    }

    #[tokio::test]
    async fn a_retry_after_a_missing_backup_was_reported_continues_with_a_new_one() {
        let host = BackedUp::new().await;
        let guard = host.context(Step::Guard);
        host.env.set_backup_may_be_old(true);
        ensure_backup_exists(&host.steps, &guard).unwrap();
        fs::remove_dir_all(&guard.installation().backup_dir).unwrap();
        let error = ensure_backup_exists(&host.steps, &guard).unwrap_err();
        assert_eq!(error.code, Code::BackupIncomplete, "{error}");
        assert!(error.message.contains("retry without it"), "{error}");
        // The host agent died before it could tell anybody.
        let again = guard.clone().with_attempt(2);
        assert!(
            ensure_backup_exists(&host.steps, &again).is_err(),
            "nobody has decided anything yet"
        );
        ensure_backup_exists(&host.steps, &guard).unwrap();
        ensure_backup_exists(&host.steps, &again).unwrap();
        let seen = back_up_again(&host.steps, &host.context(Step::Upgrade)).await.unwrap();
        assert!(seen.to_string().contains("1 files, 3 B"), "{seen}");
        assert_eq!(host.count(), 1);
    }
}
