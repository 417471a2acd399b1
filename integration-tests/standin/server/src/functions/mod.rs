//! The functions of a node: which there are, who may call them where, and what they do.

mod calendars;
mod chunks;
mod cluster;
mod configuration;
mod dfs;
mod engines;
mod identity;
mod insert;
pub(crate) mod jobs;
pub(crate) mod memory;
mod operate;
mod pipelines;
mod plugins;
mod read;
pub(crate) mod remote;
mod stream_files;
pub(crate) mod stream_groups;
mod streams;
mod subscriptions;
mod table;
pub(crate) mod users;

use std::net::SocketAddr;
use std::sync::{Arc, Mutex};

use standin_lang::eval::{BoxFuture, CallError, Host, RegexLoop, Scan, Session, UNKNOWN_FUNCTION};
use standin_lang::value::{Table, TableHandle, Value, Vector};

use crate::call_log;
use crate::config::Role;
use crate::faults::Kind;
use crate::node::Node;
use crate::node::log::local_ms;
use crate::quirks::{Change, Quirk};

/// The result of a function.
pub(crate) type Outcome = Result<Value, CallError>;

/// Where a function may be called.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum AllowedNodes {
    Any,
    Controllers,
    /// Data and compute nodes.
    Workers,
}

/// Who may call it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum AllowedUsers {
    Anybody,
    /// Whoever is logged in.
    Users,
    Administrators,
}

/// A function: its name, its parameters, where and by whom it may be called.
#[derive(Clone, Copy, Debug)]
struct Function {
    name: &'static str,
    parameters: &'static [&'static str],
    on: AllowedNodes,
    by: AllowedUsers,
}

const fn f(
    name: &'static str,
    parameters: &'static [&'static str],
    on: AllowedNodes,
    by: AllowedUsers,
) -> Function {
    Function { name, parameters, on, by }
}

/// All functions, by group.
const GROUPS: &[&[Function]] = &[
    identity::FUNCTIONS,
    configuration::FUNCTIONS,
    cluster::FUNCTIONS,
    operate::FUNCTIONS,
    remote::FUNCTIONS,
    dfs::FUNCTIONS,
    chunks::FUNCTIONS,
    users::FUNCTIONS,
    jobs::FUNCTIONS,
    streams::FUNCTIONS,
    subscriptions::FUNCTIONS,
    plugins::FUNCTIONS,
    calendars::FUNCTIONS,
    pipelines::FUNCTIONS,
    engines::FUNCTIONS,
    stream_groups::FUNCTIONS,
];

fn find(name: &str) -> Option<(usize, &'static Function)> {
    GROUPS.iter().enumerate().find_map(|(group, functions)| {
        functions.iter().find(|function| function.name == name).map(|function| (group, function))
    })
}

pub(crate) struct Call<'a> {
    caller: &'a Caller,
    node: &'a Arc<Node>,
    session: &'a mut Session,
    name: &'a str,
    args: Vec<Value>,
}

impl Call<'_> {
    /// An argument; `Nothing` if it is missing.
    fn arg(&self, place: usize) -> &Value {
        self.args.get(place).unwrap_or(&Value::Nothing)
    }

    /// An argument, if it is there.
    fn optional(&self, place: usize) -> Option<&Value> {
        self.args.get(place).filter(|value| !matches!(value, Value::Nothing))
    }

    /// An argument that is a text.
    fn text(&self, place: usize) -> Result<String, CallError> {
        let text = self.arg(place).as_str().map(str::to_owned);
        text.ok_or_else(|| self.type_error(place, "a string"))
    }

    /// An argument that is one text or several.
    fn texts(&self, place: usize) -> Result<Vec<String>, CallError> {
        self.arg(place).to_texts().ok_or_else(|| self.type_error(place, "a string or strings"))
    }

    /// An argument that is a number.
    fn number(&self, place: usize) -> Result<i64, CallError> {
        self.arg(place).as_i64().ok_or_else(|| self.type_error(place, "a number"))
    }

    fn type_error(&self, place: usize, wanted: &str) -> CallError {
        CallError::Error(format!("{}: argument {} must be {wanted}", self.name, place + 1))
    }

    /// The error of a server version that does not have the function. That is no gap in the simulated server.
    fn not_in_this_version(&self) -> CallError {
        CallError::Error(format!("{UNKNOWN_FUNCTION} {}", self.name))
    }

    /// Something that this stand-in does not do: noted, so that no test passes by luck.
    fn unmodelled(&self, what: &str) -> CallError {
        self.caller.record_unmodelled(what);
        CallError::Error(format!("the stand-in does not model {what}"))
    }
}

/// The evaluator's host: the node, for one client.
#[derive(Debug)]
pub(crate) struct Caller {
    node: Arc<Node>,
    remote: SocketAddr,
    inserts: Mutex<Vec<u64>>,
}

impl Caller {
    pub(crate) fn new(node: Arc<Node>, remote: SocketAddr) -> Self {
        Self { node, remote, inserts: Mutex::new(Vec::new()) }
    }

    /// For what the node does by itself or for another node.
    pub(crate) fn internal(node: Arc<Node>) -> Self {
        let remote = SocketAddr::from(([127, 0, 0, 1], node.shared.site.port));
        Self::new(node, remote)
    }

    pub(crate) fn node(&self) -> &Arc<Node> {
        &self.node
    }

    /// Where the client is.
    pub(crate) const fn remote(&self) -> SocketAddr {
        self.remote
    }

    /// Inserts of the request that just ended.
    pub(crate) fn take_inserts(&self) -> Vec<u64> {
        match self.inserts.lock() {
            Ok(mut inserts) => std::mem::take(&mut *inserts),
            Err(poisoned) => std::mem::take(&mut *poisoned.into_inner()),
        }
    }

    /// Nothing of it is to be answered for.
    fn drop_insert(&self, tid: u64) {
        match self.inserts.lock() {
            Ok(mut inserts) => inserts.retain(|known| *known != tid),
            Err(poisoned) => poisoned.into_inner().retain(|known| *known != tid),
        }
    }

    fn add_insert(&self, tid: u64) {
        match self.inserts.lock() {
            Ok(mut inserts) => inserts.push(tid),
            Err(poisoned) => poisoned.into_inner().push(tid),
        }
    }

    /// May this session call this function on this node?
    fn check(&self, session: &Session, function: &Function) -> Result<(), CallError> {
        let (role, name) = (self.node.shared.role, function.name);
        let placed = match function.on {
            AllowedNodes::Any => true,
            AllowedNodes::Controllers => role == Role::Controller,
            AllowedNodes::Workers => matches!(role, Role::DataNode | Role::ComputeNode),
        };
        if !placed {
            return Err(CallError::Error(match function.on {
                AllowedNodes::Controllers => {
                    format!("Only master or single mode supports function {name}")
                }
                AllowedNodes::Any | AllowedNodes::Workers => {
                    format!("Only data node or compute node supports function {name}")
                }
            }));
        }
        let allowed = match function.by {
            AllowedUsers::Anybody => true,
            AllowedUsers::Users => !session.user.is_empty(),
            AllowedUsers::Administrators => session.admin || session.rights.contains(name),
        };
        if allowed {
            return Ok(());
        }
        Err(CallError::Error(match function.by {
            AllowedUsers::Administrators => {
                format!("Only administrators can execute the function {name}.")
            }
            AllowedUsers::Anybody | AllowedUsers::Users => {
                format!("Please log in to execute the function {name}.")
            }
        }))
    }

    async fn dispatch(&self, session: &mut Session, name: &str, args: Vec<Value>) -> Outcome {
        let Some((group, function)) = find(name) else { return Err(CallError::Unknown) };
        self.check(session, function)?;
        let shared = &self.node.shared;
        call_log::log_function(&shared.faults, name);
        if let Some(delay) = shared.faults.delay_of(name) {
            tokio::time::sleep(delay).await;
        }
        if shared.faults.get(Kind::OutOfMemory).is_some_and(|which| which == name) {
            return Err(CallError::text("Out of memory"));
        }

        let is_strange = shared
            .faults
            .get(Kind::StrangeAnswer)
            .is_some_and(|which| which == name || which == format!("{name}@{}", shared.version));
        let mut refuses = name == "tableInsert"
            && shared.faults.get(Kind::RefuseInserts) == Some(shared.version.to_string());
        while name == "tableInsert" && shared.faults.get(Kind::HangInserts).is_some() {
            refuses = true;
            tokio::time::sleep(std::time::Duration::from_millis(100)).await;
        }

        let change =
            is_strange.then_some(Change::Unreadable).or_else(|| refuses.then_some(Change::Refused));
        let mut call = Call { caller: self, node: &self.node, session, name, args };
        match change.or_else(|| shared.quirks().change_of(name)) {
            Some(Change::Missing) => return Err(call.not_in_this_version()),
            Some(Change::Refused) => return Err(CallError::text("The operation was rejected.")),
            Some(Change::Unreadable) => {
                let column = ("strangeColumn", Vector::ints([1]));
                return Value::table([column]).map_err(|error| CallError::Error(error.to_string()));
            }
            None => {}
        }
        // In the order of `GROUPS`.
        match group {
            0 => identity::call(&mut call).await,
            1 => configuration::call(&mut call).await,
            2 => cluster::call(&mut call).await,
            3 => operate::call(&mut call).await,
            4 => remote::call(&mut call).await,
            5 => dfs::call(&mut call).await,
            6 => chunks::call(&mut call).await,
            7 => users::call(&mut call).await,
            8 => jobs::call(&mut call).await,
            9 => streams::call(&mut call).await,
            10 => subscriptions::call(&mut call).await,
            11 => plugins::call(&mut call).await,
            12 => calendars::call(&call),
            13 => pipelines::call(&call),
            14 => engines::call(&call),
            _ => stream_groups::call(&mut call).await,
        }
    }
}

impl Host for Caller {
    fn has_function(&self, name: &str) -> bool {
        find(name).is_some()
    }

    fn call<'a>(
        &'a self,
        session: &'a mut Session,
        name: &'a str,
        args: Vec<Value>,
    ) -> BoxFuture<'a, Result<Value, CallError>> {
        Box::pin(self.dispatch(session, name, args))
    }

    fn read_table<'a>(
        &'a self,
        session: &'a mut Session,
        handle: &'a TableHandle,
        scan: &'a Scan,
    ) -> BoxFuture<'a, Result<Table, CallError>> {
        Box::pin(read::table(self, session, handle, scan))
    }

    fn parameters(&self, name: &str) -> Option<&'static [&'static str]> {
        find(name).map(|(_, function)| function.parameters)
    }

    fn record_unmodelled(&self, what: &str) {
        self.node.memory.record_unmodelled(what);
        self.node.shared.log.warning(&format!("The stand-in does not model: {what}"));
    }

    fn regex_loop(&self) -> RegexLoop {
        let quirks = self.node.shared.quirks();
        if quirks.has(Quirk::RegexFirstOnly) {
            RegexLoop::FirstOnly
        } else if quirks.has(Quirk::RegexAnchorRepeats) {
            RegexLoop::AnchorRepeats
        } else {
            RegexLoop::All
        }
    }

    fn now_ms(&self) -> i64 {
        local_ms()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_function_is_there_once() {
        let mut names: Vec<_> =
            GROUPS.iter().flat_map(|group| group.iter().map(|f| f.name)).collect();
        let count = names.len();
        names.sort_unstable();
        names.dedup();
        assert_eq!(names.len(), count);
    }
}
