//! Parsers for command-line values.

use std::str::FromStr;

use grayfin_types::{ClusterId, HostId};

/// Parses a version, with or without the leading V of the vendor's package names.
pub(crate) fn parse_version(text: &str) -> Result<String, String> {
    Ok(grayfin_proto::cli::input::normalize_version(text))
}

/// `CHECK=REASON`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Override {
    pub(crate) gate: String,
    pub(crate) reason: String,
}

impl FromStr for Override {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match text.split_once(['=', '＝']) {
            Some((gate, reason)) if !gate.is_empty() && !reason.trim().is_empty() => Ok(Self {
                gate: grayfin_proto::cli::input::fold(gate),
                reason: reason.trim().to_owned(),
            }),
            _ => Err(format!("`{text}` is not of the form CHECK=REASON")),
        }
    }
}

/// The value of `--canary`: which table the canary writes to, if any.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum CanaryChoice {
    /// A dedicated database.
    New,
    /// Nothing is written.
    Off,
    /// A table that the site provides.
    Table { database: String, table: String },
}

impl FromStr for CanaryChoice {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match text {
            "new" => return Ok(Self::New),
            "off" => return Ok(Self::Off),
            _ => {}
        }

        let parts = text.strip_prefix("table:").and_then(|name| name.rsplit_once('.'));
        match parts {
            Some((database, table)) if !database.is_empty() && !table.is_empty() => {
                let database = if database.starts_with("dfs://") {
                    database.to_owned()
                } else {
                    format!("dfs://{database}")
                };
                Ok(Self::Table { database, table: table.to_owned() })
            }
            _ => Err(format!("`{text}` is not one of `new`, `off`, `table DB.TABLE`")),
        }
    }
}

/// A host of a cluster: `CLUSTER/HOST`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct ClusterHost {
    pub(crate) cluster: ClusterId,
    pub(crate) host: HostId,
}

impl FromStr for ClusterHost {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let parsed = text.split_once('/').and_then(|(cluster, host)| {
            Some(Self { cluster: cluster.parse().ok()?, host: host.parse().ok()? })
        });
        parsed
            .ok_or_else(|| format!("`{text}` does not name cluster and host: write `CLUSTER/HOST`"))
    }
}

/// A host, in one of its clusters or in all: `[CLUSTER/]HOST`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct HostInCluster {
    pub(crate) cluster: Option<ClusterId>,
    pub(crate) host: HostId,
}

impl FromStr for HostInCluster {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        if text.contains('/') {
            return text
                .parse()
                .map(|ClusterHost { cluster, host }| Self { cluster: Some(cluster), host });
        }
        text.parse::<HostId>()
            .map(|host| Self { cluster: None, host })
            .map_err(|error| error.to_string())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_override_may_be_full_width_and_its_reason_stays_as_typed() {
        let typed: Override = "Ｒｏｏｍ＝扩容中，Ａ＝1".parse().unwrap();
        assert_eq!((typed.gate.as_str(), typed.reason.as_str()), ("room", "扩容中，Ａ＝1"));
    }
}
