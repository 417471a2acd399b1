//! A name is not a cluster: a host knows its cluster by the DolphinDB controllers.

use std::{
    collections::BTreeSet,
    net::{SocketAddr, ToSocketAddrs},
};

use grayfin_proto::v1::KnownCluster;
use grayfin_types::{ClusterId, Code, text::join_names};

use crate::terminal::{CliError, Prompter, confirm_default_no};

pub(super) fn shares_controller(controllers: &BTreeSet<String>, cluster: &KnownCluster) -> bool {
    identifying(&cluster.controllers)
        .any(|theirs| controllers.iter().any(|ours| is_same_controller(ours, theirs)))
}

/// Fails if `name` belongs to a known cluster that shares no controller with this host's cluster.
/// Passes if the controllers of either side are unknown.
pub(super) fn ensure_same_cluster(
    name: &ClusterId,
    controllers: &BTreeSet<String>,
    clusters: &[KnownCluster],
) -> Result<(), CliError> {
    let Some(cluster) = clusters.iter().find(|it| it.name == name.as_str()) else { return Ok(()) };
    let ours = join_names(identifying(controllers));
    let theirs = join_names(identifying(&cluster.controllers));
    if ours.is_empty() || theirs.is_empty() || shares_controller(controllers, cluster) {
        return Ok(());
    }

    let message = format!(
        "`{name}` is another cluster: it has the DolphinDB controllers `{theirs}`, and this host \
         has `{ours}`. Nothing was changed. Give this cluster a name of its own. Only if it is \
         the same one under other addresses, add `--same-cluster`"
    );
    Err(CliError { exit: 1, code: Some(Code::JoinRefused), message })
}

/// Says what a changed name loses. A script is only warned.
pub(super) fn confirm_rename(
    warnings: &[String],
    prompter: &mut impl Prompter,
) -> Result<(), CliError> {
    warnings.iter().for_each(|warning| prompter.print(warning));
    if warnings.is_empty()
        || !prompter.is_interactive()
        || confirm_default_no(prompter, "Join under the new name?")?
    {
        return Ok(());
    }
    Err(CliError { exit: 1, code: None, message: "nothing was changed".to_owned() })
}

fn identifying<'a>(
    controllers: impl IntoIterator<Item = &'a String>,
) -> impl Iterator<Item = &'a String> {
    controllers.into_iter().filter(|it| !is_example_controller(it))
}

/// Whether a controller, as `host:port:alias`, is that of the vendor's example files. Any machine
/// may have one, so it does not identify a cluster.
fn is_example_controller(controller: &str) -> bool {
    let address = controller.split(':').next().unwrap_or_default();
    address.eq_ignore_ascii_case("localhost") || address == "127.0.0.1"
}

/// Whether two controllers, as `host:port:alias`, are the same. `agent.cfg` may have a host name
/// where `cluster.nodes` has an IP address.
fn is_same_controller(first: &str, second: &str) -> bool {
    let parts = first.rsplit_once(':').zip(second.rsplit_once(':'));
    first == second
        || parts.is_some_and(|((address, alias), (other_address, other_alias))| {
            alias == other_alias
                && !resolve_non_loopback(address).is_disjoint(&resolve_non_loopback(other_address))
        })
}

/// Resolves `host:port`, without loopback addresses: a machine may resolve its own name to one,
/// which means a different machine elsewhere.
fn resolve_non_loopback(address: &str) -> BTreeSet<SocketAddr> {
    let addresses = address.to_socket_addrs().into_iter().flatten();
    addresses.filter(|socket_address| !socket_address.ip().is_loopback()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_is_refused_only_if_both_sides_are_known_and_share_no_controller() {
        let (first, second, copy) =
            ("127.0.1.1:8920:ctl1", "127.0.1.2:8920:ctl2", "127.0.2.1:8920:ctl1");
        let example = "localhost:8900:controller8900";
        for (ours, theirs, is_refused) in [
            (&[copy][..], &[first, second][..], true),
            (&[second], &[first, second], false),
            (&[], &[first], false),
            (&[copy], &[], false),
            (&[example], &[first], false),
            (&[copy, example], &[first, example], true),
        ] {
            let controllers = theirs.iter().map(ToString::to_string).collect();
            let known =
                [KnownCluster { name: "trade".to_owned(), controllers, joined: Vec::new() }];
            let own = ours.iter().map(ToString::to_string).collect();

            let result = ensure_same_cluster(&"trade".parse().unwrap(), &own, &known);
            assert_eq!(result.is_err(), is_refused, "{ours:?} {theirs:?}");
            assert!(ensure_same_cluster(&"test".parse().unwrap(), &own, &known).is_ok());
        }
    }
}
