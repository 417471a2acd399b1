//! Tells a host's machine from a copy of it. A cloned machine has the configuration, the
//! certificate and often the machine id of its original, so only its addresses differ.

use grayfin_proto::v1::Greeting;
use grayfin_types::{Code, text::join_names};

use crate::{
    config::AgentConfig, host::config_files::is_local_address,
    joining::request::discover_configured, terminal::CliError,
};

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Verdict {
    /// Also a host that has only moved to another address.
    Original,
    Copy,
    /// There are two machines, and nothing says which one came first.
    OneOfTwo,
}

/// What this machine has of an address at which the host has its nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Claim {
    None,
    /// A node runs here under it, though no interface has it: behind NAT, or on a fresh copy.
    RunningNode,
    Interface,
}

/// `claim` is the strongest one; `None` if the coordinators know no address.
const fn judge(claim: Option<Claim>, is_other_machine_connected: bool) -> Verdict {
    match (claim, is_other_machine_connected) {
        (Some(Claim::None), _) => Verdict::Copy,
        (Some(Claim::RunningNode) | None, true) => Verdict::OneOfTwo,
        (Some(Claim::Interface), _) | (Some(Claim::RunningNode) | None, false) => Verdict::Original,
    }
}

/// Refuses to speak for a host on a machine that may be a copy of it.
pub(super) fn ensure_original(settings: &AgentConfig, greeting: &Greeting) -> Result<(), CliError> {
    let is_other_boot = |own_id: String| !greeting.boot_id.is_empty() && greeting.boot_id != own_id;
    let is_other_machine_connected =
        greeting.duplicated || grayfin_proto::util::boot::boot_id().is_ok_and(is_other_boot);

    let host = &settings.host;
    let message = match judge(strongest_claim(settings, greeting), is_other_machine_connected) {
        Verdict::Original => return Ok(()),
        Verdict::Copy => format!(
            "this server is a copy of `{host}`, whose nodes are at {}. Nothing was changed. `sudo \
             grayfin-agent leave --alone` removes Grayfin here, and `{host}` stays. Then this \
             server can join under a name of its own",
            join_names(&greeting.addresses)
        ),
        Verdict::OneOfTwo => format!(
            "another server also runs a host agent as `{host}`: one is a copy of the other. \
             Nothing was changed. Type `sudo grayfin-agent leave --alone` on the copy"
        ),
    };
    Err(CliError { exit: 1, code: Some(Code::BadIdentity), message })
}

fn strongest_claim(settings: &AgentConfig, greeting: &Greeting) -> Option<Claim> {
    let installations = Vec::from_iter(discover_configured(settings).into_values().flatten());
    let local_nodes = || installations.iter().flat_map(|it| &it.local_nodes);
    let processes = || installations.iter().flat_map(|it| &it.running);

    let claim = |address: &String| {
        let mut nodes = local_nodes().filter(|node| node.address == *address).peekable();
        // A machine has many addresses, all of 127.0.0.0/8 among them, so its nodes must use this
        // one. DolphinDB may be uninstalled already, though.
        let is_in_use = nodes.peek().is_some() || local_nodes().next().is_none();
        if is_in_use && is_local_address(address) == Some(true) {
            Claim::Interface
        } else if nodes.any(|node| processes().any(|it| it.alias.as_ref() == Some(&node.alias))) {
            Claim::RunningNode
        } else {
            Claim::None
        }
    };
    greeting.addresses.iter().map(claim).max()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_machine_that_is_shown_to_be_the_host_or_has_no_rival_speaks_for_it() {
        for (claim, alone, beside_another) in [
            (Some(Claim::Interface), Verdict::Original, Verdict::Original),
            (Some(Claim::RunningNode), Verdict::Original, Verdict::OneOfTwo),
            (Some(Claim::None), Verdict::Copy, Verdict::Copy),
            // The host has moved, so no address of its join is confirmed.
            (None, Verdict::Original, Verdict::OneOfTwo),
        ] {
            assert_eq!([false, true].map(|it| judge(claim, it)), [alone, beside_another]);
        }
    }
}
