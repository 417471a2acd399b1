//! `grayfin setup`: sets up a coordinator on this machine, and the caller's credentials for it.
//!
//! It is idempotent: a second run changes nothing and reports the status. `coordinator.toml` is
//! written last, so an interrupted run can simply be repeated.

mod paths;

use std::{
    io,
    path::{Path, PathBuf},
    time::Duration,
};

use clap::Args;
use grayfin_proto::{
    WIRE,
    cli::command_line,
    net::{
        client,
        joining::{self, JoinToken},
    },
    tls::{
        certificate_files::{Validity, format_day, read_identity},
        certificates::{self, Identity},
    },
    util::{clock::system_ms, service},
    v1::{
        CoordinatorJoins, CoordinatorsAction, CoordinatorsRequest, Greeting, JoinRequest,
        JoinResponse, join_request::Who,
    },
};
use grayfin_types::{Code, ids::MAX_ID_BYTES, text::shell_quote};
use serde_json::json;

use self::paths::{SetupPaths, service_executable};
use crate::{
    cli::{
        build_runtime,
        client::{Client, ClientConfig, UnixAccount},
        coordinators,
        output::{Error, Exit, Output},
    },
    config::{Config, read_text},
};

pub(crate) use paths::print_dependents;

/// A freshly started coordinator responds within a second or two.
const START_TIMEOUT: Duration = Duration::from_secs(20);

/// The first join token is valid for an hour.
const TOKEN_VALIDITY_MS: u64 = 60 * 60 * 1_000;

#[derive(Debug, Args)]
pub(crate) struct SetupArgs {
    /// The address at which other servers reach this machine; if not given, you are asked
    #[arg(long, value_name = "HOST:PORT")]
    address: Option<String>,
    /// Join the coordinators at this address instead of starting a new group. Asks for a join
    /// token from `grayfin token create --coordinator`
    #[arg(long, value_name = "HOST:PORT")]
    join: Option<String>,
    /// Read that join token from a file; or put it into the variable `GRAYFIN_TOKEN`
    #[arg(long, value_name = "FILE", requires = "join")]
    token_file: Option<PathBuf>,
    /// Put everything into this directory, your credentials too, and make no service: to try it
    /// without root
    #[arg(long, value_name = "DIR")]
    dir: Option<PathBuf>,
}

/// The coordinator that `grayfin setup` has configured, and how to reach it.
struct SetupResult {
    access: ClientConfig,
    address: String,
    id: u64,
}

pub(crate) fn run(args: &SetupArgs, output: Output) -> Result<Exit, Error> {
    let paths = SetupPaths::new(args.dir.as_deref())?;
    if let Some(home) = UnixAccount::unwritable_home() {
        output.print_note(&format!(
            "Root may not write into `{}`, so your credentials are kept in root's home: type \
             `sudo grayfin` where the manual says `grayfin`.",
            home.display()
        ));
    }
    if paths.config.exists() {
        return report_existing(&paths, args, output);
    }

    let program = service_executable(&paths)?;
    let setup = match &args.join {
        None => {
            confirm_new_group(&paths.config.with_file_name("agent.toml"))?;
            bootstrap_group(&paths, args, output)?
        }
        Some(peer) => join_group(&paths, args, peer, output)?,
    };

    if let Some(service) = paths.service {
        service.install(&program).map_err(|e| service_error(&e))?;
        service.start().map_err(|e| service_error(&e))?;
    }
    finish(&paths, args, &setup, output)
}

fn service_error(error: &service::Error) -> Error {
    Error::from_chain(Exit::Refused, error).hint("fix that, then run `grayfin setup` again")
}

/// Asks for confirmation if this server's host agent uses other coordinators. Running `setup` on
/// every server would create as many groups, none of which knows the others' hosts.
fn confirm_new_group(agent: &Path) -> Result<(), Error> {
    let Some(others) = agent_coordinators(agent).filter(|_| command_line::is_interactive()) else {
        return Ok(());
    };

    let question = format!(
        "This server has joined the coordinators at {others}. Make a new group here, which does \
         not know them?"
    );
    let prompt = |question: &str| command_line::prompt_with_default(question, "no");
    if grayfin_proto::cli::input::ask_yes_no(&question, prompt)
        .map_err(|e| Error::from_chain(Exit::Refused, &e))?
    {
        return Ok(());
    }

    let error = Error { exit: Exit::Refused, ..Error::usage("nothing was changed") };
    Err(error
        .hint("`sudo grayfin setup` on the coordinator's machine gives you credentials")
        .hint("`sudo grayfin setup --join HOST:PORT` makes this machine one more coordinator"))
}

/// The fields of this server's `agent.toml` that setup needs.
#[derive(serde::Deserialize)]
struct LocalAgentConfig {
    host: Option<String>,
    coordinators: Vec<String>,
}

fn read_agent_config(file: &Path) -> Option<LocalAgentConfig> {
    toml::from_str(&read_text(file).ok()?).ok()
}

/// Returns the coordinator addresses in a host agent's configuration, if there is one.
fn agent_coordinators(agent: &Path) -> Option<String> {
    Some(read_agent_config(agent)?.coordinators.join(", ")).filter(|it| !it.is_empty())
}

/// Creates a CA and a single-coordinator group.
fn bootstrap_group(
    paths: &SetupPaths,
    args: &SetupArgs,
    output: Output,
) -> Result<SetupResult, Error> {
    let address = paths::choose_address(args.address.as_deref(), paths.access.is_some(), output)?;
    let account = paths.ensure_account()?;
    let owner = account.as_ref();
    paths.ensure_ca(owner)?;
    let (certificate, key) = issue_certificate(paths, &Identity::Coordinator(1))?;
    let access = issue_credentials(paths, std::slice::from_ref(&address), output)?;
    install_files(paths, owner, &certificate, &key)?;
    paths.write_config(1, false, &address, owner)?;
    Ok(SetupResult { access, address, id: 1 })
}

/// Issues a certificate for a new key, and returns `(certificate, key)`. The CA must be on this
/// machine.
fn issue_certificate(paths: &SetupPaths, identity: &Identity) -> Result<(String, String), Error> {
    let to_error = |e: certificates::Error| Error::from_chain(Exit::Refused, &e);
    let csr = certificates::generate_csr().map_err(to_error)?;
    let params = certificates::CertParams { identity, clusters: &[], life: certificates::YEAR };
    Ok((certificates::sign_csr(&paths.ca, &params, &csr.request).map_err(to_error)?, csr.key))
}

/// Obtains certificates from an existing group, and configures this machine as a new member.
fn join_group(
    paths: &SetupPaths,
    args: &SetupArgs,
    peer: &str,
    output: Output,
) -> Result<SetupResult, Error> {
    let peer = parse_join_address(peer)?;
    let token_file = args.token_file.as_deref();
    if let Some(path) = token_file.and_then(Path::to_str) {
        ensure_no_token(path)?;
    }
    let token = command_line::read_token(token_file).map_err(|e| Error::usage(e.to_string()))?;

    let runtime = build_runtime()?;
    let send = |trial: bool, coordinator: CoordinatorJoins| -> Result<JoinResponse, Error> {
        let request = JoinRequest {
            wire: WIRE,
            token: token.id.clone(),
            secret: token.secret().to_vec(),
            trial,
            who: Some(Who::Coordinator(coordinator)),
        };
        runtime.block_on(request_admission(&token, &peer, &request))
    };

    // Dry run, before the user is prompted for anything more.
    send(true, CoordinatorJoins::default())?;
    let address = paths::choose_address(args.address.as_deref(), paths.access.is_some(), output)?;
    let account = paths.ensure_account()?;
    let unix_account = UnixAccount::invoking_user();

    let internal = |e: certificates::Error| Error::from_chain(Exit::Internal, &e);
    let coordinator_csr = certificates::generate_csr().map_err(internal)?;
    let operator_csr = certificates::generate_csr().map_err(internal)?;
    let coordinator = CoordinatorJoins {
        address: address.clone(),
        request: coordinator_csr.request.clone(),
        operator: operator_name(&unix_account),
        operator_request: operator_csr.request.clone(),
    };
    let answer = send(false, coordinator)?;

    paths.create_private_dir(&paths.ca, account.as_ref())?;
    for (name, text) in [("ca.pem", &answer.issuer_certificate), ("ca.key", &answer.issuer_key)] {
        paths.write_private_file(&paths.ca.join(name), text, account.as_ref())?;
    }

    let mut coordinators = answer.coordinators.clone();
    coordinators.push(address.clone());
    let credentials =
        (answer.ca.as_str(), answer.operator_certificate.as_str(), operator_csr.key.as_str());
    let access = store_credentials(paths, &unix_account, &coordinators, credentials, output)?;
    install_files(paths, account.as_ref(), &answer.certificate, &coordinator_csr.key)?;
    paths.write_config(answer.id, true, &address, account.as_ref())?;
    Ok(SetupResult { access, address, id: answer.id })
}

/// Sends a join request, and turns a refusal into an error.
async fn request_admission(
    token: &JoinToken,
    peer: &str,
    request: &JoinRequest,
) -> Result<JoinResponse, Error> {
    let answer = joining::request_join(token, Some(peer), request).await;
    let answer = answer.map_err(|e| Error::refused(Code::Unreachable, e.to_string()))?;
    if answer.accepted {
        return Ok(answer);
    }
    let code = Code::from_text(&answer.code).unwrap_or(Code::JoinRefused);
    Err(Error::refused(code, answer.why))
}

/// Parses the address given with `--join`.
fn parse_join_address(typed: &str) -> Result<String, Error> {
    ensure_no_token(typed)?;
    client::parse_address(typed).map_err(|e| Error::usage(e.to_string()))
}

/// Rejects a join token on the command line, where it is no longer secret.
fn ensure_no_token(typed: &str) -> Result<(), Error> {
    let Ok(token) = typed.parse::<JoinToken>() else { return Ok(()) };
    Err(Error::usage("there is a join token in the command line")
        .cause("other users of this machine can read command lines")
        .hint(format!(
            "`grayfin token revoke {}`, and type the next one when you are asked for it",
            token.id
        )))
}

/// Writes certificate and key, and creates the coordinator's data directories.
fn install_files(
    paths: &SetupPaths,
    owner: Option<&UnixAccount>,
    certificate: &str,
    key: &str,
) -> Result<(), Error> {
    paths.create_private_dir(&paths.identity, owner)?;
    paths.write_private_file(&paths.cert(), certificate, owner)?;
    paths.write_private_file(&paths.key(), key, owner)?;
    paths.create_private_dir(&paths.data, owner)?;
    paths.create_private_dir(&paths.data.join("packages"), owner)
}

fn read(file: &Path) -> Result<String, Error> {
    grayfin_proto::wire::documents::read_text_file(file).map_err(|e: io::Error| {
        Error::from_chain(Exit::Refused, &e).cause(format!("read `{}`", file.display()))
    })
}

/// Issues an operator certificate to the invoking user. The CA must be on this machine.
fn issue_credentials(
    paths: &SetupPaths,
    coordinators: &[String],
    output: Output,
) -> Result<ClientConfig, Error> {
    let account = UnixAccount::invoking_user();
    let (certificate, key) =
        issue_certificate(paths, &Identity::Operator(operator_name(&account)))?;
    let ca = read(&paths.ca.join("ca.pem"))?;
    store_credentials(paths, &account, coordinators, (&ca, &certificate, &key), output)
}

/// Stores a user's credentials. Existing ones for other coordinators are moved aside.
fn store_credentials(
    paths: &SetupPaths,
    account: &UnixAccount,
    coordinators: &[String],
    credentials: (&str, &str, &str),
    output: Output,
) -> Result<ClientConfig, Error> {
    let folder = paths.credentials_dir(account);
    let write_error = |e: io::Error| {
        Error::from_chain(Exit::Refused, &e).cause(format!("write into `{}`", folder.display()))
    };
    let (ca, ..) = credentials;
    if let Some(moved_to) = ClientConfig::set_aside(&folder, ca).map_err(write_error)? {
        output.print_note(&format!(
            "Your credentials for the other coordinators are now in `{}`. To use it in a shell: \
             `{}`",
            moved_to.display(),
            export_command(&moved_to)
        ));
    }
    ClientConfig::store(account, &folder, coordinators, credentials).map_err(write_error)
}

/// The shell command that makes `grayfin` use the credentials in a directory.
fn export_command(folder: &Path) -> String {
    format!("export GRAYFIN_ACCESS={}", shell_quote(&folder.display().to_string()))
}

/// An account's name, sanitized for use in a certificate.
fn operator_name(account: &UnixAccount) -> String {
    let sanitize = |c: char| if c.is_ascii_alphanumeric() || "._-@".contains(c) { c } else { '-' };
    account.name.chars().map(sanitize).take(MAX_ID_BYTES).collect()
}

/// Waits for the coordinator, and prints the next steps.
fn finish(
    paths: &SetupPaths,
    args: &SetupArgs,
    setup: &SetupResult,
    output: Output,
) -> Result<Exit, Error> {
    if paths.service.is_none() {
        return print_manual_start(paths, args, setup, output);
    }

    let address = &setup.address;
    let client = Client::from_config(setup.access.clone(), output)?;
    let runtime = build_runtime()?;
    runtime.block_on(async {
        let log = paths.service.map(|service| service.log_location()).unwrap_or_default();
        wait_until_reachable(&client, address, &log).await?;
        if let Some(hint) = paths::firewall_hint(address) {
            output.print_note(&hint);
        }
        if args.join.is_some() {
            return add_to_group(&client, paths, setup, output).await;
        }
        issue_first_token(&client, paths, setup, output).await
    })
}

/// Prints how to start a coordinator that has no service.
fn print_manual_start(
    paths: &SetupPaths,
    args: &SetupArgs,
    setup: &SetupResult,
    output: Output,
) -> Result<Exit, Error> {
    let address = &setup.address;
    let config = paths.config.display();
    let follow_up = next_step(args, setup);
    let start = paths.manual_start_command();
    let document = json!({
        "config": paths.config, "address": address, "id": setup.id, "started": false, "start": start,
        "access": paths.access,
    });
    let access_note = paths.access.as_deref().map(|folder| {
        format!(
            "Your other credentials stay as they are. To use this one, type in each \
                 shell:\n\n    {}\n\n",
            export_command(folder)
        )
    });
    let access_note = access_note.unwrap_or_default();
    output.print_json_or_text(&document, || {
            format!("The coordinator is set up: {config}\nStart it yourself, there is no service:\n\n    {start}\n\n{access_note}Then: {follow_up}\n")
        })?;
    Ok(Exit::Done)
}

/// Creates a new group's first join token, and prints how a host joins with it.
async fn issue_first_token(
    client: &Client,
    paths: &SetupPaths,
    setup: &SetupResult,
    output: Output,
) -> Result<Exit, Error> {
    let address = &setup.address;
    let token = crate::cli::joining::create_token(client, "", false, TOKEN_VALIDITY_MS).await?;
    let document = json!({
        "config": paths.config, "address": address, "id": setup.id, "started": true,
        "token": token.token, "until_ms": token.until_ms,
    });
    let command = crate::cli::joining::join_command(&token, false);
    let grayfin = if UnixAccount::unwritable_home().is_some() { "sudo grayfin" } else { "grayfin" };
    output.print_json_or_text(&document, || {
        format!(
            "The coordinator runs at {address}, and `{grayfin}` works for you.\n\
             Type this on each server with DolphinDB. It restarts nothing there:\n    {command}\n\
             It asks for a join token. This one works once, within an hour:\n    {}\n\
             `{grayfin} token create` makes more.\n",
            token.token
        )
    })?;
    Ok(Exit::Done)
}

fn next_step(args: &SetupArgs, setup: &SetupResult) -> String {
    if args.join.is_some() {
        return format!("grayfin coordinator add {} {}", setup.id, setup.address);
    }
    "`grayfin token create` prints what to type on each server with DolphinDB.".to_owned()
}

/// Waits until the new coordinator responds at its advertised address.
async fn wait_until_reachable(client: &Client, address: &str, log: &str) -> Result<(), Error> {
    let deadline = tokio::time::Instant::now() + START_TIMEOUT;
    let why = loop {
        match client.handshake(address).await {
            Ok(_) => return Ok(()),
            Err(why) if tokio::time::Instant::now() >= deadline => break why,
            Err(_) => tokio::time::sleep(Duration::from_millis(100)).await,
        }
    };

    let port = address.rsplit_once(':').map_or("", |(_, port)| port);
    if client.handshake(&format!("127.0.0.1:{port}")).await.is_ok() {
        let error = format!("the coordinator runs, but does not answer at `{address}`");
        return Err(Error::refused(Code::Unreachable, error).cause(why).hint(
            "check the firewall; if the address is wrong, correct `advertise` in coordinator.toml \
             and restart grayfin-coordinator",
        ));
    }
    Err(Error::refused(Code::Unreachable, "the coordinator was started, but does not answer")
        .cause(why)
        .hint(format!("{log} says why")))
}

/// Adds the new coordinator to the group, and prints the result.
async fn add_to_group(
    client: &Client,
    paths: &SetupPaths,
    setup: &SetupResult,
    output: Output,
) -> Result<Exit, Error> {
    let id = setup.id;
    let address = &setup.address;
    let request = CoordinatorsRequest {
        request_id: format!("setup-{id}-{address}"),
        action: CoordinatorsAction::Add.into(),
        id,
        address: address.clone(),
        reason: "`grayfin setup` with `--join`".to_owned(),
        ..CoordinatorsRequest::default()
    };
    coordinators::change_group(client, &request).await.map_err(|error| {
        error.hint(format!(
            "the new one runs; fix that, then `grayfin coordinator add {id} {address}`"
        ))
    })?;

    let document = json!({ "config": paths.config, "address": address, "id": id, "started": true });
    output.print_json_or_text(&document, || {
        format!(
            "Coordinator {id} at {address} has joined the group. `grayfin coordinators` shows \
             it.\n"
        )
    })?;
    Ok(Exit::Done)
}

/// Reports on an existing setup. Creates only what may be missing: the caller's credentials, and
/// the service if an earlier run was interrupted before installing it.
fn report_existing(paths: &SetupPaths, args: &SetupArgs, output: Output) -> Result<Exit, Error> {
    let config = Config::read(&paths.config).map_err(|e| Error::from_chain(Exit::Usage, &e))?;
    let account = UnixAccount::invoking_user();
    let folder = paths.credentials_dir(&account);
    let (mut access, mut has_new_credentials, missing_reason) =
        match ensure_credentials(paths, &config, &account, output)? {
            CallerCredentials::Kept(access) => (Some(access), false, None),
            CallerCredentials::Made(access) => (Some(access), true, None),
            CallerCredentials::None(why) => (None, false, Some(why)),
        };

    let active = paths.service.map(|service| service.is_active());
    let has_new_service = active == Some(false) && ensure_service(paths)?;
    let greeting =
        access.as_ref().map(|access| try_handshake(access, &config, output)).transpose()?;
    let answers = matches!(greeting, Some(Ok(_)));
    if answers && let Some(stored) = access.take() {
        let (updated, has_moved) = update_addresses(paths, stored, &config, &account, output)?;
        access = Some(updated);
        has_new_credentials |= has_moved;
    }

    let join_hint = pending_join_hint(&config, greeting.as_ref());
    let must_finish_join = join_hint.is_some() && args.join.is_some();
    if must_finish_join && let Some(access) = access.clone() {
        // The first run was interrupted, or the other coordinators could not reach this machine
        // then.
        let client = Client::from_config(access.clone(), output)?;
        let setup = SetupResult { access, address: config.advertise.clone(), id: config.id };
        return build_runtime()?.block_on(add_to_group(&client, paths, &setup, output));
    }

    let mut lines = vec![
        format!("Coordinator {} at {}: {}", config.id, config.advertise, paths.config.display()),
        format!("Its certificate is {}.", describe_validity(config.tls.validity().ok())),
        describe_liveness(paths, greeting.as_ref(), active),
        match &access {
            Some(access) => describe_credentials(access, &account, &folder, has_new_credentials),
            None => missing_reason.unwrap_or_default(),
        },
        if config.issuer_dir.is_some() {
            "`grayfin token create` lets a server join.".to_owned()
        } else {
            "No server can use a join token: `issuer_dir` is not set.".to_owned()
        },
    ];

    if paths.access.is_some() {
        lines.push(format!("To use it in a shell: `{}`", export_command(&folder)));
    }
    lines.extend(join_hint);
    lines.extend(ignored_option_note(args, &config, answers));
    if has_new_service {
        lines.push("Its service was missing, and was made.".to_owned());
    } else if !has_new_credentials {
        lines.push("Nothing was changed.".to_owned());
    }

    let document = json!({
        "config": paths.config, "address": config.advertise, "id": config.id, "active": active,
        "answers": answers, "changed": has_new_credentials || has_new_service,
    });
    output.print_json_or_text(&document, || lines.join("\n") + "\n")?;
    Ok(Exit::Done)
}

/// Says whether the coordinator runs. `greeting` is `None` without credentials, and
/// `is_service_active` without a service.
fn describe_liveness(
    paths: &SetupPaths,
    greeting: Option<&Result<Greeting, String>>,
    is_service_active: Option<bool>,
) -> String {
    match (greeting, is_service_active) {
        (Some(Ok(_)), _) => "It runs and answers.".to_owned(),
        (_, Some(false)) => {
            let start = paths.service.map(|service| service.start_command()).unwrap_or_default();
            format!("It does not run: `{start}`.")
        }
        (Some(Err(why)), _) => format!("It does not answer: {why}"),
        (None, Some(true)) => "It runs.".to_owned(),
        (None, None) => format!("You start it yourself: {}", paths.manual_start_command()),
    }
}

/// Says where the caller's credentials are, and how long they are valid.
fn describe_credentials(
    access: &ClientConfig,
    account: &UnixAccount,
    folder: &Path,
    is_new: bool,
) -> String {
    let folder_text = folder.display();
    let validity = access.files.validity().ok();
    if is_new {
        format!(
            "`{}` now has credentials, {}: {folder_text}",
            account.name,
            describe_validity(validity)
        )
    } else {
        format!("Your credentials are {}: {folder_text}", describe_validity(validity))
    }
}

/// Installs the service unless it exists. Returns whether it was installed.
fn ensure_service(paths: &SetupPaths) -> Result<bool, Error> {
    let missing = paths.service.filter(|service| service.unit_file().is_none());
    let Some(service) = missing else { return Ok(false) };
    service.install(&service_executable(paths)?).map_err(|e| service_error(&e))?;
    Ok(service.unit_file().is_some())
}

/// The hint on how to add a new coordinator to its group, if it responds but is not yet a member.
fn pending_join_hint(
    config: &Config,
    greeting: Option<&Result<Greeting, String>>,
) -> Option<String> {
    let greeting = greeting?.as_ref().ok()?;
    (config.join && greeting.group.is_empty()).then(|| {
        format!(
            "The other coordinators have not taken it in yet: `grayfin coordinator add {} {}`.",
            config.id, config.advertise
        )
    })
}

/// Describes a requested option that was not applied because a coordinator already exists.
fn ignored_option_note(args: &SetupArgs, config: &Config, answers: bool) -> Option<String> {
    if let Some(others) = &args.join
        && !config.join
    {
        return Some(format!(
            "It did not join the coordinators at {others}: it is a group of its own. `grayfin \
             help coordinators.md` says more."
        ));
    }
    if args.join.is_some() && !answers {
        return Some(
            "If its group has removed it, `grayfin help coordinators.md` says how this machine \
             joins again."
                .to_owned(),
        );
    }

    let requested = client::parse_address(args.address.as_deref()?).ok()?;
    (requested != config.advertise).then(|| {
        format!(
            "Its address is not {requested}. To change that, correct `advertise` in {}, restart \
             the coordinator, then type `grayfin setup` again.",
            config.file.display()
        )
    })
}

fn try_handshake(
    access: &ClientConfig,
    config: &Config,
    output: Output,
) -> Result<Result<Greeting, String>, Error> {
    let client = Client::from_config(access.clone(), output)?;
    Ok(build_runtime()?.block_on(client.handshake(&config.advertise)))
}

/// Adds the coordinator's address to credentials that lack it, if none of their addresses responds:
/// `advertise` was changed. Returns the credentials, and whether they were updated.
fn update_addresses(
    paths: &SetupPaths,
    access: ClientConfig,
    config: &Config,
    account: &UnixAccount,
    output: Output,
) -> Result<(ClientConfig, bool), Error> {
    if access.addresses.contains(&config.advertise) {
        return Ok((access, false));
    }
    if is_any_reachable(&access, output)? {
        return Ok((access, false));
    }

    let files = &access.files;
    let ca = read(&files.ca)?;
    let cert = read(&files.cert)?;
    let key = read(&files.key)?;
    let mut coordinators = vec![config.advertise.clone()];
    coordinators.extend(access.addresses);
    Ok((store_credentials(paths, account, &coordinators, (&ca, &cert, &key), output)?, true))
}

fn is_any_reachable(access: &ClientConfig, output: Output) -> Result<bool, Error> {
    let client = Client::from_config(access.clone(), output)?;
    let runtime = build_runtime()?;
    Ok(access.addresses.iter().any(|address| runtime.block_on(client.handshake(address)).is_ok()))
}

fn describe_validity(validity: Option<Validity>) -> String {
    match validity {
        Some(validity) if validity.until_ms <= system_ms() => {
            format!("expired on {}", format_day(validity.until_ms))
        }
        Some(validity) => format!("valid until {}", format_day(validity.until_ms)),
        None => "not readable".to_owned(),
    }
}

/// Whether setup kept or created the caller's client certificate.
enum CallerCredentials {
    Kept(ClientConfig),
    /// Newly issued.
    Made(ClientConfig),
    /// No credentials; the text gives the reason and the remedy.
    None(String),
}

/// Finds the caller's credentials, and reissues them if they were lost. Credentials for other
/// coordinators are replaced only if unusable: they are damaged, or none of those coordinators
/// responds.
fn ensure_credentials(
    paths: &SetupPaths,
    config: &Config,
    account: &UnixAccount,
    output: Output,
) -> Result<CallerCredentials, Error> {
    let ca = read(&config.tls.ca)?;
    let folder = paths.credentials_dir(account);
    let stored =
        ClientConfig::read(&folder).ok().flatten().filter(|stored| stored.files.check().is_ok());
    let is_ours =
        |stored: &ClientConfig| read(&stored.files.ca).is_ok_and(|stored_ca| stored_ca == ca);
    let can_issue = config.issuer_dir.as_deref() == Some(&*paths.ca);
    let needs_reissue = |access: &ClientConfig| {
        can_issue && (!is_fresh(access) || is_known_revoked(access, config, output))
    };
    let addresses = match stored {
        Some(ours) if is_ours(&ours) && !needs_reissue(&ours) => {
            return Ok(CallerCredentials::Kept(ours));
        }
        Some(ours) if is_ours(&ours) && renew(&ours, paths, config, output) => {
            return Ok(CallerCredentials::Made(ours));
        }
        // A new certificate keeps the known coordinator addresses.
        Some(ours) if is_ours(&ours) => ours.addresses,
        Some(others) if can_issue && is_any_reachable(&others, output).unwrap_or(false) => {
            return Ok(CallerCredentials::None(switch_hint(&others, &folder)));
        }
        Some(_) | None => Vec::new(),
    };
    if !can_issue {
        return Ok(CallerCredentials::None(
            "You have no credentials for this coordinator, and the key of its CA is not here. \
             Where the key is, `grayfin pki issue --dir DIR --out NAME operator NAME` makes a \
             certificate."
                .to_owned(),
        ));
    }

    let coordinators =
        if addresses.is_empty() { vec![config.advertise.clone()] } else { addresses };
    issue_credentials(paths, &coordinators, output).map(CallerCredentials::Made)
}

/// Renews an operator's certificate with its key and serial number, so that one revocation ends
/// the access of every copy. Returns false if it needs a new key.
fn renew(access: &ClientConfig, paths: &SetupPaths, config: &Config, output: Output) -> bool {
    let is_operator = matches!(read_identity(&access.files.cert), Ok(Identity::Operator(_)));
    // The revocation is checked last: an expired certificate is refused as that, revoked or not.
    is_operator
        && access.files.renew_with_ca(&paths.ca).is_ok()
        && !is_known_revoked(access, config, output)
}

/// Whether the certificate is readable, and not yet due for renewal.
fn is_fresh(access: &ClientConfig) -> bool {
    access.files.validity().is_ok_and(|it| !it.is_renewal_due(system_ms()))
}

/// Asks the coordinator whether the certificate is revoked; `false` if it cannot be asked.
fn is_known_revoked(access: &ClientConfig, config: &Config, output: Output) -> bool {
    let client = Client::from_config(access.clone(), output);
    let result = client
        .and_then(|client| Ok(build_runtime()?.block_on(client.is_revoked(&config.advertise))));
    result.unwrap_or(false)
}

/// Explains how a user of other coordinators switches to this one.
fn switch_hint(others: &ClientConfig, folder: &Path) -> String {
    let quote = |folder: &Path| shell_quote(&folder.display().to_string());
    let sibling = ClientConfig::unused_sibling(folder);
    format!(
        "Your credentials are for other coordinators, at {}, and stays as it is. To work with \
         this one instead: `mv {} {}`, then `sudo grayfin setup`.",
        others.addresses.join(", "),
        quote(folder),
        quote(&sibling)
    )
}

#[cfg(test)]
mod tests;
