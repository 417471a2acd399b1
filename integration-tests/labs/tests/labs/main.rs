//! Suites that need whole labs, in one program: labs run side by side all the time, and what they
//! share is linked once.
//!
//! The database runs as an ordinary user, `ddb`, who owns the installation and is known only on the lab's hosts; host
//! agents are root. A host without a controller keeps the sample files of the package, as on real sites.
//!
//! Where a rollout halts, a lab does what `grayfin explain` names (`Lab::retry`, `Lab::steer`). It fails if a command is
//! not named there, or is named and refused. The lab `faults` also restores a backup, and compares it byte by byte with
//! what the nodes had.
//!
//! # What is broken on purpose, and how it must end
//!
//! The head of each file says more; `crash-matrix.txt` says what happens when a machine loses its power.
//!
//! **The rollout succeeds by itself**
//!
//! - `kill -9` of the host agent, the coordinator or both, at each place; also with temporary settings, which are restored,
//!   and while an upgrade script has a helper that hears no signal
//! - the coordinator is away, or its link is slow or half-open, or cut from the moment at which all nodes are stopped
//! - a service manager brings back what dies, or starts its units after a boot
//! - host agents and coordinators are replaced by another build, also in the middle of a host
//! - the ledger's volume is full when everything is stopped: some room was reserved
//! - clocks are wrong by hours; the vendor's stop script is run by hand; a controller's process only appears after 40 s
//! - a second host agent starts, or one with another host's name, or one that cannot read the ledger: it ends and says why
//! - the same rollout is asked for twice
//!
//! **It waits, says for what, and then succeeds**
//!
//! - the volume of the backups or of a ledger hangs; a reboot is planned, or a package manager works
//! - the coordinator's clock is eight hours ahead, and so in a window
//! - recovery does not end, or begins again; the leader moves again and again
//! - a node of the new version is much slower; a batch job begins just before the stop
//! - another host's controller dies when everything is stopped, and no majority is left
//!
//! **Everything is undone, and it halts. `retry` succeeds once the cause is gone**
//!
//! - the link is cut while a node would still have to be stopped
//! - the volume of the ledger, of the backups or of the unpacked package is full or read-only
//! - the volume of the software hangs beyond the limit of `upgrade`: nothing is undone before it answers again
//! - somebody changes the installation or the new software meanwhile
//! - `upgrade.sh` says success and changes nothing, fails after success, asks an unknown question, or never ends
//! - a table is shared just before the stop, or a batch job outlasts the wait
//! - a host gets a new fault after `host-checks` was overridden for another
//! - rows are lost before an abort, which can or cannot read them back
//! - a controller ignores SIGTERM, and SIGKILL is not allowed
//! - another host's node dies just before a stop or during it; `skip` leaves the host out
//!
//! **It halts, and cannot undo that by itself**
//!
//! - the installation is read-only: once it can be written, `rollback-host` and `retry` succeed
//! - nothing of the new version can start, for example without its executable bit: `retry` and `rollback-host` succeed
//! - a data node of the new version does not start, or answers with the old version: `retry` or `abort` go forward
//! - a data node's volume turns read-only or vanishes while its host is down: the version is not suspected
//! - a release refuses writes, and no fix exists: its node is isolated, and a later fix starts it
//! - a watchdog of root starts a node before Grayfin does
//! - acknowledged rows of the canary are missing
//! - a node of the new version dies after its start, even if it is started again at once; or it fails queries or writes
//! - somebody saves a setting between two hosts that only the new version knows: the next host is not touched
//!
//! **It is refused before anything is stopped**
//!
//! - a volume has no room or no inodes, or cannot be written
//! - a metadata directory was replaced by an empty one, files belong to another user, a start script has another home
//! - the loader refuses the new executable, or a plugin in use
//! - controllers of this version do not end on SIGTERM, and `--override controllers-end` is missing
//!
//! **No host is stopped before an operator has acted**
//!
//! - a ledger is lost, or replaced by an older copy, also together with the coordinator's state: `host readmit`
//! - one backup of the coordinator's state is restored twice, or by a revoked operator: `coordinator force-recover`
//! - a host is silent and down: `lock break`, `host declare-dead`. If it only stood still, its agent brings it up and stops
//!   nothing, and it needs a new certificate

mod clients;
mod consensus;
mod host_faults;
mod installation;
mod interfaces;
mod preflight;
mod repairs;
mod rollouts;
mod tooling;
