//! Commands that steps send to DolphinDB: start data nodes, flush caches. Each is sent once, on a
//! fresh connection. Without a reply the outcome is reported as unknown, never guessed.

mod temporary_settings;

use grayfin_proto::net::client::error_chain;
use grayfin_types::{NodeAlias, host::NodeSpec, reason::Observed};

use crate::{
    ddb::{
        CallOptions, RedirectTag, Value, Vector,
        catalogue::{
            Account, CHECKPOINT_HA_MVCC, FLUSH_COMPUTE_NODE_MEM_CACHE, FLUSH_OLAP_CACHE,
            FLUSH_PKEY_CACHE, FLUSH_TSDB_CACHE, Function, GET_HA_MVCC_RAFT_GROUPS, START_DATA_NODE,
        },
        pool::QueryError,
    },
    probe::{
        Prober,
        memory::{self, PendingTransactions},
    },
};

/// The functions that flush caches to disk, on the nodes that have them.
const FLUSHES: [&Function; 4] =
    [&FLUSH_OLAP_CACHE, &FLUSH_TSDB_CACHE, &FLUSH_PKEY_CACHE, &FLUSH_COMPUTE_NODE_MEM_CACHE];

/// Why a command did not succeed.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum CommandError {
    #[error("there is no leading controller to ask: {0}")]
    NoLeader(String),
    #[error("`{command}` was not sent: {why}")]
    NotSent {
        /// The function.
        command: &'static str,
        /// What kept it from being sent.
        why: String,
    },
    #[error("`{command}` was refused: {why}")]
    Refused {
        /// The function.
        command: &'static str,
        /// The node's error message.
        why: String,
    },
    /// It was sent and no reply came: it may take effect, now or later.
    #[error("the outcome of `{command}` is unknown: {why}")]
    OutcomeUnknown {
        /// The function.
        command: &'static str,
        /// What happened instead of a reply.
        why: String,
    },
}

impl CommandError {
    /// Whether the command may have taken effect, or may still.
    pub const fn is_outcome_unknown(&self) -> bool {
        matches!(self, Self::OutcomeUnknown { .. })
    }
}

impl Prober {
    /// Asks the leading controller to start data and compute nodes. Success means that it accepted;
    /// only their processes show whether they start.
    ///
    /// The vendor's web UI names nodes by alias, the manual by `host:port`. A version may refuse
    /// one form, or accept it and do nothing. So a refusal is retried immediately in the other
    /// form, and the next call starts with the form that was not accepted last.
    pub async fn start_data_nodes(&self, aliases: &[NodeAlias]) -> Result<(), CommandError> {
        let leader = self.find_leader().await.map_err(CommandError::NoLeader)?;
        let nodes = self.nodes().await;

        let site_of = |alias: &NodeAlias| {
            let spec = nodes.iter().find(|spec| spec.alias == *alias)?;
            Some(format!("{}:{}", spec.address, spec.port))
        };
        let by_alias = Some(aliases.iter().map(NodeAlias::to_string).collect());
        let mut forms: [(bool, Option<Vec<String>>); 2] =
            [(false, by_alias), (true, aliases.iter().map(site_of).collect())];
        if self.0.lock_cache().starts_by_site {
            forms.reverse();
        }

        let mut first_refusal = None;
        for (by_site, names) in forms {
            let Some(names) = names else { continue };
            match self
                .send_command(&leader, &START_DATA_NODE, &[Value::Vector(Vector::text(names))])
                .await
            {
                Ok(()) => {
                    self.0.lock_cache().starts_by_site = !by_site;
                    return Ok(());
                }
                Err(refusal @ CommandError::Refused { .. }) => {
                    first_refusal.get_or_insert(refusal);
                }
                Err(error) => return Err(error),
            }
        }
        first_refusal.map_or(Ok(()), Err)
    }

    /// Flushes a node's caches to disk, to shorten its stop and its next start. Returns the
    /// refusals: one engine's does not stop the others. An engine that a version lacks, or that
    /// is off, has nothing to flush.
    pub async fn flush_caches(&self, spec: &NodeSpec) -> Result<Vec<String>, CommandError> {
        let version = self.query_version(spec).await;
        let is_supported = |function: &Function| match &version {
            Ok(Observed::Known(version)) => function.exists_in(version),
            Ok(Observed::Unknown(_)) | Err(_) => function.since.is_empty(),
        };

        let flushes = FLUSHES.into_iter().filter(|f| f.on.includes(spec.role) && is_supported(f));
        let mut commands: Vec<(&Function, Vec<Value>)> = flushes.map(|f| (f, vec![])).collect();
        if CHECKPOINT_HA_MVCC.on.includes(spec.role) && is_supported(&CHECKPOINT_HA_MVCC) {
            let groups = self.mvcc_groups(spec).await;
            commands
                .extend(groups.into_iter().map(|id| (&CHECKPOINT_HA_MVCC, vec![Value::int(id)])));
        }

        let mut refusals = Vec::new();
        for (function, arguments) in commands {
            match self.send_command(spec, function, &arguments).await {
                Ok(()) => {}
                Err(CommandError::Refused { why, .. }) if is_unsupported(&why) => {}
                Err(error @ CommandError::Refused { .. }) => refusals.push(error.to_string()),
                Err(error) => return Err(error),
            }
        }
        Ok(refusals)
    }

    /// The MVCC Raft groups that a node is in. If it does not report them, they are not
    /// checkpointed: its next start takes longer, but loses nothing.
    async fn mvcc_groups(&self, spec: &NodeSpec) -> Vec<i32> {
        let call = CallOptions::urgent(self.0.options.probe);
        let response = match self.0.pool.query(spec, &GET_HA_MVCC_RAFT_GROUPS, &[], &call).await {
            Ok(response) => response,
            Err(error) => {
                let alias = &spec.alias;
                let reason = error.describe();
                tracing::warn!(%alias, %reason, "the Raft groups of MVCC tables are unknown");
                return Vec::new();
            }
        };

        let ids = response.table().and_then(|table| table.column("id"));
        let id_at =
            |row| ids.and_then(|ids| ids.integer(row)).and_then(|id| i32::try_from(id).ok());
        (0..ids.map_or(0, Vector::len)).filter_map(id_at).collect()
    }

    /// Queries a data node's transactions that are not yet persisted in its files: a stop waits for
    /// them, or a start replays them.
    pub async fn pending_transactions(
        &self,
        spec: &NodeSpec,
    ) -> Result<PendingTransactions, String> {
        let call = CallOptions::urgent(self.0.options.probe);
        match memory::pending_transactions(&self.0.pool, spec, &call).await {
            Ok(pending) => Ok(pending),
            Err(QueryError::Call(error)) if error.is_unknown_function() => {
                Ok(PendingTransactions::default())
            }
            Err(error) => Err(error.describe()),
        }
    }

    async fn send_command(
        &self,
        spec: &NodeSpec,
        function: &'static Function,
        arguments: &[Value],
    ) -> Result<(), CommandError> {
        let command = function.name;
        self.0.pool.credentials().refresh();
        let lease = self.0.pool.open(spec, Account::Operate, self.0.options.probe).await;
        let mut lease =
            lease.map_err(|error| CommandError::NotSent { command, why: error.describe() })?;

        let call = CallOptions::normal(self.0.options.command);
        match lease.call_function(function, arguments, &call).await {
            Ok(_) => Ok(()),
            Err(error) if error.is_server() => match error.tag() {
                Some(RedirectTag::NotLeader) => Err(CommandError::NoLeader(error_chain(&error))),
                Some(_) | None => Err(CommandError::Refused { command, why: error_chain(&error) }),
            },
            Err(error) if error.is_outcome_unknown() => {
                Err(CommandError::OutcomeUnknown { command, why: error_chain(&error) })
            }
            Err(error) => Err(CommandError::NotSent { command, why: error_chain(&error) }),
        }
    }
}

/// Whether an error text means that the server lacks the function, or has the engine off.
fn is_unsupported(text: &str) -> bool {
    let text = text.to_ascii_lowercase();
    ["recognize", "not defined", "not enabled", "isn't enabled", "disabled", "not supported"]
        .iter()
        .any(|part| text.contains(part))
}
