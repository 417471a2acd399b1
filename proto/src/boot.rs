//! Tells one boot of this machine from the next.

use std::fs;

/// Returns a text that is another one after a restart, when everything that ran on this machine is gone: the
/// kernel's boot id, and the start of the first process. The first process matters in containers and PID
/// namespaces: the kernel lives on when such a machine is restarted.
pub fn boot_id() -> std::io::Result<String> {
    let stat = fs::read_to_string("/proc/1/stat")?;
    // The name may hold spaces and brackets; the last bracket ends it. Field 22 is the start time.
    let start = stat
        .rsplit_once(')')
        .and_then(|(_, fields)| fields.split_ascii_whitespace().nth(19))
        .ok_or(std::io::ErrorKind::InvalidData)?;
    let boot_id = fs::read_to_string("/proc/sys/kernel/random/boot_id")?;
    Ok(format!("{}-{start}", boot_id.trim()))
}
