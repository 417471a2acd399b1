//! Mutations that the simulator does not reach, each with the test that must fail then.

/// A mutation and the test that must catch it.
#[derive(Debug, Clone, Copy)]
pub struct MutationCase {
    /// Its name in [`MUTATIONS`](crate::MUTATIONS).
    pub name: &'static str,
    /// The test program, as `package/target`.
    pub program: &'static str,
    /// The test that must fail.
    pub test: &'static str,
    /// What the test says then.
    pub words: &'static str,
}

const fn mutation_case(
    name: &'static str,
    program: &'static str,
    test: &'static str,
    words: &'static str,
) -> MutationCase {
    MutationCase { name, program, test, words }
}

/// Its judge is the oracle of the drawn nights.
const FAILING_NODE: &str =
    "health::drawn::regressions::a_failing_upgraded_node_holds_the_soak_and_wakes_somebody";

/// All of them.
pub const JUDGED: &[MutationCase] = &[
    mutation_case(
        "s1-script-too-wide",
        "grayfin-agent/grayfin_agent",
        "checks::stop_script::tests::a_process_beyond_the_installation_is_named",
        "called `Option::unwrap()` on a `None` value",
    ),
    mutation_case(
        "s1-clusters-apart",
        "cores/coordinator",
        "fencing::locks::a_machine_that_serves_two_clusters_has_one_lock_over_both",
        "left: {ClusterId(\"a\")}",
    ),
    mutation_case(
        "s2-attests-held",
        "cores/coordinator",
        "fencing::powered_off::an_attestation_needs_a_known_host_that_is_not_held_its_token_and_a_reason",
        "right: Some(LockOpen)",
    ),
    mutation_case(
        "s2-attests-any-token",
        "cores/coordinator",
        "fencing::powered_off::an_attestation_needs_a_known_host_that_is_not_held_its_token_and_a_reason",
        "right: Some(TokenStale)",
    ),
    mutation_case(
        "s9-vouch-for-known",
        "cores/coordinator",
        "operators::vouching::a_vouch_is_refused_for_known_facts_and_checks_that_protect_data",
        "`versions` of db3 was vouched for",
    ),
    mutation_case(
        "s9-vouch-for-silent",
        "cores/coordinator",
        "operators::vouching::a_vouch_is_refused_for_an_unresponsive_node",
        "a silent node was vouched for",
    ),
    mutation_case(
        "s11-loss-forgotten",
        "cores/coordinator",
        "new_version::data_loss::a_loss_blocks_the_next_rollout_until_it_is_acknowledged",
        "the next plan is ready",
    ),
    mutation_case(
        "s2-anew-without-floor",
        "cores/coordinator",
        "fencing::readmit::a_host_that_is_enrolled_anew_takes_the_floor_before_it_works",
        "called `Option::unwrap()` on a `None` value",
    ),
    mutation_case(
        "s4-guard-once",
        "grayfin-agent/it",
        "steps::a_guard_that_refuses_half_way_spares_the_controller",
        "on an `Ok` value: StepSummary([Detail { text: \"no process of the installation runs",
    ),
    mutation_case(
        "s4-stays-down",
        "grayfin-agent/it",
        "steps::undoing_after_each_step_brings_the_old_version_back",
        "called `Option::unwrap()` on a `None` value",
    ),
    mutation_case(
        "s4-any-marker",
        "grayfin-agent/grayfin_agent",
        "probe::node_control::tests::only_a_marker_behind_the_mark_counts",
        "failed: written before",
    ),
    mutation_case(
        "s5-room-apart",
        "cores/coordinator",
        "preflight::gates_software::room_adds_up_what_goes_onto_one_volume",
        "room: Pass",
    ),
    mutation_case(
        "s6-running-is-fine",
        "grayfin-agent/it",
        "steps::a_process_that_appears_blocks_backup_and_upgrade",
        "is whole; ",
    ),
    mutation_case(
        "s6-no-interlock",
        "grayfin-agent/it",
        "steps::a_process_that_appears_blocks_backup_and_upgrade",
        "without it there is no rollback",
    ),
    mutation_case(
        "s7-baseline-unbounded",
        "cores/coordinator",
        "rollouts::chunk_baseline::a_site_that_raised_its_factor_upgrades_and_host_agents_keep_the_list",
        "the state lists them",
    ),
    mutation_case(
        "s7-any-list",
        "cores/coordinator",
        "rollouts::chunk_baseline::a_list_that_was_made_later_is_never_used",
        "never: it is not believed",
    ),
    mutation_case(
        "s7-fewer-is-fine",
        "grayfin-agent/grayfin_agent",
        "probe::chunks::baseline::tests::each_chunk_needs_what_it_had_and_others_the_factor",
        "one has lost a replica",
    ),
    mutation_case(
        "s7-constructing-is-fine",
        "cores/coordinator",
        "rollouts::faults::a_chunk_that_is_built_for_long_holds_and_a_short_one_does_not",
        "never: it holds",
    ),
    mutation_case(
        "s8-two-agents",
        "grayfin-agent/grayfin_agent",
        "ledger::tests::a_directory_lock_has_only_one_holder",
        "called `Result::unwrap_err()` on an `Ok` value: Locks(",
    ),
    mutation_case(
        "s8-helpers-live-on",
        "grayfin-agent/it",
        "process::helpers_left_by_an_earlier_agent_process_are_found_and_killed",
        "left: Same\n right: Gone",
    ),
    mutation_case(
        "s10-late-call-is-fine",
        "grayfin-agent/grayfin_agent",
        "probe::tests::temporary::a_timed_out_setting_change_is_not_applied_later",
        "it was carried out late",
    ),
    mutation_case(
        "s11-lost-is-verified",
        "grayfin-agent/grayfin_agent",
        "canary::table::tests::lost_and_repeated_rows_are_counted_and_named",
        "left: (20, 0, 3)",
    ),
    mutation_case(
        "s11-repeats-uncounted",
        "grayfin-agent/grayfin_agent",
        "canary::table::tests::lost_and_repeated_rows_are_counted_and_named",
        "left: (16, 4, 0)",
    ),
    mutation_case(
        "s11-retries-uncounted",
        "grayfin-agent/grayfin_agent",
        "canary::tests::an_unknown_outcome_is_sent_again_and_a_repeated_row_is_counted",
        "not a retry: ",
    ),
    mutation_case(
        "s11-gaps-uncounted",
        "grayfin-agent/grayfin_agent",
        "canary::tests::a_hung_node_costs_a_gap_and_no_row",
        "not a gap: ",
    ),
    mutation_case(
        "s11-outage-uncounted",
        "grayfin-agent/grayfin_agent",
        "canary::tests::a_restarted_host_agent_goes_on_with_new_numbers",
        "writer_outage_ms: 0, ",
    ),
    mutation_case(
        "s12-metadata-unchecked",
        "grayfin-agent/it",
        "steps::changed_metadata_stops_the_way_back",
        "software and metadata equal the backup",
    ),
    mutation_case(
        "s12-start-unproven",
        "grayfin-agent/it",
        "failed_starts::a_program_that_dies_at_once_and_has_changed_a_byte_closes_the_way_back",
        "called `Result::unwrap_err()` on an `Ok` value",
    ),
    mutation_case(
        "s12-data-nodes-told",
        "grayfin-agent/it",
        "failed_starts::there_is_no_way_back_once_data_nodes_were_told_to_start",
        "called `Result::unwrap_err()` on an `Ok` value",
    ),
    mutation_case(
        "s12-restore-anywhere",
        "grayfin-agent/grayfin_agent",
        "backup::tests::a_restore_in_place_needs_a_lock_and_no_running_node",
        "called `Result::unwrap_err()` on an `Ok` value: [",
    ),
    mutation_case(
        "s13-loss-unnoticed",
        "grayfin-agent/grayfin_agent",
        "steps::join::memory::tests::a_missing_memory_object_counts_as_lost_unless_accepted",
        "left: []",
    ),
    mutation_case(
        "s14-guard-unproven",
        "grayfin-agent/it",
        "steps::a_node_that_could_not_restart_is_not_stopped",
        "it could not start again",
    ),
    mutation_case(
        "s14-another-node-is-fine",
        "grayfin-agent/it",
        "steps::join_detects_a_wrong_version_a_changed_home_and_a_lost_table",
        "called `Result::unwrap_err()` on an `Ok` value",
    ),
    mutation_case(
        "commitment-old-go",
        "grayfin-agent/it",
        "context::a_fresh_permit_records_a_durable_intent_and_a_stale_one_is_refused",
        "called `Result::unwrap_err()` on an `Ok` value: ()",
    ),
    mutation_case(
        "commitment-no-go-needed",
        "grayfin-agent/it",
        "steps::no_node_is_stopped_without_a_permit",
        "down: `agent43`, `node43`",
    ),
    mutation_case(
        "commitment-leave-to-start",
        "grayfin-agent/it",
        "link::a_coordinator_that_dies_half_way_leaves_the_host_up_and_learns_everything_later",
        "waited in vain for: the host is up",
    ),
    mutation_case(
        "commitment-unconfirmed",
        "grayfin/it",
        "confirmed::no_permit_is_given_without_confirmed_leadership",
        "a node went down without a confirmed lead",
    ),
    mutation_case(
        "s2-lost-promise-counts",
        "cores/coordinator",
        "rollouts::faults::no_node_stops_after_another_host_lost_its_promise_with_its_ledger",
        "never: halted",
    ),
    mutation_case(
        "s3-old-lock-goes-on",
        "cores/coordinator",
        "fencing::restored::a_rollout_of_before_is_ended_and_takes_nothing_down",
        "never: aborted",
    ),
    mutation_case(
        "s10-coordinators-know-best",
        "cores/coordinator",
        "rollouts::temporary::coordinators_that_were_put_back_take_over_what_host_agents_know",
        "never: every agent was told a newer version",
    ),
    mutation_case(
        "s9-leader-by-one",
        "cores/coordinator",
        "preflight::gates::leader_clear_counts_votes_of_all_configured_controllers",
        "leader-clear: Pass",
    ),
    mutation_case(
        "s12-anything-proves",
        "cores/coordinator",
        "preflight::proofs::an_upgrade_that_lacks_anything_is_no_proof",
        "not for an hour: ",
    ),
    mutation_case(
        "s12-restart-unnoticed",
        "cores/coordinator",
        "preflight::proofs::a_node_that_restarts_within_the_day_ends_the_proof_and_a_reboot_begins_the_day_anew",
        "restarted unexpectedly 3h 00m after the upgrade",
    ),
    mutation_case(
        "s12-proof-for-less",
        "cores/coordinator",
        "preflight::proofs::a_proof_counts_for_clusters_that_use_nothing_else_and_for_others_alone",
        "a proof for less counts",
    ),
    mutation_case(
        "s2-forgets-promise",
        "cores/agent",
        "fence::a_promise_closes_the_way_to_every_token_up_to_it",
        "the promise is not kept",
    ),
    mutation_case(
        "s2-takes-promised-token",
        "cores/agent",
        "fence::a_promise_closes_the_way_to_every_token_up_to_it",
        "was taken up",
    ),
    mutation_case(
        "s3-break-closes",
        "cores/coordinator",
        "operators::operator_commands::a_broken_lock_closes_nothing_and_its_host_blocks_until_it_is_up",
        "says(\"holds-closed\")",
    ),
    mutation_case(
        "s8-witness-unheard",
        "cores/coordinator",
        "fencing::witness::an_enrolment_proves_nothing_and_an_operators_act_does",
        "it may still be half-way",
    ),
    mutation_case(
        "s10-calls-of-before-are-fine",
        "cores/agent",
        "temporary::settings_count_as_restored_only_after_pending_calls_of_an_earlier_process",
        "left(&driver, asked(2, None))",
    ),
    mutation_case(
        "s3-reboot-unnoticed",
        "cores/agent",
        "restarts::an_undone_host_is_restarted_after_a_reboot_before_its_lock_closes",
        "its nodes are down, recorded or not",
    ),
    mutation_case(
        "s12-undo-after-first-start",
        "cores/agent",
        "sequence::abort_and_undo_turn_round_where_they_may_at_every_step",
        "undo at join",
    ),
    mutation_case(
        "commitment-abort-turns-late",
        "cores/agent",
        "sequence::abort_and_undo_turn_round_where_they_may_at_every_step",
        "abort at start",
    ),
    mutation_case(
        "commitment-abort-goes-on",
        "cores/agent",
        "sequence::abort_and_undo_turn_round_where_they_may_at_every_step",
        "abort at stage",
    ),
    mutation_case(
        "s4-capacity-unchecked",
        "cores/coordinator",
        "preflight::gates::partition_capacity_may_be_overridden_and_quorum_may_not",
        "partition-capacity: Pass",
    ),
    mutation_case(
        "s8-regrown-unnoticed",
        "cores/coordinator",
        "fencing::readmit::an_old_copy_that_grew_to_its_known_length_is_told_by_its_running_hash",
        "position 9",
    ),
    mutation_case(
        "s9-stale-is-fine",
        "cores/coordinator",
        "preflight::gates::gates_that_judge_by_facts_hold_when_these_are_missing_or_stale",
        "facts-fresh Pass",
    ),
    mutation_case(
        "s10-unpaid-is-fine",
        "cores/coordinator",
        "rollouts::temporary::no_next_host_and_no_success_while_one_controller_is_not_restored",
        "it is done too early",
    ),
    mutation_case(
        "commitment-pause-stops-host",
        "cores/coordinator",
        "operators::operator_commands::a_pause_lets_the_present_host_finish_and_takes_no_other",
        "never: db2 is Done",
    ),
    mutation_case(
        "s7-exit-unnoticed",
        "cores/coordinator",
        "new_version::stays_up::a_quick_restart_of_any_role_halts_a_paused_rollout_under_the_next_coordinator",
        "never: halted",
    ),
    mutation_case(
        "s7-serving-unchecked",
        "cores/coordinator",
        "new_version::serving::a_node_that_begins_to_fail_in_a_pause_halts_the_rollout",
        "never: halted",
    ),
    mutation_case(
        "s4-last-serving-stopped",
        "cores/coordinator",
        "repairs::override_scope::an_override_covers_all_if_it_lists_no_node_and_in_a_fleet",
        "never: it waits for LastServing",
    ),
    mutation_case(
        "s7-latency-unchecked",
        "cores/coordinator",
        "new_version::latency::a_slow_node_is_found_by_its_ping_if_the_old_nodes_read_its_replicas",
        "never: it waits for NodeSlow",
    ),
    mutation_case(
        "s7-writes-unchecked",
        "cores/coordinator",
        "new_version::writes::starting_again_halts_before_any_host_and_the_override_continues",
        "never: halted",
    ),
    mutation_case("s7-no-alarm", "cores/coordinator", FAILING_NODE, "NobodyIsWoken"),
    mutation_case("s7-no-probes", "cores/coordinator", FAILING_NODE, "SoakPasses"),
    mutation_case("s7-no-canary", "cores/coordinator", FAILING_NODE, "SoakPasses"),
    mutation_case("s7-soak-ignores-failures", "cores/coordinator", FAILING_NODE, "SoakPasses"),
    mutation_case(
        "s3-exit-ends-reboot-turn",
        "cores/coordinator",
        "rollouts::turns::a_turn_that_awaits_a_reboot_ends_with_another_boot_id_or_by_hand",
        "the turn ended before the reboot",
    ),
];
