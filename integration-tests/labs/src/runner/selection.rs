//! Selects the labs to run.

use anyhow::ensure;

use super::ignored::IgnoredTests;

/// It runs with the shipped timers, and mostly waits for them. So it needs no processor of its own.
pub(super) const IDLE_LAB: &str =
    "first_hour::the_lines_of_the_first_page_lead_to_the_first_rollout";

/// The labs that `.ci/run` runs before each change lands: those that show most for their time, and one for each headline
/// of the README. They need nothing but the package index. The shortest come last, so that parallel runs end together.
const CI_LABS: &[&str] = &[
    IDLE_LAB,
    "fleets::a_new_version_that_does_not_start_in_the_first_wave_reaches_no_other_cluster",
    "guards::guards_turn_back_when_others_die_and_a_host_that_is_down_comes_up_alone",
    "faults::cut_off_with_a_host_down_its_agent_brings_it_up_alone",
    "locks::a_broken_lock_and_a_lost_ledger_hold_everything_until_their_way_out_is_taken",
    "other_tools::tools_take_turns_and_a_turn_ends_by_proof",
    "repair::one_command_brings_the_last_host_back_while_the_official_client_writes",
    "long_running_site::one_preflight_and_one_start_upgrade_the_site_while_the_official_client_writes",
    "units::a_service_manager_starts_nothing_while_a_host_is_worked_on_not_even_after_a_reboot",
    "api::the_python_example_upgrades_and_gets_every_event_once_although_the_leader_is_killed",
    "disks::disks_that_fail_in_the_middle_turn_the_host_back_until_they_are_mended",
    "coordinators::the_leader_killed_in_the_middle_of_a_host_is_replaced_and_the_rollout_ends",
    "site_check::a_query_that_fails_in_the_new_version_halts_after_one_host",
    "topologies::the_sites_upgrade_script_is_driven_through_its_traps",
    "bad_versions::a_node_that_crashes_halts_the_rollout_however_quickly_it_is_back",
    "waiting::an_abort_brings_the_host_back_before_the_upgrade_and_forward_after_the_first_start",
    "packages::two_plugin_archives_are_asked_for_added_and_installed_with_the_server",
    "refusals::unsafe_rollouts_are_refused_before_any_stop",
];

/// The part that CI runs.
pub(super) const CI_PART: &str = "gate";

/// Chooses from all labs; a name that chooses nothing is an error that lists the parts.
pub(super) fn choose(all: &[String], part: Option<&str>) -> anyhow::Result<Vec<String>> {
    let missing: Vec<&&str> =
        CI_LABS.iter().filter(|name| !all.iter().any(|lab| lab == **name)).collect();
    ensure!(missing.is_empty(), "CI names labs that do not exist: {missing:?}");
    if part == Some(CI_PART) {
        return Ok(CI_LABS.iter().map(|name| (*name).to_owned()).collect());
    }
    let wanted = |name: &str| match part {
        None => !CI_LABS.contains(&name),
        Some(part) => name == part || part_of(name) == part,
    };
    let chosen: Vec<String> = all.iter().filter(|name| wanted(name)).cloned().collect();
    let mut parts: Vec<&str> = all.iter().map(|name| part_of(name)).collect();
    parts.dedup();
    let part = part.unwrap_or_default();
    let others = IgnoredTests::ALL.map(IgnoredTests::name).join(", ");
    let parts = parts.join(", ");
    ensure!(!chosen.is_empty(), "there is no part `{part}`: {CI_PART}, {others}, {parts}");
    Ok(chosen)
}

fn part_of(name: &str) -> &str {
    name.split("::").next().unwrap_or(name)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn all() -> Vec<String> {
        let mut all: Vec<String> = CI_LABS.iter().map(|name| (*name).to_owned()).collect();
        all.extend(["cuts::one", "cuts::two", "guards::more"].map(str::to_owned));
        all.sort();
        all
    }

    #[test]
    fn ci_and_the_suite_are_all_labs_and_share_none() {
        let rest = choose(&all(), None).unwrap();
        assert_eq!(rest, ["cuts::one", "cuts::two", "guards::more"]);
        let gate = choose(&all(), Some("gate")).unwrap();
        assert_eq!(gate.len() + rest.len(), all().len());
        assert!(gate.iter().all(|name| !rest.contains(name)));
    }

    #[test]
    fn a_part_is_chosen_whole_and_a_wrong_one_is_told() {
        assert_eq!(choose(&all(), Some("cuts")).unwrap(), ["cuts::one", "cuts::two"]);
        assert_eq!(choose(&all(), Some("guards")).unwrap().len(), 2);
        assert_eq!(choose(&all(), Some("cuts::two")).unwrap(), ["cuts::two"]);
        let error = choose(&all(), Some("cut")).unwrap_err().to_string();
        assert!(
            error.starts_with("there is no part `cut`: gate, root, fresh, reboot, api,"),
            "{error}"
        );
    }
}
