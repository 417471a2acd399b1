//! Outgoing connections whose source ports avoid the ports of DolphinDB's nodes.
//!
//! The kernel gives an outgoing connection any free port of its ephemeral range, and on some sites
//! the nodes' ports are in that range. While a node is down its port is free. A connection that got
//! it, and lives for days, would keep the node from starting. So on such sites the host agent
//! chooses source ports itself, and never binds a node's port, not even briefly.

use std::{
    collections::BTreeSet,
    fs,
    hash::{BuildHasher, RandomState},
    io,
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    ops::RangeInclusive,
    time::Duration,
};

use parking_lot::RwLock;
use tokio::{
    net::{TcpSocket, TcpStream, ToSocketAddrs, lookup_host},
    task::JoinSet,
    time::timeout,
};

/// The kernel's ephemeral port range (two numbers), and the ports reserved from it (comma-separated
/// ranges).
const RANGE: &str = "/proc/sys/net/ipv4/ip_local_port_range";
const RESERVED: &str = "/proc/sys/net/ipv4/ip_local_reserved_ports";

/// The maximum number of source ports tried for one connection.
const TRIES: usize = 2_000;

/// The nodes' ports. They are avoided by all connections of this process.
static NODES: RwLock<BTreeSet<u16>> = RwLock::new(BTreeSet::new());

/// Makes all later connections of this process avoid these source ports.
pub fn avoid_ports(ports: impl IntoIterator<Item = u16>) {
    let new_ports: Vec<u16> = {
        let avoided = NODES.read();
        ports.into_iter().filter(|port| !avoided.contains(port)).collect()
    };
    if !new_ports.is_empty() {
        NODES.write().extend(new_ports);
    }
}

/// The delay before the next address is tried concurrently: a server may have an unroutable IPv6
/// address, and healthy nodes would seem unresponsive.
const NEXT_ADDRESS_DELAY: Duration = Duration::from_millis(250);

/// Connects to the first address that accepts, from a source port that belongs to no node. The
/// caller must set a timeout.
///
/// # Errors
/// The error of the last address that failed.
pub async fn connect(target: impl ToSocketAddrs) -> io::Result<TcpStream> {
    let mut last_error = io::Error::new(io::ErrorKind::NotFound, "its name has no address");
    let addresses: Vec<SocketAddr> = lookup_host(target).await?.collect();
    let mut untried = addresses.into_iter();
    let mut attempts = JoinSet::new();

    loop {
        let next = untried.next();
        if let Some(address) = next {
            attempts.spawn(connect_one(address));
        }
        // If an attempt is slow, the next address is tried in parallel.
        let time_limit = if untried.len() == 0 { Duration::MAX } else { NEXT_ADDRESS_DELAY };
        match timeout(time_limit, attempts.join_next()).await {
            Ok(Some(Ok(Ok(stream)))) => return Ok(stream),
            Ok(Some(Ok(Err(error)))) => last_error = error,
            Ok(Some(Err(panic))) => last_error = io::Error::other(panic),
            Ok(None) if next.is_none() => return Err(last_error),
            Ok(None) | Err(_) => {}
        }
    }
}

async fn connect_one(address: SocketAddr) -> io::Result<TcpStream> {
    match SourcePorts::from_kernel() {
        Some(source_ports) => source_ports.connect(address).await,
        None => TcpStream::connect(address).await,
    }
}

/// The local ports that outgoing connections may use.
#[derive(Debug)]
struct SourcePorts {
    range: RangeInclusive<u16>,
    excluded: Vec<RangeInclusive<u16>>,
}

impl SourcePorts {
    /// `None` if the kernel would never assign a node's port.
    fn from_kernel() -> Option<Self> {
        let nodes = NODES.read().clone();
        if nodes.is_empty() {
            return None;
        }
        let reserved = fs::read_to_string(RESERVED).unwrap_or_default();
        Self::parse(&nodes, &fs::read_to_string(RANGE).ok()?, &reserved)
    }

    fn parse(nodes: &BTreeSet<u16>, range: &str, reserved: &str) -> Option<Self> {
        let mut bounds = range.split_ascii_whitespace().map(str::parse::<u16>);
        let (Some(Ok(first)), Some(Ok(last))) = (bounds.next(), bounds.next()) else { return None };
        let range = first..=last;
        let mut excluded: Vec<RangeInclusive<u16>> =
            reserved.trim().split(',').filter_map(parse_port_range).collect();

        let is_assignable =
            |port: &&u16| range.contains(port) && !excluded.iter().any(|it| it.contains(port));
        let exposed_ports: Vec<u16> = nodes.iter().filter(is_assignable).copied().collect();
        if exposed_ports.is_empty() {
            return None;
        }
        excluded.extend(exposed_ports.into_iter().map(|port| port..=port));
        Some(Self { range, excluded })
    }

    /// The usable ports, from a random offset: those at the start of the range would soon be used
    /// up.
    fn candidates(&self) -> impl Iterator<Item = u16> {
        let count = self.range.clone().count().max(1);
        let offset = usize::try_from(RandomState::new().hash_one(0) >> 33).unwrap_or(0) % count;
        let ports = self.range.clone().chain(self.range.clone()).skip(offset).take(count);
        ports.filter(|port| !self.excluded.iter().any(|it| it.contains(port)))
    }

    async fn connect(&self, target: SocketAddr) -> io::Result<TcpStream> {
        let wildcard: IpAddr = if target.is_ipv4() {
            Ipv4Addr::UNSPECIFIED.into()
        } else {
            Ipv6Addr::UNSPECIFIED.into()
        };
        let is_used = |error: &io::Error| {
            matches!(error.kind(), io::ErrorKind::AddrInUse | io::ErrorKind::AddrNotAvailable)
        };

        for port in self.candidates().take(TRIES) {
            let socket = if target.is_ipv4() { TcpSocket::new_v4()? } else { TcpSocket::new_v6()? };
            // Leftovers of an earlier connection must not block the port.
            socket.set_reuseaddr(true)?;
            let result = match socket.bind(SocketAddr::new(wildcard, port)) {
                Ok(()) => socket.connect(target).await,
                Err(error) => Err(error),
            };
            match result {
                Err(error) if is_used(&error) => {}
                result => return result,
            }
        }

        let text = "no port is free for it but those of DolphinDB's nodes";
        Err(io::Error::new(io::ErrorKind::AddrNotAvailable, text))
    }
}

/// `8920` or `8920-8929`.
fn parse_port_range(text: &str) -> Option<RangeInclusive<u16>> {
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    Some(first.parse().ok()?..=last.parse().ok()?)
}

#[cfg(test)]
mod tests {
    use tokio::net::TcpListener;

    use super::*;

    #[test]
    fn ports_are_chosen_only_where_the_kernel_would_give_a_nodes_port_away() {
        let nodes = BTreeSet::from([8920, 8921]);
        let free = |range: &str, reserved: &str| SourcePorts::parse(&nodes, range, reserved);
        assert!(free("32768\t60999\n", "\n").is_none());
        assert!(free("8900\t8999\n", "8920-8922,9000\n").is_none());
        assert!(free("", "").is_none());
        let free = free("8918\t8925\n", "8923,8925-8930\n").unwrap();
        let mut ports: Vec<u16> = free.candidates().collect();
        ports.sort_unstable();
        assert_eq!(ports, [8918, 8919, 8922, 8924]);
    }

    /// Accepts nothing, and has no room for anybody who waits: as an address behind which nobody
    /// is.
    async fn silent_place() -> (Vec<TcpStream>, TcpListener, SocketAddr) {
        let socket = TcpSocket::new_v4().unwrap();
        socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
        let listener = socket.listen(0).unwrap();
        let place = listener.local_addr().unwrap();
        let mut waiting = Vec::new();
        while let Ok(stream) = timeout(NEXT_ADDRESS_DELAY, TcpStream::connect(place)).await {
            waiting.push(stream.unwrap());
        }
        (waiting, listener, place)
    }

    #[tokio::test]
    async fn an_address_that_never_answers_silences_no_other_one() {
        let good = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (_waiting, _listener, dead) = silent_place().await;
        let once = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let closed = once.local_addr().unwrap();
        drop(once);
        let address = good.local_addr().unwrap();
        let places = [dead, closed, address];
        let found = timeout(Duration::from_secs(60), connect(&places[..])).await.unwrap().unwrap();
        assert_eq!(found.peer_addr().unwrap(), address);
        let refused = connect(closed).await.unwrap_err();
        assert_eq!(refused.kind(), io::ErrorKind::ConnectionRefused);
    }

    #[tokio::test]
    async fn a_connection_never_has_a_nodes_port() {
        let server = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let to = server.local_addr().unwrap();
        // Two ports that are free, and the first is a node's. Somebody else may have the second:
        // others are tried then.
        let mut made = 0;
        let mut first = 0;
        for _ in 0..1_000 {
            first = TcpListener::bind("127.0.0.1:0").await.unwrap().local_addr().unwrap().port();
            let free = SourcePorts {
                range: first..=first.saturating_add(1),
                excluded: std::iter::once(first..=first).collect(),
            };
            let Ok(stream) = free.connect(to).await else { continue };
            assert_eq!(stream.local_addr().unwrap().port(), first + 1);
            made += 1;
            if made == 20 {
                break;
            }
        }
        assert_eq!(made, 20);
        let none = SourcePorts {
            range: first..=first,
            excluded: std::iter::once(first..=first).collect(),
        };
        let error = none.connect(to).await.unwrap_err();
        assert!(error.to_string().contains("DolphinDB's nodes"), "{error}");
        assert!(connect(to).await.is_ok());
    }
}
