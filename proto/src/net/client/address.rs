//! Parses `host:port` as users type it.

use std::net::Ipv6Addr;

use grayfin_types::text;

/// The coordinators' default port.
pub const PORT: u16 = 7430;

/// Why a typed `host:port` address is invalid.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct AddressError(String);

/// Parses an address: `db1:7430`, `db1`, `10.0.0.1:7430`, `[fd00::1]:7430`. The default port is
/// [`PORT`].
pub fn parse_address(text: &str) -> Result<String, AddressError> {
    let normalized = text::replace_lookalikes(text);
    let text = normalized.trim();
    if let Some((_, rest)) = text.split_once("://") {
        let rest = rest.trim_end_matches('/');
        let rest = if rest.is_empty() { "db1:7430" } else { rest };
        return Err(AddressError(format!("write the address as `{rest}`, without `https://`")));
    }

    let invalid = || AddressError(format!("`{text}` is not an address: write it as `db1:7430`"));
    if text.parse::<Ipv6Addr>().is_ok() {
        return Ok(format!("[{text}]:{PORT}"));
    }
    let (host, port) = if text.ends_with(']') {
        (text, None)
    } else {
        text.rsplit_once(':').map_or((text, None), |(host, port)| (host, Some(port)))
    };

    let is_host_char = |c: char| c.is_ascii_alphanumeric() || ".-_".contains(c);
    let inner = host.strip_prefix('[').and_then(|rest| rest.strip_suffix(']'));
    let is_valid_host = match inner {
        Some(inner) => inner.parse::<Ipv6Addr>().is_ok(),
        None => !host.is_empty() && host.chars().all(is_host_char),
    };
    let port = port.map_or(Ok(PORT), str::parse::<u16>).ok().filter(|port| *port != 0);
    match port {
        Some(port) if is_valid_host => Ok(format!("{host}:{port}")),
        Some(_) | None => Err(invalid()),
    }
}

/// Returns an address without its port.
pub fn host_of(address: &str) -> &str {
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
    host.trim_start_matches('[').trim_end_matches(']')
}
