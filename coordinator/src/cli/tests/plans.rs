//! Plans and preflights, as the coordinator's core puts them into words.

use grayfin_types::{
    Code,
    host::{BackupClass, BackupPart, MemoryObject, NodeSpec},
    ids::NodeRole,
    plan::{
        CanarySpec, HostPlan, Override, Package, PauseAfter, Plan, PlanResponse, Policy,
        RemainingCapacity, UpgradeMode,
    },
    proofs::Compatibility,
    reason::{CheckDecision, CheckReport, Observed, Reason},
    status_view::{Estimate, HostTime},
};

use super::assert_screen;
use crate::cli::{plan, status_view};

fn host_plan(host: &str, number: u8, leads: bool) -> HostPlan {
    let node = |name: &str, role| NodeSpec {
        alias: format!("{name}{number}").parse().unwrap(),
        role,
        address: "10.0.0.1".to_owned(),
        port: 8920,
        compute_group: String::new(),
    };
    let part = |node: &str, class, what: &str, path: &str, size| BackupPart {
        node: node.to_owned(),
        class,
        what: what.to_owned(),
        path: path.to_owned(),
        bytes: size,
    };
    let reason = if leads {
        "last, because it has the leading DolphinDB controller, ctl1"
    } else {
        "before the host of the leading DolphinDB controller, ctl1"
    };
    HostPlan {
        host: host.parse().unwrap(),
        reason: reason.to_owned(),
        from: Some("2.00.8.10".parse().unwrap()),
        already_done: false,
        nodes: vec![node("ctl", NodeRole::Controller), node("node", NodeRole::DataNode)],
        has_leader: leads,
        stays: RemainingCapacity {
            controllers: 2,
            controllers_of: 3,
            data_nodes: 2,
            data_nodes_of: 3,
            replicas_min: Some(1),
            groups: vec![("streaming 2".to_owned(), 2, 3)],
        },
        backup: vec![
            part("ctl1", BackupClass::Must, "Raft log", "/d/raft", Observed::Known(Some(3 << 20))),
            part("", BackupClass::Should, "web directory", "/d/web", Observed::Known(Some(512))),
            part("node1", BackupClass::Must, "PKEY metadata", "/d/pkey", Observed::Known(None)),
        ],
        backup_dir: "/backup".to_owned(),
        memory: Vec::new(),
        may_kill: Vec::new(),
        mode: None,
    }
}

pub(crate) fn sample_plan() -> Plan {
    Plan {
        requested: None,
        accepted_failure: None,
        soak_first: Vec::new(),
        failed_hosts: Vec::new(),
        failed_nodes: Default::default(),
        failed_versions: Vec::new(),
        overridden_nodes: std::collections::BTreeMap::new(),
        hash: "0123456789abcdef".repeat(4),
        cluster: "trade".parse().unwrap(),
        target: "2.00.8.12".parse().unwrap(),
        mode: UpgradeMode::Native,
        package: Package {
            file: "DolphinDB_V2.00.8.12.zip".to_owned(),
            sha256: "ab".repeat(32),
            bytes: 12 << 20,
        },
        compatibility: Compatibility {
            level: None,
            patch: true,
            why: "2.00.8.10 to 2.00.8.12 changes the fourth number alone".to_owned(),
            evidence: None,
        },
        hosts: vec![
            host_plan("db2", 2, false),
            host_plan("db3", 3, false),
            host_plan("db1", 1, true),
        ],
        overrides: Vec::new(),
        down: None,
        accepted_findings: None,
        accepted_losses: Vec::new(),
        policy: Policy::default(),
        canary: CanarySpec::New { rows_per_second: 100 },
        turn: None,
        restart: false,
        isolated: Vec::new(),
        rollback: None,
        changed_settings: Vec::new(),
        known_risks: Vec::new(),
        agent_job_wait_ms: None,
        edits: None,
        expected_back: None,
        accepted_row_loss: None,
        expected_jobs: Vec::new(),
        host_boot_id: None,
        site_check: false,
        consent_reason: None,
        repair: Vec::new(),
        plugins: Vec::new(),
        schedule: grayfin_types::plan::Schedule::default(),
        pause_after: PauseAfter::Never,
        point_of_no_return: "start: the new version rewrites the metadata".to_owned(),
    }
}

fn finding(gate: &str, decision: CheckDecision) -> CheckReport {
    CheckReport {
        gate: gate.into(),
        rule: "S4".to_owned(),
        decision,
        overridden: None,
        note: None,
        skipped: false,
    }
}

/// What a coordinator answers that says how long it takes.
pub(crate) fn answer(plan: Plan) -> PlanResponse {
    let findings = vec![finding("agents-connected", CheckDecision::Pass)];
    let answer =
        PlanResponse { plan: Some(plan), findings, ready: true, assessment: None, preflight: None };
    let mut said = status_view::preflight_result(&answer);
    let basis = "estimated from the size of the backups and the waits in between".to_owned();
    said.time = Some(Estimate { ms: 510_000, basis });
    let hosts = answer.plan.iter().flat_map(|plan| &plan.hosts);
    said.hosts = hosts.map(|host| HostTime { host: host.host.clone(), ms: 150_000 }).collect();
    PlanResponse { preflight: Some(said), ..answer }
}

#[test]
fn a_plan_names_what_people_notice_meanwhile() {
    let mut answer = answer(sample_plan());
    let notes = ["clients that know only one node fail", "compute group `g1` is away"];
    answer.preflight.as_mut().unwrap().notes = notes.map(str::to_owned).to_vec();
    let text = plan::draw_plan(&answer, false, 80).render(false);
    assert_screen("plans-notes", &text);
}

#[test]
fn a_plan_fits_on_one_screen() {
    let mut sample = sample_plan();
    sample.point_of_no_return.push_str(". Before it every step is undone automatically");
    let drawn = plan::draw_plan(&answer(sample.clone()), false, 80);
    assert_screen("plans-a_plan_fits_on_one_screen", &drawn.render(false));
    assert!(drawn.height() < 20, "what is known about the versions stands below");
    // Names of hosts are longer than here.
    sample
        .hosts
        .iter_mut()
        .for_each(|it| it.host = format!("dolphindb-{}", it.host).parse().unwrap());
    let narrow = plan::draw_plan(&answer(sample), false, 60).render(false);
    assert_screen("plans-narrow", &narrow);
}

#[test]
fn a_plan_names_every_folder_if_asked() {
    let mut sample = sample_plan();
    sample.hosts[0].backup.push(BackupPart {
        node: "node2".to_owned(),
        class: BackupClass::Optional,
        what: "directory that Grayfin does not know".to_owned(),
        path: "/d/graphs".to_owned(),
        bytes: Observed::Unknown("it is not backed up".to_owned()),
    });
    let answer = answer(sample);
    assert!(!plan::draw_plan(&answer, false, 80).render(false).contains("/d/"));
    let text = plan::draw_plan(&answer, true, 100).render(false);
    assert_screen("plans-in_full", &text);
}

#[test]
fn a_plan_always_shows_overrides_and_accepted_losses() {
    let mut sample = sample_plan();
    sample.overrides.push(Override {
        gate: "partition-capacity".into(),
        reason: "no new partitions".to_owned(),
        by: "ann".to_owned(),
    });
    sample.accepted_losses.push("node1/stream_table/ticks".to_owned());
    sample.hosts[0].mode = Some(UpgradeMode::Script);
    sample.hosts[0].may_kill.push("ctl2".parse().unwrap());
    sample.hosts[0].memory.push(MemoryObject {
        node: "node2".parse().unwrap(),
        kind: "stream_table".into(),
        name: "quotes".to_owned(),
        survives_restart: false,
        user: None,
        age_ms: None,
        publisher_peers: Vec::new(),
        unpersisted: None,
        is_persisted: None,
    });
    let text = plan::draw_plan(&answer(sample), false, 80).render(false);
    assert_screen("plans-accepted_risks", &text);
}

#[test]
fn where_every_node_runs_the_target_there_is_nothing_to_do() {
    let mut sample = sample_plan();
    sample.hosts.iter_mut().for_each(|host| host.already_done = true);
    let text = plan::draw_plan(&answer(sample), false, 80).render(false);
    assert_eq!(text, "Nothing to do: all 6 nodes run 2.00.8.12\n");
}

#[test]
fn alike_hosts_of_a_large_cluster_share_a_row() {
    let mut sample = sample_plan();
    sample.hosts = (1..=100)
        .map(|number| {
            let mut host = host_plan("db", 1, number == 100);
            host.host = format!("db{number}").parse().unwrap();
            host.stays.controllers = if number > 98 { 2 } else { 3 };
            host
        })
        .collect();
    let text = plan::draw_plan(&answer(sample), false, 80).render(false);
    assert_screen("plans-large_cluster", &text);
    assert!(text.lines().count() < 24, "{text}");
}

fn preflight_of(findings: Vec<CheckReport>) -> String {
    let answer =
        PlanResponse { plan: None, findings, ready: false, assessment: None, preflight: None };
    status_view::draw_preflight(&answer, false, 80).render(false)
}

#[test]
fn a_preflight_lists_what_blocks_first() {
    let package = Reason::new(
        Code::PackageMissing,
        "db2",
        "no package of 2.00.8.12 is there",
        "put the vendor's zip of 2.00.8.12 into its package directory",
    );
    let chunk = Reason::new(
        Code::ChunksRecovering,
        "/db/1",
        "chunk c1 is RECOVERING at version 3",
        "it is waited for",
    );
    let room =
        Reason::new(Code::PartitionCapacity, "db1", "1 live data node would stay", "accept it");
    let aside = CheckReport {
        overridden: Some("no new partitions (`ann`)".to_owned()),
        ..finding("partition-capacity", CheckDecision::Block { reasons: vec![room] })
    };
    let findings = vec![
        finding("agents-connected", CheckDecision::Pass),
        aside,
        finding("chunks-settled", CheckDecision::Wait { reasons: vec![chunk] }),
        finding("package", CheckDecision::Block { reasons: vec![package] }),
    ];
    assert_screen("plans-a_preflight_lists_what_blocks_first", &preflight_of(findings));
}

#[test]
fn checks_that_say_the_same_say_it_once() {
    let away = |host: &str| {
        Reason::new(Code::AgentMissing, host, "its host agent is not connected", "start it")
    };
    let reasons = vec![away("db2"), away("db3")];
    let findings = vec![
        finding("agents-connected", CheckDecision::Block { reasons: reasons.clone() }),
        finding("facts-fresh", CheckDecision::Wait { reasons }),
    ];
    let text = preflight_of(findings);
    assert_screen("plans-repeated_reasons", &text);
    assert_eq!(text.matches("start it").count(), 1, "{text}");
}

#[test]
fn checks_that_only_lack_facts_share_a_line_if_their_cause_is_known() {
    let unknown = || vec![Reason::new(Code::FactUnknown, "db1", "it cannot be read", "wait")];
    let mut findings = Vec::from_iter(
        ["quorum", "chunks-settled"]
            .map(|it| finding(it, CheckDecision::Wait { reasons: unknown() })),
    );
    assert!(preflight_of(findings.clone()).contains("chunks-settled"));

    let reasons = vec![Reason::new(Code::CredentialsRefused, "db1", "login refused", "set it")];
    findings.push(finding("credentials", CheckDecision::Block { reasons }));
    let text = preflight_of(findings);
    assert!(text.contains("checks that only wait for `credentials`: 2"), "{text}");
    assert!(text.contains("login refused") && !text.contains("chunks-settled"), "{text}");
}

#[test]
fn a_check_with_the_same_cause_keeps_its_line_only_for_another_remedy() {
    let waits = |check, remedy| {
        let reasons = vec![Reason::new(Code::AgentMissing, "db1", "it is away", remedy)];
        finding(check, CheckDecision::Wait { reasons })
    };
    let text = preflight_of(vec![
        waits("agents", "start it"),
        waits("chunks-settled", "start it"),
        waits("quorum", "or remove the host"),
    ]);
    assert!(text.contains("checks that only wait for `agents`: 1"), "{text}");
    assert!(text.contains("or remove the host") && !text.contains("chunks-settled"), "{text}");
}
