//! Whether somebody else listens where a node has to when it starts.
//!
//! A node that listens on its port proves that it can. One whose port was changed since it started, or whose
//! listener was closed, does not: by now the port may be another program's.

use std::fs::{self, File};
use std::io::{BufRead, BufReader};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use grayfin_types::{
    Code,
    facts::{NodeSpec, Problem},
};

use super::Running;
use crate::process::{family::describe, procfs};

/// The state of a socket that takes connections, in `/proc/net/tcp`.
const LISTENS: &str = "0A";
/// That of a connection which is being opened. Before Linux 4.4 they stand among the sockets that take them.
const OPENS: &str = "03";
/// A table is read line by line. To fill more, the kernel searches the place of every connection that it could have,
/// which takes milliseconds on a machine with much memory.
const LINE_BYTES: usize = 128;

/// A socket that takes connections.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Listener {
    pub(super) address: IpAddr,
    pub(super) port: u16,
    pub(super) inode: u64,
}

/// Everything that listens on this host, as its nodes see it: they share a network.
pub(super) fn all_listeners(nodes: &[Running]) -> Vec<Listener> {
    let Some(first) = nodes.first() else { return Vec::new() };
    let read = |name: &str| {
        let file = File::open(procfs::path_of(first.process.pid, name)).ok()?;
        Some(listeners(BufReader::with_capacity(LINE_BYTES, file)))
    };
    // The kernel would search its whole table for a first one.
    let counts = fs::read_to_string(procfs::path_of(first.process.pid, "net/sockstat6"));
    let has_none = counts.is_ok_and(|counts| counts.lines().any(|line| line == "TCP6: inuse 0"));
    let tables = ["net/tcp"].into_iter().chain((!has_none).then_some("net/tcp6"));
    tables.filter_map(read).flatten().collect()
}

pub(super) fn problems(node: &Running, all: &[Listener]) -> Option<Problem> {
    let (pid, spec) = (node.process.pid, &node.source.spec);
    let on_port: Vec<&Listener> = all.iter().filter(|it| it.port == spec.port).collect();
    // If they cannot be seen, what listens may well be the node.
    let own = if on_port.is_empty() { Vec::new() } else { sockets_of(pid)? };
    if on_port.iter().any(|it| own.contains(&it.inode)) {
        return None;
    }
    let other = on_port.into_iter().find(|it| is_in_the_way(it, spec))?;
    let mut whose = procfs::pids().unwrap_or_default().into_iter();
    let has_it = |pid: &u32| sockets_of(*pid).is_some_and(|all| all.contains(&other.inode));
    let whose = whose.find(has_it).map_or_else(|| "another program".to_owned(), describe);
    let detail = format!(
        "{whose} listens there, and `{}`, whose port it is, could not start again: end it, or give it another \
         port",
        node.alias(),
    );
    let subject = format!("port {}", spec.port);
    Some(Problem { code: Code::MayNotRestart, subject, detail })
}

/// Tells whether a node could not listen beside it. A host may have several addresses.
pub(super) fn is_in_the_way(other: &Listener, spec: &NodeSpec) -> bool {
    other.address.is_unspecified()
        || spec.address.parse::<IpAddr>().is_ok_and(|own| own == other.address)
}

/// Reads the listening sockets of `/proc/net/tcp` or `tcp6`. They come first: a busy server has a hundred
/// thousand connections behind them, and the kernel makes each line when it is read.
pub(super) fn listeners(table: impl BufRead) -> Vec<Listener> {
    let opens = |line: &String| line.split_ascii_whitespace().nth(3) == Some(OPENS);
    let one = |line: &str| {
        let fields: Vec<&str> = line.split_ascii_whitespace().collect();
        let (address, port) = fields.get(1)?.split_once(':')?;
        let listener = Listener {
            address: address_of(address)?,
            port: u16::from_str_radix(port, 16).ok()?,
            inode: fields.get(9)?.parse().ok()?,
        };
        (*fields.get(3)? == LISTENS).then_some(listener)
    };
    let lines = table.lines().map_while(Result::ok).skip(1);
    lines.filter(|line| !opens(line)).map_while(|line| one(&line)).collect()
}

/// The kernel writes addresses as numbers of 32 bits in the machine's own order.
pub(crate) fn address_of(hex: &str) -> Option<IpAddr> {
    let word = |at: usize| {
        let number = u32::from_str_radix(hex.get(at..at + 8)?, 16).ok()?;
        Some(number.to_ne_bytes())
    };
    if hex.len() == 8 {
        return Some(Ipv4Addr::from(word(0)?).into());
    }
    let words = [word(0)?, word(8)?, word(16)?, word(24)?];
    let bytes: [u8; 16] = words.concat().try_into().ok()?;
    let address = Ipv6Addr::from(bytes);
    Some(address.to_ipv4_mapped().map_or(IpAddr::V6(address), IpAddr::V4))
}

/// The sockets that a process has open; none if it does not show them to us.
pub(crate) fn sockets_of(pid: u32) -> Option<Vec<u64>> {
    let entries = fs::read_dir(procfs::path_of(pid, "fd")).ok()?;
    let links = entries.flatten().filter_map(|entry| fs::read_link(entry.path()).ok());
    let inode = |link: std::path::PathBuf| {
        link.to_str()?.strip_prefix("socket:[")?.strip_suffix(']')?.parse().ok()
    };
    Some(links.filter_map(inode).collect())
}
