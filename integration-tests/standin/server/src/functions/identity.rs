//! Who a node is, and whether it is ready.

use std::path::Path;
use std::time::Duration;

use standin_lang::eval::CallError;
use standin_lang::value::{Type, Value, Vector};

use super::table::{Rows, text};
use super::{AllowedNodes, AllowedUsers, Call, Function, Outcome, f};
use crate::config::Role;
use crate::faults::Kind;
use crate::node::{Node, NodeEngine};
use crate::package::license::{CLIENT, License};
use crate::quirks::Quirk;

pub(super) const FUNCTIONS: &[Function] = &[
    f("version", &[], AllowedNodes::Any, AllowedUsers::Anybody),
    f("getNodeAlias", &[], AllowedNodes::Any, AllowedUsers::Anybody),
    f("getNodeType", &[], AllowedNodes::Any, AllowedUsers::Anybody),
    f("getControllerAlias", &[], AllowedNodes::Any, AllowedUsers::Anybody),
    f("getActiveMaster", &[], AllowedNodes::Controllers, AllowedUsers::Anybody),
    f("isControllerInitialized", &[], AllowedNodes::Controllers, AllowedUsers::Anybody),
    f("isDataNodeInitialized", &[], AllowedNodes::Workers, AllowedUsers::Anybody),
    f("isNodeInitialized", &[], AllowedNodes::Any, AllowedUsers::Anybody),
    f("getRequiredAPIVersion", &[], AllowedNodes::Any, AllowedUsers::Anybody),
    f("isClientAuth", &[], AllowedNodes::Any, AllowedUsers::Anybody),
    f("license", &["fileName", "pubKeyFile", "read"], AllowedNodes::Any, AllowedUsers::Anybody),
    f("sleep", &["milliseconds"], AllowedNodes::Any, AllowedUsers::Anybody),
    f("standinUnmodelled", &[], AllowedNodes::Any, AllowedUsers::Anybody),
];

pub(super) async fn call(call: &mut Call<'_>) -> Outcome {
    let shared = &call.node.shared;
    match call.name {
        "version" => Ok(Value::string(version(call.node))),
        "getNodeAlias" => Ok(Value::string(shared.alias())),
        "getNodeType" => Ok(Value::int(shared.role.number())),
        "getActiveMaster" if shared.has(Quirk::ActiveMasterAsSite) => {
            let alias = call.node.leader().await?;
            Ok(Value::string(shared.controller(&alias).map_or(alias, ToString::to_string)))
        }
        "getControllerAlias" | "getActiveMaster" => call.node.leader().await.map(Value::string),
        "isControllerInitialized" => controller_initialized(call.node).await,
        "isNodeInitialized" if shared.has(Quirk::FollowerNotInitialized) => {
            Ok(Value::bool(call.node.redirect().await.is_none() && call.node.is_ready().await))
        }
        "isDataNodeInitialized" | "isNodeInitialized" => {
            Ok(Value::bool(call.node.is_ready().await))
        }
        "getRequiredAPIVersion" => Ok(Value::any([Value::int(0), Value::string("")])),
        "isClientAuth" => Ok(Value::bool(shared.is_on("enableClientAuth"))),
        "license" => match call.optional(0) {
            None => Ok(license(&shared.license)),
            Some(_) if shared.has(Quirk::LicenseTakesNoFile) => {
                Err(CallError::text("Usage: license(). Too many parameters."))
            }
            Some(_) => match License::load(Path::new(&call.text(0)?)) {
                Ok(found) => Ok(license(&found)),
                Err(error) => Err(CallError::Error(error.to_string())),
            },
        },
        "sleep" => {
            let ms = u64::try_from(call.number(0)?).unwrap_or(0);
            tokio::time::sleep(Duration::from_millis(ms)).await;
            Ok(Value::Nothing)
        }
        "standinUnmodelled" => unmodelled(call.node),
        _ => Err(CallError::Unknown),
    }
}

/// What `version()` answers; a fault can make it lie.
pub(super) fn version(node: &Node) -> String {
    let shared = &node.shared;
    if let Some(version) = shared.faults.get(Kind::ReportOldVersion) {
        let has_date = version.contains(' ');
        return if has_date { version } else { format!("{version} {}", shared.trailer.date) };
    }
    if shared.has(Quirk::UnreadableVersion) {
        return "DolphinDB, winter release".to_owned();
    }
    if shared.has(Quirk::RewordedVersion) {
        return format!("DolphinDB (built 2026.10.10) v{}, Linux", shared.trailer.version);
    }
    shared.trailer.version_line()
}

/// On a follower the question goes to the leader.
async fn controller_initialized(node: &Node) -> Outcome {
    let NodeEngine::Controller(engine) = &node.brain else { return Err(CallError::Unknown) };
    let look = |m: &mut crate::node::controller::ControllerMachine, now| {
        let leader = m.controller.raft().leader().cloned();
        (m.controller.is_leader(now), m.controller.is_initialized(now), leader)
    };
    let (leads, initialized, leader) = engine.with_machine(look).await.map_err(CallError::Error)?;
    if leads || leader.is_none() {
        return Ok(Value::bool(initialized));
    }
    Err(node.not_leader(leader.as_deref()))
}

fn license(license: &License) -> Value {
    Value::dictionary([
        ("authorization", Value::string(license.authorization.clone())),
        ("licenseType", Value::int(license.license_type)),
        ("maxMemoryPerNode", Value::int(license.max_memory_per_node)),
        ("bindCores", Value::null()),
        ("maxCoresPerNode", Value::int(license.max_cores_per_node)),
        ("clientName", Value::string(CLIENT)),
        ("port", Value::int(0)),
        ("bindCPU", Value::bool(false)),
        ("expiration", {
            let day = Value::string(license.expiration.clone()).to_vector();
            day.and_then(|day| day.cast(Type::Date)).map_or(Value::null(), |day| day.get(0))
        }),
        ("maxNodes", Value::int(license.max_nodes)),
        ("version", Value::string(license.version.clone())),
        ("modules", Value::long(license.modules)),
        ("productKey", Value::string(license.product_key.clone())),
    ])
}

/// How much clients wanted that this stand-in does not have, and the last of it.
fn unmodelled(node: &Node) -> Outcome {
    let (count, last) = node.memory.unmodelled();
    let mut rows = Rows::new(&[("what", Type::String)]);
    for what in last {
        rows.push([text(what)]);
    }
    Ok(Value::dictionary([
        ("count", Value::long(i64::try_from(count).unwrap_or(i64::MAX))),
        ("last", rows.into_outcome()?),
    ]))
}

/// Is a role one of those that keep or compute data?
pub(super) fn is_worker(role: Role) -> bool {
    matches!(role, Role::DataNode | Role::ComputeNode)
}

/// Texts as an answer.
pub(super) fn texts(texts: impl IntoIterator<Item = String>) -> Value {
    Value::Vector(Vector::strings(texts))
}
