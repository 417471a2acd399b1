//! Compares the coordinator's wall clock with those that the hosts report.

use grayfin_types::{
    ClusterId, Code, HostId,
    reason::Reason,
    text::{format_duration, pluralize},
};

use crate::{state::State, view::View};

/// A smaller skew is neither shown nor acted on. Facts may be seconds on their way.
const SKEW_MIN_MS: u64 = 120_000;

/// A step of the wall clock by this much is a jump.
pub const JUMP_MIN_MS: u64 = 5_000;

/// Returns by how much a host's clock is ahead of the coordinator's; `None` if its agent does not
/// report it.
fn skew_ms(view: &View, host: &HostId) -> Option<i64> {
    let facts = view.hosts.get(host)?.facts.values().max_by_key(|facts| facts.at_ms)?;
    let host_offset = facts.value.agent_status.wall_ms?.checked_signed_diff(facts.at_ms)?;
    let coordinator_offset = view.fleet.wall_ms.checked_signed_diff(view.fleet.wall_read_ms)?;
    host_offset.checked_sub(coordinator_offset).filter(|_| view.fleet.wall_ms != 0)
}

/// Converts a time of the coordinator's wall clock to that of a host.
pub(crate) fn host_time_ms(view: &View, host: &HostId, at_ms: u64) -> u64 {
    at_ms.saturating_add_signed(skew_ms(view, host).unwrap_or(0))
}

const fn is_large(skew_ms: i64) -> bool {
    skew_ms.unsigned_abs() >= SKEW_MIN_MS
}

/// In whole minutes, so that the text stays the same from one probe to the next.
fn describe(skew_ms: i64) -> String {
    let minutes = skew_ms.unsigned_abs().saturating_add(30_000) / 60_000;
    let time = format_duration(minutes.saturating_mul(60_000));
    if skew_ms > 0 {
        format!("{time} ahead of the coordinator's")
    } else {
        format!("{time} behind the coordinator's")
    }
}

/// Describes a host's clock, if it differs by minutes.
pub(crate) fn host_skew(view: &View, host: &HostId) -> Option<String> {
    let skew_ms = skew_ms(view, host).filter(|it| is_large(*it))?;
    Some(format!("its clock is {}", describe(skew_ms)))
}

/// The skews of the hosts that report their time.
fn skews(state: &State, view: &View, cluster: &ClusterId) -> Vec<i64> {
    state.hosts_of(cluster).filter_map(|it| skew_ms(view, &it.host)).collect()
}

/// Describes skews by their median.
fn describe_all(mut skews: Vec<i64>) -> Option<String> {
    skews.sort_unstable();
    let hosts = pluralize(skews.len(), "host");
    let skew = describe(*skews.get(skews.len() / 2)?);
    Some(format!("on {hosts} the clock is {skew}"))
}

/// Describes the clocks of a cluster that differ by minutes, if there are any.
pub(crate) fn cluster_skew(state: &State, view: &View, cluster: &ClusterId) -> Option<String> {
    describe_all(skews(state, view, cluster).into_iter().filter(|it| is_large(*it)).collect())
}

/// Returns a reason if most hosts' clocks disagree with the coordinator's on whether a host may be
/// stopped now. `is_open` answers that for a given time. Only hosts that report their time count.
pub(crate) fn disagreement(
    state: &State,
    view: &View,
    cluster: &ClusterId,
    is_open: impl Fn(u64) -> bool,
) -> Option<Reason> {
    let now_ms = view.fleet.wall_ms;
    let mut skews = skews(state, view, cluster);
    let host_count = skews.len();
    let is_open_locally = is_open(now_ms);
    skews.retain(|skew| {
        is_large(*skew) && is_open(now_ms.saturating_add_signed(*skew)) != is_open_locally
    });
    if skews.len().saturating_mul(2) <= host_count {
        return None;
    }

    let clocks = describe_all(skews)?;
    let evidence = if is_open_locally {
        format!("{clocks}: by their time no host may be stopped now, by the coordinator's it may")
    } else {
        format!(
            "{clocks}: by their time a host may be stopped now, by the coordinator's it may not"
        )
    };
    let remedy = "compare `date -u` on the hosts and on the leader in `grayfin coordinators`, and \
                  set the wrong clock; the rollout then continues";
    Some(Reason::new(Code::ClockSkew, cluster.as_str(), evidence, remedy))
}
