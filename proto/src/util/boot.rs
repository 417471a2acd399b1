//! Reads the kernel's boot ID, which changes at each reboot.

use std::fs;

use procfs_core::{FromRead, process::Stat};

/// Returns an id that changes with each reboot, when every process of this machine is gone: the
/// kernel's boot id plus the start time of PID 1. PID 1 matters in containers and PID namespaces,
/// where the kernel survives a restart.
pub fn boot_id() -> std::io::Result<String> {
    let start =
        Stat::from_read(fs::File::open("/proc/1/stat")?).map_err(std::io::Error::other)?.starttime;
    let boot_id = fs::read_to_string("/proc/sys/kernel/random/boot_id")?;
    Ok(format!("{}-{start}", boot_id.trim()))
}
