//! The sockets of a process, as the kernel shows them.

use std::{
    fs::{self, File},
    io::{BufRead, BufReader},
};

use procfs_core::{
    ExplicitSystemInfo, FromBufReadSI,
    net::{TcpNetEntries, TcpNetEntry, TcpState},
};

use crate::process;

/// Parses `/proc/net/tcp` or `tcp6` lazily: a busy server has a hundred thousand lines, which the
/// kernel generates as they are read.
pub(crate) fn tcp_sockets(table: impl BufRead) -> impl Iterator<Item = TcpNetEntry> {
    // Only the byte order is used.
    let system = ExplicitSystemInfo {
        boot_time_secs: 0,
        ticks_per_second: 0,
        page_size: 0,
        is_little_endian: cfg!(target_endian = "little"),
    };
    table.lines().map_while(Result::ok).skip(1).filter_map(move |line| {
        // The parser skips a header.
        let table = ["", &line].join("\n");
        TcpNetEntries::from_buf_read(table.as_bytes(), &system).ok()?.0.pop()
    })
}

/// The inodes of a process's open sockets; `None` if they cannot be listed.
pub(crate) fn socket_inodes(pid: u32) -> Option<Vec<u64>> {
    let entries = fs::read_dir(process::proc_path(pid, "fd")).ok()?;
    let links = entries.flatten().filter_map(|entry| fs::read_link(entry.path()).ok());
    let inode = |link: std::path::PathBuf| {
        link.to_str()?.strip_prefix("socket:[")?.strip_suffix(']')?.parse().ok()
    };
    Some(links.filter_map(inode).collect())
}

/// The TCP ports on which a process listens.
pub(super) fn listening_ports(pid: u32) -> Vec<u16> {
    let inodes = socket_inodes(pid).unwrap_or_default();
    let tables = ["net/tcp", "net/tcp6"].map(|table| File::open(process::proc_path(pid, table)));
    let sockets = tables.into_iter().flatten().map(BufReader::new).flat_map(tcp_sockets);
    let listeners = sockets.filter(|it| it.state == TcpState::Listen && inodes.contains(&it.inode));
    listeners.map(|it| it.local_address.port()).collect()
}
