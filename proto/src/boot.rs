//! Tells one boot of this machine from the next.

use std::fs;

use procfs_core::{FromRead, process::Stat};

/// Returns a text that is another one after a restart, when everything that ran on this machine is gone: the
/// kernel's boot id, and the start of the first process. The first process matters in containers and PID
/// namespaces: the kernel lives on when such a machine is restarted.
pub fn boot_id() -> std::io::Result<String> {
    let start =
        Stat::from_read(fs::File::open("/proc/1/stat")?).map_err(std::io::Error::other)?.starttime;
    let boot_id = fs::read_to_string("/proc/sys/kernel/random/boot_id")?;
    Ok(format!("{}-{start}", boot_id.trim()))
}
