//! Seeded sequences of everything that changes a group. `GRAYFIN_SEED` runs another one.

use std::collections::BTreeSet;

use rand::{RngExt, SeedableRng, rngs::StdRng, seq::SliceRandom};

use super::ProcessGroup;

#[derive(Debug, Clone, Copy)]
enum Step {
    Backup,
    Restore,
    ForceRecover,
    Add,
    Remove,
    Transfer,
    Kill,
    /// A newcomer is killed while it is added.
    KillNewcomer,
}

struct Run {
    site: ProcessGroup,
    random: StdRng,
    /// For each backup, which certificates were revoked then.
    backups: Vec<BTreeSet<String>>,
}

impl Run {
    fn new(seed: u64) -> Self {
        let mut site = ProcessGroup::new();
        site.start(1);
        site.revoke_one();
        Self { site, random: StdRng::seed_from_u64(seed), backups: Vec::new() }
    }

    fn any_member(&mut self) -> u64 {
        let ids = self.site.ids();
        ids[self.random.random_range(..ids.len())]
    }

    /// Takes a step, after those that it needs. Then all states must be whole, and the group must take a change.
    #[expect(clippy::print_stderr, reason = "it is shown with a failure")]
    fn take(&mut self, step: Step) {
        match step {
            Step::Restore if self.backups.is_empty() => self.take(Step::Backup),
            Step::Remove | Step::Transfer if self.site.ids().len() < 2 => self.take(Step::Add),
            _ => {}
        }
        let id = self.any_member();
        eprintln!("{step:?}, with {id} of {:?}", self.site.ids());
        let site = &mut self.site;
        match step {
            Step::Backup => {
                site.backup(id, &format!("backup-{}", self.backups.len()));
                self.backups.push(site.revoked.clone());
            }
            Step::Restore => {
                let number = self.random.random_range(..self.backups.len());
                site.running.clear();
                let id = site.configure();
                site.recover(id, &["state", "restore", &site.path(&format!("backup-{number}"))]);
                site.revoked.clone_from(&self.backups[number]);
                site.start(id);
            }
            Step::ForceRecover => {
                site.running.clear();
                site.recover(id, &["coordinator", "force-recover"]);
                site.start(id);
            }
            Step::Add => site.add(),
            Step::KillNewcomer => kill_newcomer(site),
            Step::Remove => {
                site.until(|| {
                    let ran = site.grayfin(&["coordinator", "remove", &id.to_string()]);
                    if ran.err.contains("transfer-lead") {
                        site.grayfin(&["coordinator", "transfer-lead"]);
                    }
                    if ran.code == 0 { Ok(()) } else { Err(ran.err) }
                });
                site.running.remove(&id);
            }
            Step::Transfer => drop(site.surely(&["coordinator", "transfer-lead"])),
            Step::Kill => {
                site.running.remove(&id);
                if site.ids().len() > 1 {
                    site.revoke_one();
                }
                site.start(id);
            }
        }
        site.revoke_one();
        site.assert_whole();
        let status = site.status();
        let members = status["coordinators"].as_array().unwrap();
        let voters =
            members.iter().filter(|it| it["voter"] == true).map(|it| it["id"].as_u64().unwrap());
        assert_eq!(voters.collect::<Vec<_>>(), site.ids(), "{status}");
    }
}

/// Kills it as soon as the leader has it as a member: before, while or after it copies the state.
fn kill_newcomer(site: &mut ProcessGroup) {
    let id = site.configure();
    site.start(id);
    let (number, address) = (id.to_string(), site.address(id));
    let add = ["coordinator", "add", &number, &address];
    let members: Vec<String> = site.ids().into_iter().map(|id| site.address(id)).collect();
    site.until(|| std::net::TcpStream::connect(&address).map_err(|e| e.to_string()));
    let mut command = crate::cli::command(&site.pki, &members.join(","), &add);
    command.stdout(std::process::Stdio::null()).stderr(std::process::Stdio::null());
    let mut adding = super::Process(command.spawn().unwrap());
    site.until(|| {
        let mut logs = site.ids().into_iter().map(|id| site.path(&format!("{id}.log")));
        let learns = format!("a newcomer learns the log coordinator={id} ");
        let has_begun = logs.any(|log| std::fs::read_to_string(log).unwrap().contains(&learns));
        let has_ended = adding.0.try_wait().unwrap().is_some();
        (has_begun || has_ended).then_some(()).ok_or(learns)
    });
    site.running.remove(&id);
    drop(adding);
    site.start(id);
    site.surely(&add);
}

#[test]
fn coordinators_that_are_added_after_a_restore_have_the_restored_state() {
    let mut run = Run::new(0);
    for step in [Step::Restore, Step::Add, Step::Add, Step::Transfer, Step::Add] {
        run.take(step);
    }
}

#[test]
#[expect(clippy::print_stderr, reason = "it is shown with a failure")]
fn after_any_sequence_of_changes_all_coordinators_have_the_whole_state() {
    use Step::{Add, Backup, ForceRecover, Kill, KillNewcomer, Remove, Restore, Transfer};
    let chosen = std::env::var("GRAYFIN_SEED").map(|seed| vec![seed.parse().unwrap()]);
    for seed in chosen.unwrap_or_else(|_| vec![1, 2]) {
        eprintln!("GRAYFIN_SEED={seed}");
        let mut run = Run::new(seed);
        let mut steps = [
            Backup,
            Backup,
            Restore,
            ForceRecover,
            Add,
            Add,
            KillNewcomer,
            Remove,
            Transfer,
            Kill,
            Kill,
        ];
        steps.shuffle(&mut run.random);
        // Only a newcomer shows whether the last restore or recovery is passed on.
        for step in steps.into_iter().chain([Add]) {
            run.take(step);
        }
    }
}
