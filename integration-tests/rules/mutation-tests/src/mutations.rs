//! The ways in which tests break the safety rules, one at a time, to show that the simulator or a test notices.
//!
//! A new one is a row here: its name, which begins with the safety rule, and what it breaks. Then:
//!
//! 1. Name the rule beside its condition in the code: `check_rule("controller-quorum", stay * 2 > all.len())`. A mutation makes
//!    this true. Where breaking takes more than a condition, ask `rule_enforced` or `test_breaks_rule` by that name.
//!    Gates are broken by their own names.
//! 2. Add a line to `test_cases.rs`, with a directed test and the words with which that fails. Or leave it to the
//!    simulator: `cargo sim mutations --find 3000 NAME` looks for a seed, and stores it in `tests/mutations.txt`.
//! 3. Add a row to the simulator's `tests/clauses.txt`.

/// A way to break the rules on purpose.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Mutation {
    /// Its name, which begins with the safety rule.
    pub name: &'static str,
    /// The rules that it breaks, by the names that [`grayfin_types::rule`] gets for them; a gate's own name stands for
    /// the gate.
    pub breaks: &'static [&'static str],
    /// What happens then.
    pub what: &'static str,
}

impl Mutation {
    /// Finds one by its name.
    pub fn find(name: &str) -> Option<&'static Self> {
        MUTATIONS.iter().find(|mutation| mutation.name == name)
    }
}

const fn new_mutation(
    name: &'static str,
    breaks: &'static [&'static str],
    what: &'static str,
) -> Mutation {
    Mutation { name, breaks, what }
}

/// All of them.
#[rustfmt::skip]
pub const MUTATIONS: &[Mutation] = &[
    new_mutation("s1-left-down-forgotten", &["no-promise-while-left-down", "left-down-host-first"], "another host is stopped while one is left down"),
    new_mutation("s1-promise-while-held", &["no-promise-while-held", "holds-closed"], "a promise is given while a lock is open"),
    new_mutation("s1-run-while-held", &["one-lock-at-a-time"], "another lock is taken up while one is open"),
    new_mutation("s1-claims-unchecked", &["nodes-claimed"], "a live node that no host agent claims does not count"),
    new_mutation("s1-clusters-apart", &["one-lock-over-both-clusters"], "a machine that serves two clusters is held for one of them"),
    new_mutation("s1-reboot-ends-turn", &["turn-outlives-reboot"], "a reboot of a lent host gives it back, wherever its tool runs"),
    new_mutation("s1-signal-ends-turn", &["signal-proves-nothing"], "a turn is given back after a signal or a lost connection"),
    new_mutation("s1-script-too-wide", &["stop-script-spares-others"], "a stop script may end processes of others"),
    new_mutation("s2-older-authority", &["authority-not-older"], "commands of an older term or incarnation are obeyed"),
    new_mutation("s2-raise-unproven", &["raise-proven"], "a higher incarnation needs no operator's act"),
    new_mutation("s2-older-membership", &["membership-not-older"], "coordinators from before a change of their group are listened to"),
    new_mutation("s2-newer-term-aborts", &["newer-term-aborts-nothing"], "a newer term turns a running sequence round"),
    new_mutation("s2-forgets-promise", &["promise-kept"], "a promised token is taken up all the same: the promise is not kept"),
    new_mutation("s2-takes-promised-token", &["token-above-floor"], "a token at or below the floor is taken up"),
    new_mutation("s2-no-promise", &["every-promise-needed"], "a lock takes effect without the promises of the others"),
    new_mutation("s2-refusal-is-fine", &["refusal-is-no-promise"], "a refused promise counts as given"),
    new_mutation("s2-attests-held", &["attested-host-not-held"], "a host that is held can be attested as powered off"),
    new_mutation("s2-attests-any-token", &["attestation-names-token"], "an attestation names another token and works"),
    new_mutation("s2-anew-without-floor", &["new-ledger-takes-floor"], "a host that is enrolled anew works before it has the token floor"),
    new_mutation("s2-lost-promise-counts", &["promise-gone-with-ledger"], "a promise counts although the ledger that kept it is lost"),
    new_mutation("s3-release-by-time", &["no-release-by-time"], "a lock ends after a while by itself"),
    new_mutation("s3-release-without-close", &["close-before-release"], "a lock ends when its host is up, without a durable close"),
    new_mutation("s3-break-any-token", &["break-names-token"], "a break names another token and works"),
    new_mutation("s3-break-closes", &["break-closes-nothing", "holds-closed"], "after a break the host's promise is not awaited"),
    new_mutation("s3-close-ends-all", &["close-ends-one-lock"], "a close ends the locks of every cluster"),
    new_mutation("s3-reboot-unnoticed", &["up-since-restart"], "a host that was brought back and restarted since counts as up"),
    new_mutation("s3-lends-to-nobody", &["turn-needs-client"], "a host is lent although nobody waits for it any more"),
    new_mutation("s3-turn-times-out", &["turn-never-times-out"], "a turn that was given back halts after a timeout, and keeps its lock"),
    new_mutation("s3-old-lock-goes-on", &["lock-ends-with-restore"], "a rollout goes on under its lock although the state was put back since"),
    new_mutation("s4-controllers-unchecked", &["controller-quorum"], "nobody asks whether a majority of the controllers stays"),
    new_mutation("s4-replicas-unchecked", &["replica-elsewhere"], "nobody asks whether every chunk keeps a replica elsewhere"),
    new_mutation("s4-groups-unchecked", &["raft-groups"], "nobody asks whether a majority of each Raft group stays"),
    new_mutation("s4-capacity-unchecked", &["partition-capacity"], "nobody asks whether new partitions find data nodes"),
    new_mutation("s4-partners-unchecked", &["partners"], "a cluster is upgraded further while a partner that began first is under way"),
    new_mutation("s4-guard-once", &["guard-before-each-stop"], "the guard looks once, and not again before each down action"),
    new_mutation("s4-stays-down", &["stopped-is-started-again"], "what was stopped counts as untouched, and is not started again"),
    new_mutation("s4-any-marker", &["marker-of-this-life"], "a start marker of an earlier life counts"),
    new_mutation("s4-undo-counts-the-dying", &["ended-before-up-again"], "what was told to end and still answers counts as up again"),
    new_mutation("s5-grant-before-stage", &["prepared-before-lock"], "a host is held before its package is there"),
    new_mutation("s5-room-apart", &["room-adds-up"], "backup, package and ledger may each have all the room of a volume"),
    new_mutation("s6-swap-without-backup", &["backup-before-upgrade"], "the software is replaced without a backup"),
    new_mutation("s6-running-is-fine", &["nothing-runs"], "files are changed while a process of the installation runs"),
    new_mutation("s6-no-interlock", &["interlock-on"], "the executable stays where anybody can start it"),
    new_mutation("s7-no-soak", &["soaked-long-enough"], "the next host follows as soon as the gates pass once"),
    new_mutation("s7-aborted-turn-unsoaked", &["turn-ends-with-soak"], "an aborted turn ends as soon as its nodes are up"),
    new_mutation("s7-soak-goes-on", &["soak-begins-again"], "a bad sample does not begin the soak again"),
    new_mutation("s7-caught-up-unchecked", &["controllers-caught-up"], "a controller that names another leader does not count"),
    new_mutation("s7-chunks-unchecked", &["chunks-settled", "replicas-whole", "recovery-idle"], "chunks that recover, or lack replicas, do not count"),
    new_mutation("s7-versions-unchecked", &["versions"], "the version that nodes answer with does not count"),
    new_mutation("s7-baseline-unbounded", &["baseline-bounded"], "the state lists any number of chunks that lack replicas from the beginning"),
    new_mutation("s7-any-list", &["list-from-before"], "a list of chunks from another time counts"),
    new_mutation("s7-fewer-is-fine", &["chunk-has-enough"], "a chunk may have fewer replicas than before the rollout"),
    new_mutation("s7-constructing-is-fine", &["construction-ends"], "a chunk may be under construction for ever"),
    new_mutation("s7-exit-unnoticed", &["stays-up"], "an upgraded node may exit and be started again"),
    new_mutation("s7-serving-unchecked", &["serves"], "an upgraded node may fail every query"),
    new_mutation("s4-last-serving-stopped", &["serving-elsewhere"], "the last data node that answers queries may be stopped"),
    new_mutation("s7-no-alarm", &["alarm-raised"], "no alarm is raised"),
    new_mutation("s7-no-probes", &["nodes-probed"], "no node is probed, and the checks say that"),
    new_mutation("s7-no-canary", &["canary-planned"], "a rollout runs without the canary that was asked for"),
    new_mutation("s7-soak-ignores-failures", &["serves", "accepts-writes"], "a soak passes although queries or writes fail"),
    new_mutation("s7-latency-unchecked", &["latency"], "an upgraded node may be any number of times slower"),
    new_mutation("s7-writes-unchecked", &["accepts-writes"], "an upgraded data node may refuse every write"),
    new_mutation("s3-exit-ends-reboot-turn", &["turn-awaits-reboot"], "a turn with `--reboots` ends when its command exits"),
    new_mutation("s8-order-twice", &["each-order-once"], "an order that comes again, or late, runs again"),
    new_mutation("s8-readmit-without-floor", &["readmitted-takes-floor"], "a readmitted host does not take the floor of the others"),
    new_mutation("s8-acts-before-it-writes", &["written-before-done"], "the upgrade is begun without its durable intent"),
    new_mutation("s8-amnesia-unnoticed", &["ledger-not-older"], "a host agent with an old ledger is taken for whole"),
    new_mutation("s8-regrown-unnoticed", &["ledger-not-regrown"], "a ledger that was restored from an older copy and went on is taken for whole"),
    new_mutation("s8-witness-unheard", &["witnesses-heard"], "what others promised away for a host does not count"),
    new_mutation("s8-rewind-unnoticed", &["history-compared"], "coordinators on an older copy of their state go on"),
    new_mutation("s8-closes-stale", &["old-ledger-decides-nothing"], "a close is decided for a host whose ledger is old"),
    new_mutation("s8-two-agents", &["one-host-agent"], "two host agents may work on the same folders"),
    new_mutation("s8-helpers-live-on", &["no-helper-left"], "what an earlier life started is not looked for"),
    new_mutation("s9-contradiction-is-fine", &["node-answers-itself"], "what the leader says counts, whatever the node itself answers"),
    new_mutation("s9-guard-unknown-is-fine", &["guard-knows"], "a guard that cannot know passes"),
    new_mutation("s9-unknown-is-fine", &["gate-knows"], "a gate that cannot know passes"),
    new_mutation("s9-observer-held", &["observer-not-held"], "the held host's agent may be the observer"),
    new_mutation("s9-override-all", &["some-gates-stay"], "every gate can be overridden"),
    new_mutation("s9-vouch-for-known", &["vouch-needs-unknown"], "an operator can vouch for a fact that is known"),
    new_mutation("s9-vouch-for-silent", &["vouch-needs-answer"], "an operator can vouch for a node that does not answer"),
    new_mutation("s9-stale-is-fine", &["fact-recent"], "facts of any age count"),
    new_mutation("s9-window-unchecked", &["window"], "hosts are taken down outside of their cluster's windows"),
    new_mutation("s9-leader-by-one", &["leader-has-majority"], "one controller's word makes a leader"),
    new_mutation("s10-captures-again", &["original-captured-once"], "an original value is captured again after it was changed"),
    new_mutation("s10-reads-its-own", &["original-is-the-sites-own"], "a value that a host agent set itself is taken for the site's own"),
    new_mutation("s10-calls-of-before-are-fine", &["earlier-calls-awaited"], "what a host agent asked of its controller before it died cannot be carried out late"),
    new_mutation("s10-late-call-is-fine", &["calls-expire"], "a controller may carry out what it was told long after it was asked"),
    new_mutation("s10-unrecorded", &["settings-before-lock"], "DolphinDB's controllers get no temporary settings"),
    new_mutation("s10-never-due", &["settings-restored"], "temporary settings are never restored"),
    new_mutation("s10-unrestored-is-fine", &["restored-everywhere"], "one restored controller stands for all"),
    new_mutation("s10-unpaid-is-fine", &["debts-paid"], "a host counts as done while controllers have temporary settings"),
    new_mutation("s10-go-unprotected", &["settings-before-stop"], "a permit does not ask whether every controller still has its settings"),
    new_mutation("s10-coordinators-know-best", &["host-agents-know-settings"], "coordinators do not learn from host agents which settings were changed"),
    new_mutation("s11-lost-rows-are-fine", &["no-row-lost"], "lost rows of the canary do not halt"),
    new_mutation("s11-loss-forgotten", &["lost-rows"], "lost rows count only until their rollout has ended"),
    new_mutation("s11-unread-is-there", &["every-row-read"], "rows that could not be read count as read"),
    new_mutation("s11-writer-anywhere", &["canary"], "the canary may write from the held host, or not at all"),
    new_mutation("s11-lost-is-verified", &["missing-row-is-lost"], "an acknowledged row that is missing counts as read back"),
    new_mutation("s11-repeats-uncounted", &["repeats-counted"], "a row that is there twice counts as one"),
    new_mutation("s11-retries-uncounted", &["retries-counted"], "rows that are sent again are not counted"),
    new_mutation("s11-gaps-uncounted", &["gaps-counted"], "a time without acknowledgements is no gap"),
    new_mutation("s11-outage-uncounted", &["outages-counted"], "the writer's own outages are not told"),
    new_mutation("s12-no-first-start", &["first-start-written"], "the new version is started without the first-start intent"),
    new_mutation("s12-undo-after-first-start", &["no-undo-after-first-start"], "a failure after the first start is undone"),
    new_mutation("s12-metadata-unchecked", &["metadata-unchanged"], "the way back is open although metadata changed"),
    new_mutation("s12-start-unproven", &["start-changed-nothing"], "the way back is open although the new version has changed metadata"),
    new_mutation("s12-data-nodes-told", &["no-data-node-told"], "the way back is open although data nodes were told to start"),
    new_mutation("s12-restore-anywhere", &["restored-under-lock"], "a backup is put in place without a lock, and under running processes"),
    new_mutation("s12-anything-proves", &["proof-lacks-nothing"], "an upgrade proves its versions for other clusters, whatever it lacked"),
    new_mutation("s12-restart-unnoticed", &["restart-ends-proof"], "a node that restarts by itself within a day ends no proof"),
    new_mutation("s12-proof-for-less", &["proof-covers-all-in-use"], "a proof counts for a cluster that uses more"),
    new_mutation("s13-unlisted-is-fine", &["loss-accepted"], "what would vanish for good needs nobody's word"),
    new_mutation("s13-memory-unchecked", &["memory-there-again"], "what is missing in memory afterwards does not count"),
    new_mutation("s13-loss-unnoticed", &["loss-noticed"], "what is missing in memory after the upgrade is not noticed on the host"),
    new_mutation("s14-guard-unproven", &["next-start-proven"], "nodes are stopped that could not start again"),
    new_mutation("s14-another-node-is-fine", &["same-node-again"], "a node without its address, data or Raft groups counts as the one that was stopped"),
    new_mutation("s15-all-at-once", &["one-host-prepared-first"], "every host is prepared at the same time, without one before the others"),
    new_mutation("commitment-grant-while-paused", &["pause-between-hosts"], "a paused rollout goes on to the next host"),
    new_mutation("commitment-pause-stops-host", &["pause-lets-host-finish"], "a pause keeps the held host from going on"),
    new_mutation("commitment-go-while-aborting", &["abort-stops-nothing-more"], "an aborted rollout gives a permit"),
    new_mutation("commitment-abort-turns-late", &["abort-finishes-started-host"], "an abort after the first start is an undo"),
    new_mutation("commitment-abort-goes-on", &["abort-turns-round"], "an abort before the upgrade does not turn the sequence round"),
    new_mutation("commitment-old-go", &["go-fresh"], "a permit counts for ever"),
    new_mutation("commitment-no-go-needed", &["go-given"], "nodes go down although no permit was given"),
    new_mutation("commitment-leave-to-start", &["no-leave-to-start"], "a host asks for leave before it comes up again"),
    new_mutation("commitment-unconfirmed", &["lead-confirmed"], "a permit needs no confirmation of the lead"),
];
