//! The paths of a coordinator's files, and their permissions.

use std::{
    collections::BTreeSet,
    env, fs, io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, ToSocketAddrs},
    os::unix::fs::{DirBuilderExt, PermissionsExt},
    path::{Path, PathBuf},
    process::{Command, Stdio},
};

use grayfin_coordinator_core::State;
use grayfin_proto::{cli::command_line, net::client, tls::certificates, util::service::Service};
use grayfin_types::{
    HostId,
    text::{pluralize, shell_quote},
};

use crate::{
    cli::{
        client::{SERVICE, UnixAccount},
        output::{Error, Exit, Output},
        setup::read_agent_config,
    },
    config::Config,
    raft::{FILE_NAME, recover},
};

/// No path of ours may contain this: the vendor's stop script kills every process that matches.
const FORBIDDEN: &str = "dolphindb";

/// Directories hidden from the service (`ProtectHome=`).
const DIRS_HIDDEN_FROM_SERVICE: [&str; 3] = ["/home", "/root", "/run/user"];

/// The paths of a coordinator's configuration, CA and data.
#[derive(Debug, Clone)]
pub(super) struct SetupPaths {
    /// `coordinator.toml`.
    pub(super) config: PathBuf,
    pub(super) ca: PathBuf,
    /// The coordinator's own certificate and key.
    pub(super) identity: PathBuf,
    /// State and packages.
    pub(super) data: PathBuf,
    /// Set if the coordinator is to run as a service.
    pub(super) service: Option<Service>,
    /// The caller's credentials directory, if separate from the default one.
    pub(super) access: Option<PathBuf>,
}

impl SetupPaths {
    /// Uses the system directories or, given `dir`, that one directory and no service.
    pub(super) fn new(dir: Option<&Path>) -> Result<Self, Error> {
        if let Some(dir) = dir {
            let dir = std::path::absolute(dir).map_err(|e| Error::from_chain(Exit::Usage, &e))?;
            let access = Some(dir.join("access"));
            return Ok(Self { access, ..Self::from_dirs(&dir, &dir, None) });
        }
        if !rustix::process::geteuid().is_root() {
            return Err(Error::usage("this needs root: it makes files in /etc and a service")
                .hint(
                    "run `sudo grayfin setup`; or try it without root and service: `--dir DIR`",
                ));
        }
        let service = SERVICE.if_supported();
        Ok(Self::from_dirs(Path::new("/etc/grayfin"), Path::new("/var/lib/grayfin"), service))
    }

    fn from_dirs(etc: &Path, data: &Path, service: Option<Service>) -> Self {
        Self {
            config: etc.join("coordinator.toml"),
            ca: etc.join("ca"),
            identity: etc.join("coordinator"),
            data: data.to_owned(),
            service,
            access: None,
        }
    }

    /// The directory of a user's credentials for this coordinator.
    pub(super) fn credentials_dir(&self, account: &UnixAccount) -> PathBuf {
        self.access.clone().unwrap_or_else(|| account.config_dir())
    }

    pub(super) fn cert(&self) -> PathBuf {
        self.identity.join("coordinator.pem")
    }

    pub(super) fn key(&self) -> PathBuf {
        self.identity.join("coordinator.key")
    }

    /// The account that the service runs as, created if missing. `None` if the coordinator is
    /// started manually, as the user who sets it up.
    pub(super) fn ensure_account(&self) -> Result<Option<UnixAccount>, Error> {
        let Some(service) = self.service else { return Ok(None) };
        let unit = service.unit_file().and_then(|file| fs::read_to_string(file).ok());
        let unit = unit.as_deref().unwrap_or(service.shipped);
        let Some(name) = unit.lines().find_map(|line| line.strip_prefix("User=")) else {
            return Ok(None);
        };
        if let Some(account) = UnixAccount::find(name) {
            return Ok(Some(account));
        }

        // What counts is whether the account exists afterwards, whatever `useradd` says.
        let why = self.run_useradd(name).err().unwrap_or_default();

        UnixAccount::find(name).map(Some).ok_or_else(|| {
            Error::usage(format!("cannot make the account `{name}`, which runs the coordinator"))
                .cause(why)
                .hint(
                    "if `lsattr /etc/passwd` shows an `i`, somebody has locked the accounts of \
                     this machine: have them unlocked for this",
                )
                .hint(format!("make the account `{name}` yourself, then run `grayfin setup` again"))
        })
    }

    /// Creates a system account that cannot log in.
    fn run_useradd(&self, name: &str) -> Result<(), String> {
        let nologin = ["/usr/sbin/nologin", "/sbin/nologin", "/bin/false"];
        let shell = nologin.into_iter().find(|it| Path::new(it).exists()).unwrap_or("/bin/false");
        let home = self.data.display().to_string();
        let arguments = [
            "--system",
            "--user-group",
            "--no-create-home",
            "--home-dir",
            &home,
            "--shell",
            shell,
            name,
        ];
        let result = Command::new("useradd").args(arguments).stdin(Stdio::null()).output();
        let output = result.map_err(|error| error.to_string())?;
        if output.status.success() {
            return Ok(());
        }
        Err(String::from_utf8_lossy(&output.stderr).trim().to_owned())
    }

    /// Creates a directory that only its owner may enter.
    pub(super) fn create_private_dir(
        &self,
        path: &Path,
        owner: Option<&UnixAccount>,
    ) -> Result<(), Error> {
        let make = || {
            create_parent_dirs(path)?;
            match fs::DirBuilder::new().mode(0o700).create(path) {
                Err(e) if e.kind() != io::ErrorKind::AlreadyExists => return Err(e),
                Ok(()) | Err(_) => {}
            }
            owner.map_or(Ok(()), |owner| owner.take_ownership(path))
        };
        make().map_err(|e| write_error(path, &e))
    }

    /// Writes a file that only the coordinator may read.
    pub(super) fn write_private_file(
        &self,
        path: &Path,
        text: &str,
        owner: Option<&UnixAccount>,
    ) -> Result<(), Error> {
        let result = grayfin_proto::util::atomic_file::write(path, text.as_bytes(), 0o600);
        let result = result.and_then(|()| owner.map_or(Ok(()), |owner| owner.take_ownership(path)));
        result.map_err(|e| write_error(path, &e))
    }

    /// Creates the CA unless it exists.
    pub(super) fn ensure_ca(&self, owner: Option<&UnixAccount>) -> Result<(), Error> {
        self.create_private_dir(&self.ca, owner)?;
        let files = ["ca.pem", "ca.key"].map(|name| self.ca.join(name));
        if !files.iter().all(|file| file.exists()) {
            certificates::create_ca(&self.ca).map_err(|e| Error::from_chain(Exit::Refused, &e))?;
        }
        for file in &files {
            owner
                .map_or(Ok(()), |owner| owner.take_ownership(file))
                .map_err(|e| write_error(file, &e))?;
        }
        Ok(())
    }

    /// Writes the configuration. This is the last step, so its presence implies that everything
    /// else exists. Besides its writer, only the coordinator's group may read it: it will hold
    /// the tokens of webhooks.
    pub(super) fn write_config(
        &self,
        id: u64,
        join: bool,
        advertise: &str,
        reader: Option<&UnixAccount>,
    ) -> Result<(), Error> {
        let toml_path = |path: &Path| toml::Value::from(path.display().to_string()).to_string();
        let settings = [
            ("state_dir", toml_path(&self.data.join("state"))),
            ("listen", toml::Value::from(listen_address(advertise)).to_string()),
            ("advertise", toml::Value::from(advertise).to_string()),
            ("join", join.to_string()),
            ("package_dir", toml_path(&self.data.join("packages"))),
            ("issuer_dir", toml_path(&self.ca)),
        ];

        let mut lines = String::from(
            "# Made by `grayfin setup`. The coordinator reads it at each start; you may correct \
             `advertise`.\n",
        );
        lines.push_str(&format!("id = {id}\n"));
        for (key, value) in settings {
            lines.push_str(&format!("{key} = {value}\n"));
        }
        let tls = [("ca", self.ca.join("ca.pem")), ("cert", self.cert()), ("key", self.key())];
        lines.push_str("\n[tls]\n");
        for (key, path) in tls {
            lines.push_str(&format!("{key} = {}\n", toml_path(&path)));
        }

        let owner = reader.map(|it| (rustix::process::geteuid().as_raw(), it.gid));
        let result = grayfin_proto::util::atomic_file::write_with_owner(
            &self.config,
            lines.as_bytes(),
            0o640,
            owner,
        );
        result.map_err(|e| write_error(&self.config, &e))
    }

    /// The command that starts the coordinator without a service manager.
    pub(super) fn manual_start_command(&self) -> String {
        format!("grayfin serve --config {}", shell_quote(&self.config.display().to_string()))
    }
}

/// Creates missing parent directories. The coordinator's account must be able to traverse them,
/// regardless of `umask`.
fn create_parent_dirs(path: &Path) -> io::Result<()> {
    let missing: Vec<&Path> = path.ancestors().skip(1).take_while(|it| !it.exists()).collect();
    for folder in missing.into_iter().rev() {
        fs::create_dir(folder)?;
        fs::set_permissions(folder, fs::Permissions::from_mode(0o755))?;
    }
    Ok(())
}

fn write_error(path: &Path, error: &io::Error) -> Error {
    Error::usage(format!("write `{}`", path.display())).cause(error.to_string())
}

/// The listen address for an advertised one: all interfaces, unless it is a loopback address.
fn listen_address(advertise: &str) -> String {
    let port = advertise.rsplit_once(':').map_or("", |(_, port)| port);
    if client::host_of(advertise).eq_ignore_ascii_case("localhost") {
        return format!("127.0.0.1:{port}");
    }
    match client::host_of(advertise).parse::<IpAddr>() {
        Ok(ip) if ip.is_loopback() => advertise.to_owned(),
        Ok(IpAddr::V6(_)) => format!("[::]:{port}"),
        Ok(IpAddr::V4(_)) | Err(_) => format!("0.0.0.0:{port}"),
    }
}

/// Returns the path of this executable, if a service can start it from there.
pub(super) fn service_executable(paths: &SetupPaths) -> Result<PathBuf, Error> {
    let program = env::current_exe().map_err(|e| Error::from_chain(Exit::Internal, &e))?;
    let path_text = program.display().to_string();
    if path_text.to_ascii_lowercase().contains(FORBIDDEN) {
        return Err(Error::usage(format!(
            "the path `{path_text}` contains `{FORBIDDEN}`: the vendor's stop script kills every \
             such process"
        ))
        .hint("move `grayfin` to another directory, such as /usr/local/bin"));
    }

    let is_hidden = paths.service.is_some()
        && DIRS_HIDDEN_FROM_SERVICE.iter().any(|folder| program.starts_with(folder));
    if is_hidden {
        return Err(Error::usage(format!(
            "a service cannot start `{path_text}`: it cannot see that directory"
        ))
        .hint("copy `grayfin` to /usr/local/bin, then run `sudo /usr/local/bin/grayfin setup`"));
    }
    Ok(program)
}

/// The kernel's table of this machine's addresses.
const TRIE: &str = "/proc/net/fib_trie";

/// The kernel's routing table.
const ROUTES: &str = "/proc/net/route";

/// This machine's name.
const NAME: &str = "/proc/sys/kernel/hostname";

/// Determines the address to advertise: the given one, or one chosen at a prompt. A trial setup
/// need not be reachable from other servers.
pub(super) fn choose_address(
    explicit: Option<&str>,
    is_trial: bool,
    output: Output,
) -> Result<String, Error> {
    let validate = |text: &str| {
        if !is_trial {
            reject_localhost(text)?;
        }
        validate_address(text)
    };
    let address = match explicit {
        Some(address) => validate(address)?,
        None => prompt_for_address(validate)?,
    };

    let ip = client::host_of(&address).parse::<IpAddr>().ok();
    let loopbacks = [IpAddr::V4(Ipv4Addr::LOCALHOST), IpAddr::V6(Ipv6Addr::LOCALHOST)];
    if !is_trial && ip.is_some_and(|it| loopbacks.contains(&it)) {
        output.print_note(&format!(
            "Only this machine can reach {address}; no other server can join."
        ));
    }
    Ok(address)
}

fn prompt_for_address(validate: impl Fn(&str) -> Result<String, Error>) -> Result<String, Error> {
    let candidates = candidate_addresses();
    if !command_line::is_interactive() {
        return Err(missing_address_error(&candidates));
    }

    // A machine without a network has no candidate address.
    let first = candidates.first().map(String::as_str).unwrap_or_default();
    loop {
        let answer = command_line::prompt_with_default(&address_prompt(&candidates), first);
        let answer = answer.map_err(|e| Error::from_chain(Exit::Refused, &e))?;
        match validate(&answer) {
            Ok(address) => return Ok(address),
            Err(error) => crate::cli::output::print_error(&error, false),
        }
    }
}

fn address_prompt(candidates: &[String]) -> String {
    let choice = match candidates {
        [rest @ .., last] if !rest.is_empty() => format!(" {} or {last}", rest.join(", ")),
        _ => String::new(),
    };
    format!("Which address of this machine do the other servers use?{choice}")
}

/// Rejects `localhost` names, which resolve to a different machine on each server.
fn reject_localhost(address: &str) -> Result<(), Error> {
    let host = client::host_of(address).trim_end_matches('.').to_ascii_lowercase();
    let is_named = |name: &str| host == name || host.starts_with(&format!("{name}."));
    if is_named("localhost") || is_named("localhost6") || host.ends_with(".localhost") {
        return Err(Error::usage(format!(
            "other servers cannot reach `{address}`: on each of them, `{host}` is that server \
             itself"
        ))
        .hint("write the name or the IP address by which the other servers know this machine"));
    }
    Ok(())
}

/// The error that names the missing option in a non-interactive run.
fn missing_address_error(candidates: &[String]) -> Error {
    let mut hint = "add `--address HOST:PORT`".to_owned();
    if !candidates.is_empty() {
        hint.push_str(&format!(", for example one of: {}", candidates.join(", ")));
    }
    Error::usage("the address of this machine is not known").hint(hint)
}

/// Rejects an address that is malformed, unresolvable or unspecified.
fn validate_address(text: &str) -> Result<String, Error> {
    let address = client::parse_address(text).map_err(|e| Error::usage(e.to_string()))?;
    let resolved = address.to_socket_addrs().map_err(|e| {
        Error::usage(format!("this machine does not know the name `{}`", client::host_of(&address)))
            .cause(e.to_string())
            .hint("write a name that every server knows, or an IP address")
    })?;
    if resolved.into_iter().any(|it| it.ip().is_unspecified()) {
        return Err(Error::usage(format!("other servers cannot reach `{address}`")));
    }
    Ok(address)
}

/// Returns the commands that open the port if firewalld blocks it. Local connections work
/// regardless, so only the next server would notice.
pub(super) fn firewall_hint(address: &str) -> Option<String> {
    let port = address.rsplit_once(':').map_or("", |(_, port)| port);
    let query = format!("--query-port={port}/tcp");
    let result = Command::new("firewall-cmd").arg(query).stdin(Stdio::null()).output();
    // If firewalld is not running, it prints nothing about the port.
    let is_blocked = result.is_ok_and(|output| output.stdout.trim_ascii() == b"no");
    is_blocked.then(|| {
        format!(
            "This machine's firewall does not list port {port}. If other servers cannot reach it, \
             type here:\n\n    sudo firewall-cmd --permanent --add-port={port}/tcp\n    sudo \
             firewall-cmd --reload\n"
        )
    })
}

/// Addresses that other servers may know, the likeliest first. The hostname comes last: with
/// `nss-myhostname`, as on CentOS, a machine resolves its own name even if no other does.
fn candidate_addresses() -> Vec<String> {
    let read = |file: &str| fs::read_to_string(Path::new(file)).unwrap_or_default();
    let name = read(NAME).trim().to_owned();
    let local_ips = rank_addresses(parse_local_addresses(&read(TRIE)), &read(ROUTES));

    // Many distributions map the hostname to a loopback address.
    let port = client::PORT;
    let resolved = (name.as_str(), port).to_socket_addrs().into_iter().flatten();
    let is_name_usable =
        !name.is_empty() && resolved.into_iter().any(|it| local_ips.contains(&it.ip()));
    let name = format!("{name}:{port}");
    let addresses = local_ips.iter().map(|ip| format!("{ip}:{port}"));
    addresses.chain(is_name_usable.then_some(name)).collect()
}

/// Sorts the addresses of the default route's interface first. Bridges of containers and virtual
/// machines have addresses too, which no other server reaches.
fn rank_addresses(mut addresses: Vec<IpAddr>, routes: &str) -> Vec<IpAddr> {
    let rows = routes.lines().filter_map(|line| {
        let fields: Vec<&str> = line.split_whitespace().collect();
        let [interface, network, _, _, _, _, _, mask, ..] = fields.as_slice() else { return None };
        // The file has the values in native byte order.
        let number = |text: &str| u32::from_str_radix(text, 16).ok();
        Some((*interface, number(network)?, number(mask)?))
    });
    let rows: Vec<(&str, u32, u32)> = rows.collect();

    let default_interface =
        rows.iter().find(|(_, _, mask)| *mask == 0).map(|(interface, _, _)| *interface);
    let is_preferred = |ip: &IpAddr| match ip {
        IpAddr::V4(ip) => rows.iter().any(|(interface, network, mask)| {
            let bits = u32::from_ne_bytes(ip.octets());
            Some(*interface) == default_interface && *mask != 0 && bits & mask == *network
        }),
        IpAddr::V6(_) => false,
    };
    addresses.sort_by_key(|ip| !is_preferred(ip));
    addresses
}

/// Parses this machine's addresses: each is followed by `/32 host LOCAL`.
fn parse_local_addresses(trie: &str) -> Vec<IpAddr> {
    let mut addresses: Vec<IpAddr> = Vec::new();
    let mut last: Option<Ipv4Addr> = None;
    for line in trie.lines().map(str::trim) {
        if let Some(text) = line.strip_prefix("|-- ") {
            last = text.parse().ok();
        } else if line == "/32 host LOCAL"
            && let Some(address) = last.take().filter(|ip| !ip.is_loopback()).map(IpAddr::V4)
            && !addresses.contains(&address)
        {
            addresses.push(address);
        }
    }
    addresses
}

/// The maximum number of hosts listed by name.
const NAMES_MAX: usize = 8;

/// Prints one word, `alone` or `group`, followed by whatever depends on this coordinator.
pub(crate) fn print_dependents(config: &Path, output: Output) -> Result<Exit, Error> {
    let config = Config::read(config).map_err(|e| Error::from_chain(Exit::Usage, &e))?;
    if !config.state_dir.join(FILE_NAME).exists() {
        return output.print_result("alone\n").map(|()| Exit::Done);
    }

    let result = recover::read_offline_state(&config.state_dir);
    let (state, members) = result.map_err(|e| Error::from_chain(Exit::Refused, &e))?;
    let local_host =
        read_agent_config(&config.file.with_file_name("agent.toml")).and_then(|it| it.host);
    let word = if members.len() > 1 { "group" } else { "alone" };
    let lines = describe_dependents(&state, &members, config.id, local_host.as_deref());
    output.print_result(&format!("{word}\n{}", lines.concat())).map(|()| Exit::Done)
}

/// Describes what depends on coordinator `id`. The host agent on its own server does not count: it
/// is removed with it.
fn describe_dependents(
    state: &State,
    members: &[u64],
    id: u64,
    local_host: Option<&str>,
) -> Vec<String> {
    if members.len() > 1 {
        return vec![format!(
            "Coordinator {id} is one of {}, and the others count on it.\nRemove it from their \
             group first: grayfin coordinator remove {id}\n",
            members.len()
        )];
    }

    let registered =
        state.hosts.values().filter(|it| it.declared_dead.is_none()).map(|it| &it.host);
    let joined = state.joining.hosts.iter().filter(|(_, it)| !it.left).map(|(host, _)| host);
    let hosts: BTreeSet<&HostId> =
        registered.chain(joined).filter(|host| Some(host.as_str()) != local_host).collect();

    let mut lines = Vec::new();
    if !hosts.is_empty() {
        let names: Vec<&str> = hosts.iter().take(NAMES_MAX).map(|host| host.as_str()).collect();
        let omitted = hosts.len().saturating_sub(NAMES_MAX);
        let suffix = if omitted > 0 { format!(" and {omitted} more") } else { String::new() };
        lines.push(format!(
            "This server has the only coordinator of {}: {}{suffix}.\nWithout it nobody can \
             upgrade their DolphinDB.\n",
            pluralize(hosts.len(), "other host"),
            names.join(", ")
        ));
    }
    lines.extend(state.unfinished_rollouts().map(|rollout| {
        format!(
            "Rollout {} of {} has not ended, and stands still without it.\n",
            rollout.id, rollout.cluster
        )
    }));
    lines
}

#[cfg(test)]
mod tests {
    use grayfin_coordinator_core::state::JoinRecord;

    use super::*;

    fn is_open(file: &Path) -> bool {
        fs::metadata(file).unwrap().permissions().mode() & 0o077 != 0
    }

    #[test]
    fn setup_writes_a_working_configuration() {
        let dir = tempfile::tempdir().unwrap();
        let place = SetupPaths::new(Some(dir.path())).unwrap();
        place.ensure_ca(None).unwrap();
        let before = fs::read(place.ca.join("ca.key")).unwrap();
        place.ensure_ca(None).unwrap();
        assert_eq!(fs::read(place.ca.join("ca.key")).unwrap(), before, "the CA stays");
        fs::remove_file(place.ca.join("ca.pem")).unwrap();
        place.ensure_ca(None).unwrap();
        assert_eq!(fs::read(place.ca.join("ca.key")).unwrap(), before, "it was only cut off");
        assert!(!is_open(&place.ca.join("ca.key")) && !is_open(&place.ca));
        place.write_config(2, true, "db1.example:7430", None).unwrap();
        assert_eq!(fs::metadata(&place.config).unwrap().permissions().mode() & 0o777, 0o640);
        let config = Config::read(&place.config).unwrap();
        assert_eq!((config.id, config.join), (2, true));
        assert_eq!(
            (config.advertise.as_str(), config.listen.to_string().as_str()),
            ("db1.example:7430", "0.0.0.0:7430")
        );
        assert_eq!(config.issuer_dir, Some(place.ca.clone()));
        assert_eq!(config.tls.key, place.key());
    }

    #[test]
    fn a_loopback_address_is_served_only_on_loopback() {
        for (advertise, expected) in [
            ("db1:7430", "0.0.0.0:7430"),
            ("10.0.0.1:9", "0.0.0.0:9"),
            ("127.0.0.1:9", "127.0.0.1:9"),
            ("localhost:9", "127.0.0.1:9"),
            ("[fd00::1]:9", "[::]:9"),
        ] {
            assert_eq!(listen_address(advertise), expected);
        }
    }

    const LOOKS: &str = "\
Main:
  +-- 0.0.0.0/0 3 0 5
     |-- 0.0.0.0
        /0 universe UNICAST
     +-- 10.0.0.0/24 2 0 2
        |-- 10.0.0.0
           /24 link UNICAST
        |-- 10.0.0.7
           /32 host LOCAL
     +-- 127.0.0.0/8 2 0 2
        |-- 127.0.0.1
           /32 host LOCAL
Local:
        |-- 10.0.0.7
           /32 host LOCAL
";

    #[test]
    fn own_addresses_are_those_that_others_could_use() {
        assert_eq!(parse_local_addresses(LOOKS), [IpAddr::from([10, 0, 0, 7])]);
        assert!(parse_local_addresses("").is_empty());
    }

    #[test]
    fn the_address_of_the_default_route_comes_first() {
        let of = |text: &str| text.parse::<IpAddr>().unwrap();
        let hex = |text: &str| {
            let address: Ipv4Addr = text.parse().unwrap();
            format!("{:08X}", u32::from_ne_bytes(address.octets()))
        };
        let row = |interface: &str, network: &str, mask: &str| {
            format!(
                "{interface}\t{}\t00000000\t0001\t0\t0\t0\t{}\t0\t0\t0\n",
                hex(network),
                hex(mask)
            )
        };
        let routes = [
            "Iface\tDestination\tGateway\tFlags\tRefCnt\tUse\tMetric\tMask\tMTU\tWindow\tIRTT\n",
            &row("docker0", "172.17.0.0", "255.255.0.0"),
            &row("eth0", "0.0.0.0", "0.0.0.0"),
            &row("eth0", "192.168.7.0", "255.255.255.0"),
        ];
        let own = vec![of("172.17.0.1"), of("192.168.7.5")];
        let first = rank_addresses(own.clone(), &routes.concat());
        assert_eq!(first, [of("192.168.7.5"), of("172.17.0.1")]);
        assert_eq!(rank_addresses(own.clone(), ""), own, "without a default route");
    }

    #[test]
    fn the_missing_option_is_named_also_without_a_network() {
        assert_eq!(missing_address_error(&[]).hints, ["add `--address HOST:PORT`"]);
        let offers = ["db1:7430".to_owned(), "10.0.0.7:7430".to_owned()];
        assert!(
            missing_address_error(&offers)
                .hints
                .concat()
                .ends_with("one of: db1:7430, 10.0.0.7:7430")
        );
    }

    #[test]
    fn localhost_is_refused_as_the_address_except_in_a_trial_setup() {
        let output = Output::new(false, true);
        for own in ["localhost", "LOCALHOST:7430", "localhost.localdomain:9"] {
            let refused = choose_address(Some(own), false, output).unwrap_err();
            assert!(refused.message.contains("is that server itself"), "{refused:?}");
        }
        assert_eq!(choose_address(Some("localhost"), true, output).unwrap(), "localhost:7430");
        assert_eq!(choose_address(Some("127.0.0.1"), false, output).unwrap(), "127.0.0.1:7430");
    }

    #[test]
    fn the_question_lists_what_can_be_chosen() {
        let offers = ["10.0.0.7:7430".to_owned(), "db1:7430".to_owned()];
        assert!(address_prompt(&offers).ends_with("servers use? 10.0.0.7:7430 or db1:7430"));
        assert!(address_prompt(&offers[..1]).ends_with("servers use?"));
    }

    #[test]
    fn an_invalid_address_is_refused() {
        assert_eq!(validate_address("127.0.0.1").unwrap(), "127.0.0.1:7430");
        for bad in ["0.0.0.0:7430", "https://db1", "db1:x"] {
            assert_eq!(validate_address(bad).unwrap_err().exit, Exit::Usage, "{bad}");
        }
    }

    #[test]
    fn hosts_and_coordinators_that_depend_on_this_coordinator_are_named() {
        let mut state = State::default();
        let mut said = |host: &str, left: bool, members: &[u64]| {
            let joined = JoinRecord { left, ..JoinRecord::default() };
            state.joining.hosts.insert(host.parse().unwrap(), joined);
            describe_dependents(&state, members, 1, Some("db1")).concat()
        };
        assert_eq!(said("db1", false, &[1]), "", "its own host agent goes with it");
        assert_eq!(said("db2", true, &[1]), "", "it has left");
        let others = said("db2", false, &[1]);
        assert!(others.contains("the only coordinator of 1 other host: db2."), "{others}");
        let group = said("db2", false, &[1, 2, 3]);
        assert!(group.contains("grayfin coordinator remove 1"), "{group}");
    }
}
