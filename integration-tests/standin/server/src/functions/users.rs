//! Users, passwords and rights.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::Duration;

use data_encoding::HEXLOWER;
use ring::digest::SHA256;
use standin_lang::eval::{CallError, Session};
use standin_lang::value::{TableHandle, Type, Value};
use standin_lang::wire::login_key;
use standin_model::message::LeaderRequest;
use standin_model::meta::{Command, User};

use super::identity::texts;
use super::table::{Rows, flag, text};
use super::{AllowedNodes, AllowedUsers, Call, Function, Outcome, f};
use crate::call_log;
use crate::config::Role;
use crate::node::session::LockoutPolicy;
use crate::node::{Node, NodeEngine};
use crate::quirks::Quirk;

pub(super) const FUNCTIONS: &[Function] = &[
    f("login", &["userId", "password", "encrypted"], AllowedNodes::Any, AllowedUsers::Anybody),
    f("getDynamicPublicKey", &[], AllowedNodes::Any, AllowedUsers::Anybody),
    f("logout", &["userId"], AllowedNodes::Any, AllowedUsers::Anybody),
    f("getCurrentSessionAndUser", &[], AllowedNodes::Any, AllowedUsers::Anybody),
    f(
        "createUser",
        &["userId", "password", "groupIds", "isAdmin"],
        AllowedNodes::Any,
        AllowedUsers::Administrators,
    ),
    f("deleteUser", &["userId"], AllowedNodes::Any, AllowedUsers::Administrators),
    f("grant", &["userId", "accessType", "objs"], AllowedNodes::Any, AllowedUsers::Administrators),
    f("revoke", &["userId", "accessType", "objs"], AllowedNodes::Any, AllowedUsers::Administrators),
    f("getUserList", &[], AllowedNodes::Any, AllowedUsers::Administrators),
    f(
        "getUserAccess",
        &["userIds", "finalAccess"],
        AllowedNodes::Any,
        AllowedUsers::Administrators,
    ),
];

/// The words for a wrong name as well as for a wrong password.
const WRONG: &str = "The user name or password is incorrect.";
/// Before this version only controllers know what users may do.
const ACCESS_EVERYWHERE: [u32; 4] = [2, 0, 9, 0];
/// From this version on an agent can log users in, without high availability.
const AGENT_LOGIN_SINCE: [u32; 4] = [3, 0, 2, 0];

pub(super) async fn call(call: &mut Call<'_>) -> Outcome {
    match call.name {
        "login" => {
            let (mut user, mut password) = (call.text(0)?, call.text(1)?);
            if call.arg(2).as_bool() == Some(true) {
                let decrypted = login_key::decrypt(&user).zip(login_key::decrypt(&password));
                (user, password) = decrypted.ok_or_else(|| CallError::text(WRONG))?;
            } else {
                call_log::log_clear_text_login(&call.node.shared.faults, &user);
            }
            let from = call.caller.remote.ip();
            login(call.node, call.session, from, &user, &password).await?;
            Ok(Value::bool(true))
        }
        "getDynamicPublicKey" => login_key::public_pem()
            .map(Value::string)
            .ok_or_else(|| CallError::text("There is no key.")),
        "logout" => {
            call.session.user.clear();
            call.session.admin = false;
            call.session.rights.clear();
            Ok(Value::Nothing)
        }
        "getCurrentSessionAndUser" => {
            let session = call.session.id.parse::<i64>().unwrap_or(0);
            let user = if call.session.user.is_empty() { "guest" } else { &call.session.user };
            Ok(Value::any([Value::long(session), Value::string(user)]))
        }
        "createUser" => {
            let (name, password) = (call.text(0)?, call.text(1)?);
            if call.node.user(&name).await?.is_some() {
                return Err(CallError::Error(format!("The user {name} already exists.")));
            }
            let admin = call.arg(3).as_bool() == Some(true);
            let user = User { secret: digest(&password), admin, grants: BTreeSet::new() };
            change(call.node, Command::SetUser { name, user }).await
        }
        "deleteUser" => change(call.node, Command::DropUser { name: call.text(0)? }).await,
        "grant" | "revoke" => grant(call).await,
        "getUserList" => {
            let users = users(call.node).await?;
            Ok(texts(users.into_iter().map(|(name, _)| name).filter(|name| name != "admin")))
        }
        "getUserAccess" => access(call).await,
        _ => Err(CallError::Unknown),
    }
}

/// A salted digest of a password.
pub(crate) fn digest(password: &str) -> String {
    let salt: [u8; 16] = rand::random();
    with_salt(&HEXLOWER.encode(&salt), password)
}

fn with_salt(salt: &str, password: &str) -> String {
    let sum = ring::digest::digest(&SHA256, format!("{salt}:{password}").as_bytes());
    format!("{salt}${}", HEXLOWER.encode(sum.as_ref()))
}

fn password_matches(secret: &str, password: &str) -> bool {
    let salt = secret.split_once('$').map_or("", |(salt, _)| salt);
    with_salt(salt, password) == secret
}

/// Logs a session in, or says why not; with enhanced security wrong passwords lock a user out, at the
/// address that they came from.
pub(crate) async fn login(
    node: &Node,
    session: &mut Session,
    from: IpAddr,
    name: &str,
    password: &str,
) -> Result<(), CallError> {
    let shared = &node.shared;
    if shared.role == Role::DdbAgent
        && (shared.ha || !shared.version.is_at_least(AGENT_LOGIN_SINCE))
    {
        return Err(CallError::text("login is not supported on an agent."));
    }
    if shared.has(Quirk::FollowerRefusesLogin)
        && let Some(redirect) = node.redirect().await
    {
        return Err(redirect);
    }
    let locks = shared.is_on("enhancedSecurityVerification");
    let number = |key| shared.setting(key).and_then(|text| text.parse::<u32>().ok());
    let minutes = number("failedLoginLockTime").unwrap_or(10);
    let lock = LockoutPolicy {
        attempts: number("failedLoginAttempts").unwrap_or(5),
        time: shared.scaled(Duration::from_secs(60 * u64::from(minutes))),
    };
    let who = (name.to_owned(), from);
    if locks && node.sessions.is_locked(&who, &lock) {
        return Err(CallError::Error(format!(
            "The user {name} is locked: too many wrong passwords. Try again in {minutes} minutes."
        )));
    }
    let user = node.user(name).await?;
    let Some(user) = user.filter(|user| password_matches(&user.secret, password)) else {
        // Not the server's words: tests count how often a wrong password is tried.
        let shown: String = name.chars().filter(char::is_ascii_graphic).take(64).collect();
        shared.log.warning(&format!("standin: failed login of {shown}"));
        if locks {
            node.sessions.record_failed_login(&who, &lock);
        }
        return Err(CallError::text(WRONG));
    };
    node.sessions.record_successful_login(&who);
    name.clone_into(&mut session.user);
    session.admin = user.admin;
    session.rights = user.grants;
    Ok(())
}

pub(super) async fn change(node: &Node, command: Command) -> Outcome {
    node.ask_leader(LeaderRequest::Change(command)).await?;
    Ok(Value::Nothing)
}

async fn require_user(node: &Node, name: &str) -> Result<User, CallError> {
    let user = node.user(name).await?;
    user.ok_or_else(|| CallError::Error(format!("The user {name} does not exist.")))
}

async fn users(node: &Node) -> Result<Vec<(String, User)>, CallError> {
    let users = match &node.brain {
        NodeEngine::Controller(engine) => {
            engine.with_machine(|m, _| m.controller.meta().users.clone()).await
        }
        NodeEngine::Member(engine) => engine.with_machine(|m, _| m.member.users().clone()).await,
    };
    Ok(users.map_err(CallError::Error)?.into_iter().collect())
}

/// A right to an object; without an object the right as such, which is also how a function may be
/// granted by its name.
fn right(access: &str, object: &str) -> String {
    if object.is_empty() { access.to_owned() } else { format!("{access} {object}") }
}

async fn grant(call: &Call<'_>) -> Outcome {
    let name = call.text(0)?;
    // The access types are names of constants; scripts here give them as strings too.
    let access = call.text(1)?;
    let objects = if call.optional(2).is_some() { call.texts(2)? } else { vec![String::new()] };
    let mut user = require_user(call.node, &name).await?;
    for object in objects {
        let right = right(&access, &object);
        if call.name == "grant" {
            user.grants.insert(right);
        } else {
            user.grants.remove(&right);
        }
    }
    change(call.node, Command::SetUser { name, user }).await
}

async fn access(call: &Call<'_>) -> Outcome {
    let shared = &call.node.shared;
    if shared.role != Role::Controller && !shared.version.is_at_least(ACCESS_EVERYWHERE) {
        let text = "Only master or single mode supports function getUserAccess";
        return Err(CallError::text(text));
    }
    let wanted = match call.optional(0) {
        None => vec![call.session.user.clone()],
        Some(_) => call.texts(0)?,
    };
    let mut rows = Rows::new(&[
        ("userId", Type::String),
        ("groups", Type::String),
        ("isAdmin", Type::Bool),
        ("rights", Type::String),
    ]);
    for name in wanted {
        let user = require_user(call.node, &name).await?;
        let rights: Vec<String> = user.grants.into_iter().collect();
        rows.push([text(name), text(""), flag(user.admin), text(rights.join(","))]);
    }
    rows.into_outcome()
}

fn has_right(session: &Session, access: &[&str], objects: &[&str]) -> bool {
    session.admin
        || access.iter().any(|access| {
            session.rights.contains(*access)
                || objects.iter().any(|object| session.rights.contains(&right(access, object)))
        })
}

fn access_denied(session: &Session, access: &str, object: &str) -> CallError {
    let user = if session.user.is_empty() { "guest" } else { &session.user };
    CallError::Error(format!("Not granted to {access} {object}: the user {user}."))
}

pub(super) fn check_database_access(
    call: &Call<'_>,
    access: &str,
    database: &str,
) -> Result<(), CallError> {
    let all = [access, "DB_OWNER", "DB_MANAGE"];
    match has_right(call.session, &all, &[database, "*"]) {
        true => Ok(()),
        false => Err(access_denied(call.session, access, database)),
    }
}

/// Does this session have any right to a database?
pub(super) fn has_any_right(session: &Session, database: &str) -> bool {
    const ANY: [&str; 8] = [
        "DB_OWNER",
        "DB_MANAGE",
        "DB_READ",
        "DB_INSERT",
        "DB_UPDATE",
        "DB_DELETE",
        "DBOBJ_CREATE",
        "DBOBJ_DELETE",
    ];
    has_right(session, &ANY, &[database, "*"])
}

fn objects_of(handle: &TableHandle) -> [String; 3] {
    let table = format!("{}/{}", handle.database, handle.table);
    [table, handle.database.clone(), "*".to_owned()]
}

/// Checks that this session may change the rows of a table.
pub(super) fn check_table_write(
    call: &Call<'_>,
    access: &str,
    handle: &TableHandle,
) -> Result<(), CallError> {
    let objects = objects_of(handle);
    let objects: Vec<&str> = objects.iter().map(String::as_str).collect();
    let all = [access, "TABLE_WRITE", "DB_WRITE", "DB_OWNER", "DB_MANAGE"];
    match has_right(call.session, &all, &objects) {
        true => Ok(()),
        false => Err(access_denied(call.session, access, &objects.join(" or "))),
    }
}

/// Checks that this session may read the rows of a table.
pub(super) fn check_table_read(session: &Session, handle: &TableHandle) -> Result<(), CallError> {
    let objects = objects_of(handle);
    let objects: Vec<&str> = objects.iter().map(String::as_str).collect();
    let all = ["TABLE_READ", "DB_READ", "DB_OWNER", "DB_MANAGE"];
    match has_right(session, &all, &objects) {
        true => Ok(()),
        false => Err(access_denied(session, "TABLE_READ", &objects.join(" or "))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_digest_fits_its_password_and_hides_it() {
        let secret = digest("pass:word");
        assert!(password_matches(&secret, "pass:word"));
        assert!(!password_matches(&secret, "password"));
        assert!(!secret.contains("word"));
        assert_ne!(secret, digest("pass:word"));
    }
}
