//! A lab's repeated queries to its coordinators, over persistent connections. Starting a process for each query would
//! take CPU time from what the lab waits for.

use std::time::Duration;

use grayfin_proto::{
    MESSAGE_MAX,
    tls::certificate_files::TlsFiles,
    v1::{Document, Empty, RolloutName, operator_client::OperatorClient},
    wire::documents,
};
use serde::de::DeserializeOwned;
use serde_json::Value;
use tonic::transport::Channel;

use super::Lab;
use crate::wait;

/// For one coordinator; the command line has more patience.
const ANSWER_LIMIT: Duration = Duration::from_secs(3);

/// The mark of an answer that may be old.
const STALE: &str = "grayfin-stale";

/// An operator's connection to a coordinator.
pub(crate) type Operator = OperatorClient<Channel>;

/// A read-only query.
#[derive(Debug, Clone, Copy)]
pub(crate) enum Query<'a> {
    /// Where the rollout with this id stands.
    Rollout(&'a str),
    /// What can be done about it.
    Explain(&'a str),
    /// Where every rollout stands, the newest first.
    Rollouts,
    /// The locks of all clusters.
    Locks,
    /// All hosts, and whose agent is connected.
    Hosts,
}

impl<'a> Query<'a> {
    /// Queries one coordinator; `None` if it has no authoritative answer.
    async fn send(self, mut to: Operator) -> Option<Document> {
        let named = |id: &str| RolloutName { id: id.to_owned(), cluster: String::new() };
        let answer = match self {
            Self::Rollout(id) => to.status(named(id)).await,
            Self::Explain(id) => to.explain(named(id)).await,
            Self::Rollouts => to.list(Empty {}).await,
            Self::Locks => to.holds(Empty {}).await,
            Self::Hosts => to.hosts(Empty {}).await,
        };
        let answer = answer.ok()?;
        if answer.metadata().contains_key(STALE) { None } else { Some(answer.into_inner()) }
    }

    /// The same query as CLI arguments.
    fn cli_args(self) -> Vec<&'a str> {
        match self {
            Self::Rollout(id) => vec!["rollout", "status", id, "--json"],
            Self::Explain(id) => vec!["explain", id, "--json"],
            Self::Rollouts => vec!["rollout", "list", "--json"],
            Self::Locks => vec!["lock", "show", "--json"],
            Self::Hosts => vec!["hosts", "--json"],
        }
    }
}

/// The actions of 0.5.0 lack `kind`. No lab reads them from an older build.
fn drop_untyped_actions(answer: &mut Value) {
    if let Some(Value::Array(actions)) = answer.pointer_mut("/situation/actions") {
        actions.retain(|action| action.get("kind").is_some());
    }
    answer.as_array_mut().into_iter().flatten().for_each(drop_untyped_actions);
}

impl Lab {
    /// Queries the coordinators. If none answers immediately, falls back to the CLI, which waits for an answer and
    /// reports why there is none.
    pub(crate) async fn query<T: DeserializeOwned>(
        &self,
        question: Query<'_>,
    ) -> anyhow::Result<T> {
        for (place, operator) in self.cached_operators()?.into_iter().enumerate() {
            let asked = Box::pin(question.send(operator));
            if let Ok(Some(document)) = wait::within("an answer", ANSWER_LIMIT, asked).await {
                self.prefer_operator(place);
                return self.parse_answer(documents::read("answer", Some(&document))?);
            }
        }
        self.cli_json(&question.cli_args()).await
    }

    /// Reads a coordinator's answer, which may be that of an older build.
    pub(crate) fn parse_answer<T: DeserializeOwned>(&self, mut answer: Value) -> anyhow::Result<T> {
        if self.spec.options.other_build.is_some() {
            drop_untyped_actions(&mut answer);
        }
        Ok(serde_json::from_value(answer)?)
    }

    pub fn operator_files(&self) -> TlsFiles {
        let pki = self.paths.pki();
        TlsFiles {
            ca: pki.join("ca.pem"),
            cert: pki.join("operator.pem"),
            key: pki.join("operator.key"),
        }
    }

    /// An operator's connection to each coordinator, in the order of their numbers.
    pub fn operators(&self) -> anyhow::Result<Vec<Operator>> {
        let files = self.operator_files();
        let mut operators = Vec::new();
        for coordinator in &self.spec.topology.coordinators {
            let operator = OperatorClient::new(files.channel(&coordinator.address)?);
            operators.push(operator.max_decoding_message_size(MESSAGE_MAX));
        }
        Ok(operators)
    }

    /// The persistent connections, the one that answered last in front.
    fn cached_operators(&self) -> anyhow::Result<Vec<Operator>> {
        let mut kept = self.operators.lock();
        if kept.is_empty() {
            *kept = self.operators()?;
        }
        Ok(kept.clone())
    }

    fn prefer_operator(&self, place: usize) {
        let mut kept = self.operators.lock();
        if place < kept.len() {
            kept.swap(0, place);
        }
    }
}
