//! Whether a node would get its address and its port again.

use std::{
    collections::BTreeSet,
    fs::{self, File},
    io::{BufRead, BufReader, ErrorKind},
    net::{IpAddr, UdpSocket},
    ops::RangeInclusive,
};

use grayfin_types::{
    Code,
    host::{NodeSpec, Problem},
};
use procfs_core::net::{TcpNetEntry, TcpState};

pub(crate) use crate::host::ports::socket_inodes;
use crate::{
    checks::{ResolvedName, StartChecks},
    host::{RunningNode, ports::tcp_sockets},
    process::{self, installation::describe},
};

// Checks that no other process listens on a port that a node needs at startup.
//
// A node that listens on its port proves that it can. One whose port was changed since it started,
// or whose listener was closed, does not: another process may have the port by now.

/// The buffer size, so that a socket table is read line by line. To fill a larger buffer the kernel
/// scans every slot for a possible connection, which takes milliseconds on a machine with much
/// memory.
const LINE_BYTES: usize = 128;

/// A listening TCP socket.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Listener {
    pub(super) address: IpAddr,
    pub(super) port: u16,
    pub(super) inode: u64,
}

/// All listeners on this host, as its nodes see them: they share a network namespace.
pub(super) fn all_listeners(nodes: &[RunningNode]) -> Vec<Listener> {
    let Some(first) = nodes.first() else { return Vec::new() };
    let read = |name: &str| {
        let file = File::open(process::proc_path(first.process.pid, name)).ok()?;
        Some(parse_listeners(BufReader::with_capacity(LINE_BYTES, file)))
    };
    // Skip an empty IPv6 table: the kernel would scan all of it for a first entry.
    let counts = fs::read_to_string(process::proc_path(first.process.pid, "net/sockstat6"));
    let is_ipv6_unused =
        counts.is_ok_and(|counts| counts.lines().any(|line| line == "TCP6: inuse 0"));
    let tables = ["net/tcp"].into_iter().chain((!is_ipv6_unused).then_some("net/tcp6"));
    tables.filter_map(read).flatten().collect()
}

/// Reports another program that listens on the node's port.
pub(super) fn check_port(node: &RunningNode, listeners: &[Listener]) -> Option<Problem> {
    let pid = node.process.pid;
    let spec = &node.source.spec;
    let on_port: Vec<&Listener> = listeners.iter().filter(|it| it.port == spec.port).collect();
    // If the node's sockets cannot be read, the listener may well be the node.
    let node_inodes = if on_port.is_empty() { Vec::new() } else { socket_inodes(pid)? };
    if on_port.iter().any(|it| node_inodes.contains(&it.inode)) {
        return None;
    }

    let conflict = on_port.into_iter().find(|it| is_conflicting(it, spec))?;
    let mut pids = process::pids().unwrap_or_default().into_iter();
    let owns_socket =
        |pid: &u32| socket_inodes(*pid).is_some_and(|inodes| inodes.contains(&conflict.inode));
    let owner = pids.find(owns_socket).map_or_else(|| "another program".to_owned(), describe);
    let detail = format!(
        "{owner} listens there, and `{}`, whose port it is, could not start again: end it, or \
         give it another port",
        node.alias(),
    );
    let subject = format!("port {}", spec.port);
    Some(Problem { code: Code::MayNotRestart, subject, detail })
}

/// Whether `listener` would keep the node from binding. A host may have several addresses.
pub(super) fn is_conflicting(listener: &Listener, spec: &NodeSpec) -> bool {
    listener.address.is_unspecified()
        || spec.address.parse::<IpAddr>().is_ok_and(|address| address == listener.address)
}

/// Reads the listening sockets of `/proc/net/tcp` or `tcp6`. They come first: a busy server has a
/// hundred thousand connections after them, and the kernel generates each line on read.
pub(super) fn parse_listeners(table: impl BufRead) -> Vec<Listener> {
    // Before Linux 4.4, half-open connections are listed among the listeners.
    let sockets = tcp_sockets(table).filter(|it| it.state != TcpState::SynRecv);
    let listener = |socket: TcpNetEntry| Listener {
        address: socket.local_address.ip().to_canonical(),
        port: socket.local_address.port(),
        inode: socket.inode,
    };
    sockets.take_while(|it| it.state == TcpState::Listen).map(listener).collect()
}

// Checks whether an outgoing connection may take a node's port while the node is down.
//
// The kernel gives each connection a port from the ephemeral range. Most nodes have ports below it.

const RANGE: &str = "/proc/sys/net/ipv4/ip_local_port_range";
const RESERVED: &str = "/proc/sys/net/ipv4/ip_local_reserved_ports";
/// The file that persists the setting across reboots.
const FILE: &str = "/etc/sysctl.d/90-reserved-ports.conf";

pub(super) fn check_ephemeral_ports(nodes: &[RunningNode]) -> Option<Problem> {
    let read = |file: &str| fs::read_to_string(file).ok();
    let ports = nodes.iter().map(|node| node.source.spec.port).collect();
    unreserved_ports_problem(ports, &read(RANGE)?, read(RESERVED)?.trim())
}

/// Reports ports that are in the kernel's ephemeral `range` and are not `reserved`.
fn unreserved_ports_problem(mut ports: Vec<u16>, range: &str, reserved: &str) -> Option<Problem> {
    let mut bounds = range.split_ascii_whitespace().flat_map(str::parse::<u16>);
    let ephemeral = bounds.next()?..=bounds.next()?;
    let reserved_ranges = parse_port_ranges(reserved);
    ports.retain(|port| {
        ephemeral.contains(port) && !reserved_ranges.iter().any(|range| range.contains(port))
    });
    ports.sort_unstable();
    ports.dedup();
    if ports.is_empty() {
        return None;
    }

    let unreserved = format_port_ranges(&ports);
    // The new value replaces the old one, so it must repeat the ports that are reserved already.
    let new_setting =
        [reserved, &unreserved].into_iter().filter(|part| !part.is_empty()).collect::<Vec<_>>();
    let detail = format!(
        "while a node is down, the kernel may give its port to an outgoing connection of any \
         program, and the node could not start before that ends. Reserve them: `echo \
         net.ipv4.ip_local_reserved_ports={} > {FILE} && sysctl -p {FILE}`",
        new_setting.join(",")
    );
    Some(Problem { code: Code::StartAtRisk, subject: format!("port {unreserved}"), detail })
}

/// Parses `8920-8922,9000`.
fn parse_port_ranges(text: &str) -> Vec<RangeInclusive<u16>> {
    let range = |part: &str| {
        let (first, last) = part.split_once('-').unwrap_or((part, part));
        Some(first.trim().parse().ok()?..=last.trim().parse().ok()?)
    };
    text.split(',').filter_map(range).collect()
}

/// Formats sorted ports as `8920-8922,9000`.
fn format_port_ranges(ports: &[u16]) -> String {
    let runs = ports.chunk_by(|port, next| port.checked_add(1) == Some(*next));
    let run = |run: &[u16]| match run {
        [first, .., last] => format!("{first}-{last}"),
        single => single.iter().map(u16::to_string).collect(),
    };
    runs.map(run).collect::<Vec<String>>().join(",")
}

/// Checks that a node's host name still resolves to the address that it listens on, and that this
/// machine still has that address.
///
/// A process keeps listening on the address that its name resolved to at startup, and old
/// connections stay open: neither shows that `/etc/hosts` has changed since.
pub(super) fn check_address(
    node: &RunningNode,
    listeners: &[Listener],
    checks: &StartChecks,
) -> Vec<Problem> {
    let spec = &node.source.spec;
    let on_port: Vec<&Listener> = listeners.iter().filter(|it| it.port == spec.port).collect();
    let inodes = if on_port.is_empty() { None } else { socket_inodes(node.process.pid) };
    let inodes = inodes.unwrap_or_default();
    let addresses =
        on_port.into_iter().filter(|it| inodes.contains(&it.inode)).map(|it| it.address);
    let addresses: BTreeSet<IpAddr> = addresses.collect();

    let address_problems =
        addresses.iter().filter(|address| is_address_gone(**address)).map(|address| {
            let detail = format!(
                "`{}` listens there, and this machine does not have the address any more: the \
                 node could not start again. Give it back to the network card (`ip address`), or \
                 correct the node's address",
                node.alias()
            );
            Problem { code: Code::MayNotRestart, subject: address.to_string(), detail }
        });
    let name_problem = checks
        .names
        .get(&spec.address)
        .and_then(|resolution| check_resolution(node, resolution, &addresses));
    address_problems.chain(name_problem).collect()
}

/// Checks that the node's name still resolves to an address that it listens on.
fn check_resolution(
    node: &RunningNode,
    resolution: &ResolvedName,
    bound_addresses: &BTreeSet<IpAddr>,
) -> Option<Problem> {
    let name = &node.source.spec.address;
    let alias = node.alias();
    let addresses = match resolution {
        ResolvedName::Here(addresses) => addresses,
        ResolvedName::Nowhere(why) => {
            return Some(resolution_problem(
                name,
                format!("`{alias}` has this name, which leads nowhere now: {why}"),
            ));
        }
        ResolvedName::Unknown => return Some(lookup_timeout_problem(name)),
    };

    // A wildcard listener is reachable on whichever address the name resolves to.
    let is_reachable = bound_addresses.is_empty()
        || bound_addresses
            .iter()
            .any(|address| address.is_unspecified() || addresses.contains(address));
    (!is_reachable).then(|| {
        let detail = format!(
            "it is {} now, and `{alias}` listens on {}: after a restart the others would not find \
             it",
            format_addresses(addresses),
            format_addresses(bound_addresses)
        );
        resolution_problem(name, detail)
    })
}

/// Checks the names of other hosts' controllers, which a node resolves at startup.
pub(super) fn check_peer_names(checks: &StartChecks) -> Vec<Problem> {
    let problems = checks.others.iter().filter_map(|spec| {
        let name = &spec.address;
        let alias = &spec.alias;
        let why = match checks.names.get(name)? {
            ResolvedName::Here(addresses) if addresses.iter().all(IpAddr::is_loopback) => {
                format!("it is {} now, this machine itself", format_addresses(addresses))
            }
            ResolvedName::Here(_) => return None,
            ResolvedName::Nowhere(why) => format!("it leads nowhere now: {why}"),
            ResolvedName::Unknown => return Some(lookup_timeout_problem(name)),
        };
        let detail = format!(
            "{why}. The nodes of this host would not find `{alias}`, on another host, after a \
             restart"
        );
        Some(resolution_problem(name, detail))
    });
    problems.collect()
}

fn resolution_problem(name: &str, why: String) -> Problem {
    let detail = format!(
        "{why}. Correct `/etc/hosts` or the DNS server: `getent ahosts {name}` shows what it means"
    );
    Problem { code: Code::MayNotRestart, subject: name.to_owned(), detail }
}

fn lookup_timeout_problem(name: &str) -> Problem {
    let detail = "nobody said in time what this name means: see whether the DNS servers in \
                  /etc/resolv.conf answer";
    Problem { code: Code::FactUnknown, subject: name.to_owned(), detail: detail.to_owned() }
}

fn format_addresses<'a>(addresses: impl IntoIterator<Item = &'a IpAddr>) -> String {
    let unique: BTreeSet<String> = addresses.into_iter().map(ToString::to_string).collect();
    unique.into_iter().collect::<Vec<_>>().join(", ")
}

/// Whether the address can no longer be bound. Tests with an ephemeral port, which is released
/// immediately.
fn is_address_gone(address: IpAddr) -> bool {
    UdpSocket::bind((address, 0)).is_err_and(|error| error.kind() == ErrorKind::AddrNotAvailable)
}

#[cfg(test)]
mod tests {
    use std::{collections::BTreeMap, net::TcpListener, path::PathBuf};

    use grayfin_types::ids::NodeRole;

    use super::*;
    use crate::host::{config_files::NodeAddress, state_dirs::NodeSource};

    #[test]
    fn ports_that_the_kernel_may_give_away_are_named_with_the_setting_to_type() {
        let usual = "32768\t60999\n";
        assert_eq!(unreserved_ports_problem(vec![8920, 8921], usual, ""), None);
        let wide = "1024 65535";
        let found = unreserved_ports_problem(vec![8922, 8920, 8921, 8930], wide, "").unwrap();
        assert_eq!(found.subject, "port 8920-8922,8930");
        assert!(found.detail.contains("ip_local_reserved_ports=8920-8922,8930 >"), "{found:?}");
        let found = unreserved_ports_problem(vec![8920, 8921], wide, "8000,8900-8920").unwrap();
        assert_eq!(found.subject, "port 8921");
        assert!(found.detail.contains("reserved_ports=8000,8900-8920,8921 >"), "{found:?}");
        assert_eq!(unreserved_ports_problem(vec![8920, 8921], wide, "8900-8999"), None);
        assert_eq!(unreserved_ports_problem(vec![8920], "", ""), None, "nothing is known");
    }

    /// A node with this name, "run" by this very process.
    fn node(name: &str, port: u16) -> RunningNode {
        let spec =
            NodeAddress::parse(&format!("{name}:{port}:c1")).unwrap().to_spec(NodeRole::Controller);
        let source = NodeSource { spec, home: PathBuf::from("/"), config: BTreeMap::new() };
        let process = process::identify(std::process::id()).unwrap().unwrap();
        RunningNode { source, process, unit: None }
    }

    fn asked(name: &str, place: ResolvedName) -> StartChecks {
        StartChecks { names: [(name.to_owned(), place)].into(), ..StartChecks::default() }
    }

    fn here(address: &str) -> ResolvedName {
        ResolvedName::Here(vec![address.parse().unwrap()])
    }

    #[test]
    fn a_name_is_compared_with_where_its_node_listens() {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let node = node("db1", listener.local_addr().unwrap().port());
        let all = all_listeners(std::slice::from_ref(&node));
        let found = |place: ResolvedName| -> Vec<(Code, String)> {
            let found = check_address(&node, &all, &asked("db1", place));
            found.into_iter().map(|it| (it.code, it.detail)).collect()
        };
        assert_eq!(found(here("127.0.0.1")), []);
        let [(Code::MayNotRestart, why)] = &found(here("127.0.1.1"))[..] else { panic!() };
        assert!(why.starts_with("it is 127.0.1.1 now, and `c1` listens on 127.0.0.1"), "{why}");
        let [(Code::MayNotRestart, why)] = &found(ResolvedName::Nowhere("gone".to_owned()))[..]
        else {
            panic!()
        };
        assert!(why.contains("leads nowhere now: gone"), "{why}");
        assert_eq!(found(ResolvedName::Unknown)[0].0, Code::FactUnknown);
    }

    #[test]
    fn a_node_on_all_addresses_is_found_by_any_of_them() {
        let listener = TcpListener::bind("0.0.0.0:0").unwrap();
        let node = node("db1", listener.local_addr().unwrap().port());
        let all = all_listeners(std::slice::from_ref(&node));
        assert_eq!(check_address(&node, &all, &asked("db1", here("127.0.1.1"))), []);
    }

    #[test]
    fn a_controller_elsewhere_has_to_be_found_by_its_name() {
        let other = NodeAddress::parse("db2:1:c2").unwrap().to_spec(NodeRole::Controller);
        let found = |place: ResolvedName| {
            let asked = StartChecks { others: vec![other.clone()], ..asked("db2", place) };
            check_peer_names(&asked).into_iter().map(|it| it.detail).collect::<String>()
        };
        assert_eq!(found(here("10.0.0.2")), "");
        assert!(found(here("127.0.1.1")).contains("this machine itself"));
        assert!(found(ResolvedName::Nowhere("gone".to_owned())).contains("would not find `c2`"));
    }

    #[test]
    fn an_address_that_the_machine_has_lost_is_found() {
        assert!(!is_address_gone("127.0.0.1".parse().unwrap()));
        // For documentation alone: no machine has it.
        assert!(is_address_gone("192.0.2.1".parse().unwrap()));
    }
}
