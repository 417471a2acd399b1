//! The two database accounts, and the rule that a refused login is not retried.
//!
//! If a site enables it, five wrong passwords within ten minutes lock an account for ten minutes,
//! for everybody who uses it from this address; both numbers are configurable. So an account's
//! first login is made by one connection alone, a refused login is the last until the file changes,
//! and at most two are in flight at any time. A locked account is retried every ten minutes: a
//! colleague may have locked it. During a rollout, one more login on another host tells a changed
//! password from a node that refuses the right one.

use std::{
    collections::BTreeMap,
    fmt,
    os::unix::fs::{MetadataExt, PermissionsExt},
    path::{Path, PathBuf},
    sync::Arc,
    time::{Duration, Instant},
};

use grayfin_proto::wire::documents;
use grayfin_types::{Code, host::Problem};
use parking_lot::{Mutex, MutexGuard};
use serde::Deserialize;
use tokio::sync::{Semaphore, SemaphorePermit};

use crate::ddb::{self, catalogue::Account, is_transient};

/// The group and other permission bits.
const FOREIGN_BITS: u32 = 0o077;
/// Concurrent logins: well below the five that lock an account.
const LOGINS_AT_ONCE: u32 = 2;
/// After this many rejections with an unrecognized message, logins to the account are suspended for
/// a while. Servers lock an account after five.
const UNRECOGNIZED_REJECTIONS_MAX: u32 = 3;
/// How long logins are suspended: the server counts wrong passwords for ten minutes.
const LOGIN_BACKOFF: Duration = Duration::from_secs(600);

/// Why no database login is available.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum CredentialsError {
    #[error("{0}")]
    File(String),
    /// The server refused the login; it is not retried until the file changes.
    #[error("the login `{user}` was refused: {text}; correct `{file}`, or `touch` it if it is right already", file = file.display())]
    Refused {
        user: String,
        /// The server's message.
        text: String,
        /// The credentials file.
        file: PathBuf,
    },
    /// The account is locked, perhaps by somebody else's attempts.
    #[error("DolphinDB has locked the account `{user}`: {text}; it is retried every ten minutes")]
    Locked {
        user: String,
        /// The server's message.
        text: String,
    },
    /// Servers rejected logins with an unrecognized message; a backoff keeps the account unlocked.
    #[error(
        "logins of `{0}` were rejected three times in a row; none is made for ten minutes, so \
         that DolphinDB does not lock the account"
    )]
    Resting(String),
}

/// The schema of the credentials file.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct AccountsFile {
    probe: AccountEntry,
    operate: AccountEntry,
}

/// A DolphinDB login, as written in the credentials file.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct AccountEntry {
    user: String,
    password: String,
}

/// File metadata that shows whether the credentials file has changed.
type AccountsFileStamp = Option<(u64, u64, i64, i64)>;

/// The DolphinDB logins last read from the credentials file, and how each has fared.
struct CredentialsState {
    /// None before the first read.
    stamp: Option<AccountsFileStamp>,
    logins: Result<BTreeMap<Account, ddb::Login>, String>,
    accounts: BTreeMap<Account, AccountState>,
    /// Functions that an account may not call, with the server's message.
    missing_privileges: BTreeMap<(String, Account), String>,
    /// Incremented when the file changes: connections with an older login are not reused.
    generation: u64,
}

impl Default for CredentialsState {
    fn default() -> Self {
        Self {
            stamp: None,
            logins: Err("it has not been read yet".to_owned()),
            accounts: BTreeMap::new(),
            missing_privileges: BTreeMap::new(),
            generation: 0,
        }
    }
}

/// Whether DolphinDB has accepted or refused a login, and when it may be retried.
#[derive(Default, Clone)]
struct AccountState {
    is_proven: bool,
    refused: Option<String>,
    scope: RefusalScope,
    unrecognized_rejections: u32,
    suspended_until: Option<Instant>,
}

/// Who refuses a login.
#[derive(Default, Clone, PartialEq, Eq)]
enum RefusalScope {
    /// Nobody, or only one host.
    #[default]
    Limited,
    /// The host with this address; no other was asked yet.
    Unconfirmed(String),
    Everywhere,
}

impl CredentialsState {
    /// The states of all accounts with the same login as this one.
    fn alike(&mut self, account: Account) -> impl Iterator<Item = &mut AccountState> {
        let logins = self.logins.as_ref().ok();
        let same_logins = logins.into_iter().flat_map(|logins| {
            logins.iter().filter(move |(_, login)| logins.get(&account) == Some(login))
        });
        let accounts = Vec::from_iter(same_logins.map(|(it, _)| *it));
        for account in &accounts {
            self.accounts.entry(*account).or_default();
        }
        self.accounts
            .iter_mut()
            .filter(move |(it, _)| accounts.contains(it))
            .map(|(_, state)| state)
    }
}

/// The one further login after a refusal.
#[derive(Debug)]
pub(super) struct SecondLogin {
    account: Account,
    generation: u64,
    pub(super) login: ddb::Login,
    /// The address of the host that has refused it.
    pub(super) refused_by: String,
}

/// The accounts of one installation.
pub struct Credentials {
    file: PathBuf,
    state: Mutex<CredentialsState>,
    login_permits: Arc<Semaphore>,
    allows_clear_text: bool,
}

impl fmt::Debug for Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Credentials").field("file", &self.file).finish_non_exhaustive()
    }
}

/// A permit for one login attempt. Record its outcome before dropping it.
#[derive(Debug)]
pub(super) struct LoginAttempt<'a> {
    pub(super) login: ddb::Login,
    pub(super) generation: u64,
    _permit: SemaphorePermit<'a>,
}

impl Credentials {
    /// Does not read the file yet.
    pub fn new(file: PathBuf) -> Self {
        let login_permits = Arc::new(Semaphore::new(LOGINS_AT_ONCE as usize));
        Self { file, state: Mutex::default(), login_permits, allows_clear_text: false }
    }

    /// `clear_text_login` of agent.toml.
    #[must_use]
    pub const fn with_clear_text(mut self, is_allowed: bool) -> Self {
        self.allows_clear_text = is_allowed;
        self
    }

    fn state(&self) -> MutexGuard<'_, CredentialsState> {
        self.state.lock()
    }

    /// Reloads the file if it has changed, and then clears all refusals.
    pub fn refresh(&self) {
        let metadata = std::fs::metadata(&self.file).ok();
        let is_settled = metadata
            .as_ref()
            .is_none_or(|m| crate::host::config_files::is_timestamp_stable(m.ctime()));
        let stamp =
            metadata.map(|m| (m.dev(), m.ino(), m.mtime(), m.mtime_nsec() ^ i64::from(m.mode())));

        let mut state = self.state();
        let is_same = state.stamp == Some(stamp);
        // A file that was just written can change again without getting a new timestamp.
        if is_same && is_settled {
            return;
        }
        let mut logins = read_logins(&self.file);
        for login in logins.iter_mut().flat_map(BTreeMap::values_mut) {
            login.is_inline = self.allows_clear_text;
        }
        if is_same && logins == state.logins {
            return;
        }

        let generation = state.generation + 1;
        *state = CredentialsState {
            stamp: Some(stamp),
            logins,
            generation,
            ..CredentialsState::default()
        };
    }

    /// Returns the user names, as far as the file could be read.
    pub fn users(&self) -> Vec<String> {
        let state = self.state();
        let logins = state.logins.as_ref().ok().into_iter().flat_map(BTreeMap::values);
        logins.map(|login| login.user.clone()).collect()
    }

    /// Why the file cannot be used, if it cannot.
    pub fn load_error(&self) -> Option<String> {
        self.state().logins.as_ref().err().cloned()
    }

    /// The generation of the loaded credentials.
    pub(crate) fn generation(&self) -> u64 {
        self.state().generation
    }

    /// Waits for a permit to log in.
    pub(super) async fn begin_login(
        &self,
        account: Account,
    ) -> Result<LoginAttempt<'_>, CredentialsError> {
        // Checked before and after the wait: another login may have been refused meanwhile.
        self.usable_login(account)?;
        let is_exclusive = !self.state().accounts.get(&account).is_some_and(|s| s.is_proven);
        let permits = if is_exclusive { LOGINS_AT_ONCE } else { 1 };
        let permit = self.login_permits.acquire_many(permits).await;
        let permit =
            permit.map_err(|_| CredentialsError::File("the host agent is ending".to_owned()))?;
        let login = self.usable_login(account)?;
        Ok(LoginAttempt { login, generation: self.generation(), _permit: permit })
    }

    /// Returns the login if it may be tried.
    fn usable_login(&self, account: Account) -> Result<ddb::Login, CredentialsError> {
        let state = self.state();
        let logins = state.logins.as_ref().map_err(|why| CredentialsError::File(why.clone()))?;
        let login = logins.get(&account).cloned();
        let login =
            login.ok_or_else(|| CredentialsError::File(format!("no account `{account}`")))?;

        let account_state = state.accounts.get(&account).cloned().unwrap_or_default();
        let is_suspended =
            account_state.suspended_until.is_some_and(|until| Instant::now() < until);
        let user = login.user.clone();
        match account_state.refused {
            Some(text) if !is_lockout(&text) => {
                let text = text.trim_end_matches('.').to_owned();
                Err(CredentialsError::Refused { user, text, file: self.file.clone() })
            }
            Some(text) if is_suspended => Err(CredentialsError::Locked { user, text }),
            None if is_suspended => Err(CredentialsError::Resting(user)),
            Some(_) | None => Ok(login),
        }
    }

    /// Records the outcome of a login.
    pub(super) fn record_login(
        &self,
        account: Account,
        generation: u64,
        outcome: Result<(), &ddb::Error>,
    ) {
        let mut state = self.state();
        if state.generation != generation {
            return;
        }

        let account_state = state.accounts.entry(account).or_default();
        match outcome {
            Ok(()) => {
                *account_state = AccountState { is_proven: true, ..AccountState::default() };
                let refused_accounts = state.alike(account).filter(|it| it.refused.is_some());
                refused_accounts.for_each(|it| *it = AccountState::default());
            }
            Err(ddb::Error::Refused { text, endpoint, .. }) => {
                let suspended_until = is_lockout(text).then(|| Instant::now() + LOGIN_BACKOFF);
                let scope = if is_lockout(text) {
                    RefusalScope::Everywhere
                } else if account_state.refused.is_some() {
                    // This login was in flight when another was refused. Keep the scope, so that it
                    // does not allow one more attempt.
                    account_state.scope.clone()
                } else {
                    RefusalScope::Unconfirmed(endpoint.host.clone())
                };
                let refused = Some(text.clone());
                let refusal =
                    AccountState { refused, scope, suspended_until, ..AccountState::default() };
                state.alike(account).for_each(|it| it.clone_from(&refusal));
            }
            Err(ddb::Error::Server { tag: None, text, .. }) if !is_transient(text) => {
                account_state.unrecognized_rejections += 1;
                if account_state.unrecognized_rejections >= UNRECOGNIZED_REJECTIONS_MAX {
                    account_state.unrecognized_rejections = 0;
                    account_state.suspended_until = Some(Instant::now() + LOGIN_BACKOFF);
                }
            }
            // The server said nothing about the password.
            Err(
                ddb::Error::Server { .. }
                | ddb::Error::Io { .. }
                | ddb::Error::Timeout { .. }
                | ddb::Error::Protocol { .. }
                | ddb::Error::Form { .. }
                | ddb::Error::Closed { .. }
                | ddb::Error::Request { .. },
            ) => {}
        }
    }

    /// Counts as used from here on, also if the caller is cancelled.
    pub(super) fn begin_second_login(&self) -> Option<SecondLogin> {
        let mut state = self.state();
        let (account, refused_by) =
            state.accounts.iter().find_map(|(account, entry)| match &entry.scope {
                RefusalScope::Unconfirmed(host) => Some((*account, host.clone())),
                RefusalScope::Limited | RefusalScope::Everywhere => None,
            })?;
        let login = state.logins.as_ref().ok()?.get(&account)?.clone();
        state.alike(account).for_each(|it| it.scope = RefusalScope::Limited);
        Some(SecondLogin { account, generation: state.generation, login, refused_by })
    }

    /// `None` if no other host has judged the password: then it may be tried again.
    pub(super) fn record_second_login(&self, attempt: SecondLogin, is_refused: Option<bool>) {
        let scope = match is_refused {
            Some(true) => RefusalScope::Everywhere,
            Some(false) => RefusalScope::Limited,
            None => RefusalScope::Unconfirmed(attempt.refused_by),
        };
        let mut state = self.state();
        if state.generation == attempt.generation {
            let refused_accounts = state.alike(attempt.account).filter(|it| it.refused.is_some());
            refused_accounts.for_each(|it| it.scope.clone_from(&scope));
        }
    }

    /// Why no node can be logged in to. A refusal by a single host does not count.
    pub(crate) fn general_failure(&self) -> Option<String> {
        let state = self.state();
        let mut accounts = state.accounts.iter();
        let refused_account =
            accounts.find(|(_, it)| it.scope == RefusalScope::Everywhere).map(|(it, _)| *it);
        drop(state);
        self.load_error().or_else(|| Some(self.usable_login(refused_account?).err()?.to_string()))
    }

    pub(crate) fn has_refusal(&self) -> bool {
        self.state().accounts.values().any(|it| it.refused.is_some())
    }

    /// Records whether an account may call a function.
    pub(crate) fn record_privilege(
        &self,
        function: &str,
        account: Account,
        error: Option<&ddb::Error>,
    ) {
        // A guest cannot be granted anything; the real problem is the missing login.
        if account == Account::Guest {
            return;
        }

        let mut state = self.state();
        let key = (function.to_owned(), account);
        match error {
            Some(error) if error.is_permission_denied() => {
                state
                    .missing_privileges
                    .insert(key, error.server_text().unwrap_or_default().to_owned());
            }
            None => {
                state.missing_privileges.remove(&key);
            }
            Some(_) => {}
        }
    }

    /// Returns the problems that an operator has to fix.
    pub(crate) fn problems(&self) -> Vec<Problem> {
        let state = self.state();
        let mut problems = Vec::new();
        let subject = self.file.display().to_string();
        if let Err(why) = &state.logins {
            let detail = why.clone();
            problems.push(Problem {
                code: Code::ConfigUnreadable,
                subject: subject.clone(),
                detail,
            });
        }

        for (account, account_state) in &state.accounts {
            let logins = state.logins.as_ref().ok();
            let user = logins.and_then(|l| l.get(account)).map_or("", |login| login.user.as_str());
            if let Some(text) = &account_state.refused {
                let text = text.trim_end_matches('.');
                let retry_hint = if is_lockout(text) {
                    "It is retried every ten minutes, and when the file changes".to_owned()
                } else {
                    format!("It is retried when `{subject}` has changed, or after `touch`")
                };
                let detail = format!(
                    "DolphinDB refused the account `{account}` (user `{user}`): {text}. \
                     {retry_hint}"
                );
                let code = Code::CredentialsRefused;
                problems.push(Problem { code, subject: subject.clone(), detail });
            }
        }

        for ((function, account), text) in &state.missing_privileges {
            let user = match (&state.logins, account) {
                (Ok(logins), Account::Probe | Account::Operate) => {
                    logins.get(account).map_or("", |login| login.user.as_str())
                }
                (Ok(_), Account::Guest) | (Err(_), _) => "",
            };
            problems.push(Problem {
                code: Code::RightMissing,
                subject: function.clone(),
                detail: format!(
                    "the account `{account}` (user `{user}`) may not call `{function}`: {text}. \
                     Grant it, or use another account in `{subject}`"
                ),
            });
        }
        problems
    }
}

/// Whether a login was refused because the account is locked, whatever the password.
fn is_lockout(text: &str) -> bool {
    let lower = text.to_ascii_lowercase();
    ["is locked", "been locked"].iter().any(|part| lower.contains(part))
}

/// Reads the credentials file. An error never quotes the file, because it holds passwords.
fn read_logins(file: &Path) -> Result<BTreeMap<Account, ddb::Login>, String> {
    let path = file.display();
    let metadata =
        std::fs::metadata(file).map_err(|error| format!("`{path}` cannot be read: {error}"))?;
    let mode = metadata.permissions().mode() & 0o777;
    if mode & FOREIGN_BITS != 0 {
        return Err(format!(
            "`{path}` has mode {mode:04o}: others could read the passwords; use `chmod 600 {path}`"
        ));
    }

    let text = documents::read_text_file(file)
        .map_err(|error| format!("`{path}` cannot be read: {error}"))?;
    let parsed: AccountsFile = toml::from_str(&text).map_err(|error| {
        let before = error.span().and_then(|span| text.get(..span.start)).unwrap_or("");
        let line = before.matches('\n').count() + 1;
        // The error's own message may quote the line.
        let cause = explain_bad_line(text.lines().nth(line - 1).unwrap_or_default());
        format!("`{path}` line {line}: {cause}")
    })?;

    Ok(BTreeMap::from([
        (Account::Probe, ddb::Login::new(parsed.probe.user, parsed.probe.password)),
        (Account::Operate, ddb::Login::new(parsed.operate.user, parsed.operate.password)),
    ]))
}

/// Says what is wrong with a line of the file, without a character of its value.
fn explain_bad_line(line: &str) -> &'static str {
    let pair = line.split_once(['=', '＝']).map(|(key, value)| (key.trim(), value.trim()));
    if let Some(("user" | "password", value)) = pair {
        let has_ascii_punctuation = value.starts_with(['"', '\'']) && line.contains('=');
        if !has_ascii_punctuation {
            return "put the value in straight quotes, as in `password = '…'`";
        }
        let needs_escaping = value.contains('\\') || value.matches('"').count() != 2;
        if value.starts_with('"') && needs_escaping {
            return "put the value in single quotes: between double ones `\\` and `\"` have a meaning";
        }
    }
    "expected `[probe]` and `[operate]` with `user` and `password`"
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ddb;

    fn written(text: &str, mode: u32) -> (tempfile::TempDir, Credentials) {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("credentials.toml");
        std::fs::write(&file, text).unwrap();
        std::fs::set_permissions(&file, std::fs::Permissions::from_mode(mode)).unwrap();
        let credentials = Credentials::new(file);
        credentials.refresh();
        (dir, credentials)
    }

    const GOOD: &str =
        "[probe]\nuser = \"p\"\npassword = \"one\"\n[operate]\nuser = \"o\"\npassword = \"two\"\n";

    #[test]
    fn a_bad_value_is_explained_and_never_shown() {
        for (typed, cause) in [
            ("123456", "straight quotes"),
            ("“s3cret”", "straight quotes"),
            ("\"s3\\cret\"", "single quotes"),
        ] {
            let (_dir, credentials) = written(&GOOD.replace("\"one\"", typed), 0o600);
            let detail = credentials.problems().remove(0).detail;
            assert!(detail.contains("line 3") && detail.contains(cause), "{detail}");
            assert!(!detail.contains("123456") && !detail.contains("cret"), "{detail}");
        }
    }

    #[test]
    fn a_huge_file_is_refused_by_its_size() {
        let (dir, credentials) = written(GOOD, 0o600);
        let file = std::fs::File::options().write(true).open(dir.path().join("credentials.toml"));
        file.unwrap().set_len(1 << 30).unwrap();
        credentials.refresh();
        assert!(credentials.load_error().unwrap().contains("more than 8.0 MiB"));
    }

    fn refusal(text: &str) -> ddb::Error {
        let endpoint = ddb::Endpoint::new("h", 1);
        ddb::Error::Refused { endpoint, user: "p".into(), text: text.into() }
    }

    #[tokio::test]
    async fn a_refused_login_is_not_tried_again_until_the_file_changes() {
        let (_dir, credentials) = written(GOOD, 0o600);
        let attempt = credentials.begin_login(Account::Probe).await.unwrap();
        credentials.record_login(
            Account::Probe,
            attempt.generation,
            Err(&refusal("wrong password")),
        );
        drop(attempt);
        credentials.refresh();
        let error = credentials.begin_login(Account::Probe).await.unwrap_err();
        assert!(matches!(error, CredentialsError::Refused { .. }), "{error}");
        assert!(
            credentials.begin_login(Account::Operate).await.is_ok(),
            "the other one is untouched"
        );
        let problems = credentials.problems();
        assert_eq!(problems[0].code, Code::CredentialsRefused);
        assert!(!problems[0].detail.contains("one"), "{problems:?}");

        // The same length and maybe the same second: another time stamp is what counts.
        let later = std::time::SystemTime::now() + Duration::from_secs(5);
        std::fs::File::options()
            .write(true)
            .open(&credentials.file)
            .unwrap()
            .set_modified(later)
            .unwrap();
        credentials.refresh();
        assert!(credentials.begin_login(Account::Probe).await.is_ok());
        assert!(credentials.problems().is_empty());
    }

    /// Times of files are coarse: the second change may come within the same few milliseconds.
    #[test]
    fn a_password_that_is_changed_twice_in_a_moment_counts() {
        let (_dir, credentials) = written(GOOD, 0o600);
        let file = std::fs::File::options().write(true).open(&credentials.file).unwrap();
        let before = file.metadata().unwrap().modified().unwrap();
        std::fs::write(&credentials.file, GOOD.replace("one", "six")).unwrap();
        file.set_modified(before).unwrap();
        credentials.refresh();
        assert_eq!(credentials.generation(), 2);
    }

    #[tokio::test]
    async fn a_locked_account_is_tried_again_after_a_while() {
        let (_dir, credentials) = written(GOOD, 0o600);
        let locked = refusal("The user p is locked. Try again in 10 minutes.");
        credentials.record_login(Account::Probe, credentials.generation(), Err(&locked));
        let error = credentials.begin_login(Account::Probe).await.unwrap_err();
        assert!(matches!(error, CredentialsError::Locked { .. }), "{error}");
        assert!(credentials.problems()[0].detail.contains("every ten minutes"));
        let rested = Some(Instant::now());
        credentials.state().accounts.get_mut(&Account::Probe).unwrap().suspended_until = rested;
        assert!(credentials.begin_login(Account::Probe).await.is_ok());
    }

    #[tokio::test]
    async fn the_first_login_of_an_account_is_made_alone() {
        let (_dir, credentials) = written(GOOD, 0o600);
        let first = credentials.begin_login(Account::Probe).await.unwrap();
        let second = credentials.begin_login(Account::Probe);
        tokio::pin!(second);
        assert!(futures_are_pending(&mut second).await);
        credentials.record_login(Account::Probe, first.generation, Err(&refusal("wrong password")));
        drop(first);
        assert!(matches!(second.await, Err(CredentialsError::Refused { .. })));
    }

    async fn futures_are_pending<F: Future>(future: &mut std::pin::Pin<&mut F>) -> bool {
        tokio::time::timeout(Duration::from_millis(20), future.as_mut()).await.is_err()
    }

    #[tokio::test]
    async fn unknown_rejections_make_the_account_rest() {
        let (_dir, credentials) = written(GOOD, 0o600);
        let endpoint = ddb::Endpoint::new("h", 1);
        let strange = |text: &str| ddb::Error::Server {
            endpoint: endpoint.clone(),
            text: text.to_owned(),
            tag: None,
        };
        for _ in 0..5 {
            let generation = credentials.generation();
            let passing = strange("The data node isn't initialized yet. Please try again later");
            credentials.record_login(Account::Probe, generation, Err(&passing));
        }
        assert!(credentials.begin_login(Account::Probe).await.is_ok());
        for _ in 0..3 {
            let generation = credentials.generation();
            credentials.record_login(Account::Probe, generation, Err(&strange("no way")));
        }
        let error = credentials.begin_login(Account::Probe).await.unwrap_err();
        assert!(matches!(error, CredentialsError::Resting(_)), "{error}");
    }

    #[test]
    fn a_bad_file_is_a_problem_that_names_the_line_and_no_secret() {
        for (text, mode, words) in [
            (GOOD, 0o644, "mode 0644"),
            ("[probe]\nuser = \"p\"\npassword = s3cret\n", 0o600, "line 3"),
            ("[probe]\nuser = \"p\"\npasswort = \"s3cret\"\n", 0o600, "expected"),
        ] {
            let (_dir, credentials) = written(text, mode);
            let problems = credentials.problems();
            assert_eq!(problems.len(), 1);
            assert_eq!(problems[0].code, Code::ConfigUnreadable);
            assert!(problems[0].detail.contains(words), "{problems:?}");
            assert!(!problems[0].detail.contains("s3cret"), "{problems:?}");
        }
    }

    #[test]
    fn missing_rights_name_function_and_account_and_go_away() {
        let (_dir, credentials) = written(GOOD, 0o600);
        let endpoint = ddb::Endpoint::new("h", 1);
        let text = "Login is required for script execution".to_owned();
        let error = ddb::Error::Server { endpoint, text, tag: None };
        credentials.record_privilege("getClusterPerf", Account::Probe, Some(&error));
        let problems = credentials.problems();
        assert_eq!(problems[0].code, Code::RightMissing);
        assert_eq!(problems[0].subject, "getClusterPerf");
        assert!(problems[0].detail.contains("`probe` (user `p`)"), "{problems:?}");
        credentials.record_privilege("getClusterPerf", Account::Probe, None);
        assert!(credentials.problems().is_empty());
    }
}
