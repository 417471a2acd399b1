//! `grayfin setup` as a person uses it without root: one coordinator, later a second one. What is
//! typed after it is what it has said.

use std::{
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
    process::{Child, Command, Stdio},
    sync::Arc,
    time::Duration,
};

use grayfin_proto::{
    cli::command_line::TOKEN,
    net::client::Connector,
    tls::{
        certificate_files::{TlsFiles, read_identity},
        certificates::{CertParams, Identity, issue_with_params},
    },
    v1::{Empty, admission_client::AdmissionClient},
};
use serde_json::Value;

use crate::{
    cli::{Ran, ran},
    common::{self, Pki, until},
    coordinator::free_port,
};

/// Somebody's machine.
struct Machine {
    home: tempfile::TempDir,
    address: String,
    coordinator: Option<Child>,
}

impl Machine {
    fn new() -> Self {
        let home = tempfile::tempdir().unwrap();
        Self { home, address: format!("127.0.0.1:{}", free_port()), coordinator: None }
    }

    fn command<'a>(&self, args: impl IntoIterator<Item = &'a str>) -> Command {
        let mut command = Command::new(env!("CARGO_BIN_EXE_grayfin"));
        let others = std::env::vars_os().map(|(name, _)| name).filter(|name| {
            let name = name.to_string_lossy();
            name.starts_with("GRAYFIN_") || name.starts_with("XDG_") || name == "SUDO_USER"
        });
        for name in others {
            command.env_remove(name);
        }
        command.args(args).env("HOME", self.home.path()).stdin(Stdio::null());
        command
    }

    /// Runs it in a shell that uses the access to this machine's coordinator.
    fn run<'a>(&self, args: impl IntoIterator<Item = &'a str>) -> Ran {
        let mut command = self.command(args);
        command.env("GRAYFIN_ACCESS", self.dir().join("access"));
        ran(command)
    }

    fn dir(&self) -> PathBuf {
        self.home.path().join("coordinator")
    }

    fn setup(&self, more: &[&str]) -> Command {
        let dir = self.dir().display().to_string();
        let own = ["setup", "--dir", &dir, "--address", &self.address];
        self.command(own.into_iter().chain(more.iter().copied()))
    }

    fn start(&mut self, said: &str) {
        let mut serve = self.command(named(said, "serve"));
        self.coordinator = Some(serve.stdout(Stdio::null()).stderr(Stdio::null()).spawn().unwrap());
    }

    fn coordinators(&self) -> Option<Value> {
        let asked = self.run(["coordinators", "--json"]);
        (asked.code == 0).then(|| asked.document())
    }

    /// What it has: configuration, certificates, access; not what a coordinator keeps by itself.
    fn files(&self) -> BTreeMap<PathBuf, Vec<u8>> {
        let mut files = BTreeMap::new();
        collect(self.home.path(), &mut files);
        files
    }
}

impl Drop for Machine {
    fn drop(&mut self) {
        if let Some(mut child) = self.coordinator.take() {
            drop(child.kill());
            drop(child.wait());
        }
    }
}

fn collect(folder: &Path, files: &mut BTreeMap<PathBuf, Vec<u8>>) {
    for entry in fs::read_dir(folder).unwrap() {
        let path = entry.unwrap().path();
        if !path.is_dir() {
            files.insert(path.clone(), fs::read(&path).unwrap());
        } else if !path.ends_with("state") {
            collect(&path, files);
        }
    }
}

/// Returns the arguments of the command with this verb that a text names.
fn named<'a>(said: &'a str, verb: &str) -> impl Iterator<Item = &'a str> {
    let mut commands = said.split("grayfin ").filter(|it| it.starts_with(verb));
    let command = commands.next().and_then(|it| it.lines().next());
    command.unwrap_or_else(|| panic!("it names no `{verb}`: {said}")).split_whitespace()
}

#[test]
fn a_second_coordinator_can_be_added_later_and_setup_changes_nothing_when_it_runs_again() {
    let (mut first, mut second) = (Machine::new(), Machine::new());
    common::process(async {
        let made = ran(first.setup(&[])).expect(0).out;
        let uses = format!("export GRAYFIN_ACCESS={}\n", first.dir().join("access").display());
        assert!(made.contains(&uses), "{made}");
        assert!(
            !first.home.path().join(".config").exists(),
            "the access of everyday is not touched"
        );
        first.start(&made);
        until("the first one to lead", || first.coordinators()).await;
        let before = first.files();
        let again: Value = ran(first.setup(&["--json"])).expect(0).document();
        assert!(again["answers"] == true && again["changed"] == false, "{again}");
        assert!(first.files() == before, "the second run has changed a file");

        let tokens = first.run(["token", "create", "--coordinator", "--json"]).expect(0);
        let tokens: Value = tokens.document();
        let mut join = second.setup(&["--join", &first.address]);
        join.env(TOKEN, tokens[0]["token"].as_str().unwrap());
        let made = ran(join).expect(0).out;
        second.start(&made);
        let add: Vec<&str> = named(&made, "coordinator").collect();
        let group = until("the two to be one group", || {
            // It is refused until the newcomer runs, and when it is done.
            second.run(add.iter().copied());
            let group = first.coordinators()?;
            let all = group["coordinators"].as_array()?;
            let there = |it: &Value| it["reached"] == true && it["voter"] == true;
            (all.len() == 2 && all.iter().all(there)).then_some(group)
        })
        .await;
        let addresses = group["coordinators"].as_array().unwrap().iter().map(|it| &it["address"]);
        assert!(addresses.eq([&first.address, &second.address]), "{group}");
    });
}

/// Somebody starts another coordinator, loses files, or copies those of others, while a view runs for hours.
#[test]
fn a_command_that_runs_keeps_its_access_and_setup_gives_back_one_that_was_lost() {
    let mut site = Machine::new();
    let pki = Pki::new();
    common::process(async {
        let made = ran(site.setup(&[])).expect(0).out;
        site.start(&made);
        until("it to lead", || site.coordinators()).await;
        let access = site.dir().join("access");
        let cert = access.join("operator.pem");
        let files = TlsFiles { ca: access.join("ca.pem"), key: access.join("operator.key"), cert };
        let caller = files.connector().unwrap();
        let greet = async |caller: &Connector| {
            let channel = caller.channel_with_revoked(&site.address, Arc::default()).unwrap();
            AdmissionClient::new(channel).greet(Empty {}).await
        };
        let others = pki.files(&Identity::Operator("ann".to_owned()));
        for (from, to) in
            [(&others.ca, &files.ca), (&others.cert, &files.cert), (&others.key, &files.key)]
        {
            fs::copy(from, to).unwrap();
        }
        assert!(
            greet(&files.connector().unwrap()).await.is_err(),
            "these are for other coordinators"
        );
        greet(&caller).await.unwrap();

        // Nobody answers whom these files are for.
        let said = fs::read_to_string(access.join("access.toml")).unwrap();
        let closed = format!("127.0.0.1:{}", free_port());
        fs::write(access.join("access.toml"), said.replace(&site.address, &closed)).unwrap();
        assert_ne!(site.run(["hosts"]).code, 0);
        for lose in [None, Some("ca.pem"), Some("access.toml"), Some("operator.key")] {
            if let Some(name) = lose {
                fs::write(access.join(name), "x").unwrap();
            }
            let again = ran(site.setup(&[])).expect(0).out;
            assert!(again.contains(" now has credentials, "), "{lose:?}: {again}");
            site.run(["hosts"]).expect(0);
        }
        let own = access.join("operator.pem").display().to_string();
        site.run(["coordinator", "revoke", &own, "--reason", "the laptop was stolen"]);
        until("the certificate to be refused", || (site.run(["hosts"]).code != 0).then_some(()))
            .await;
        let again = ran(site.setup(&[])).expect(0).out;
        assert!(again.contains(" now has credentials, "), "{again}");
        site.run(["hosts"]).expect(0);
    });
}

/// A site whose operator has a certificate that is due for renewal. Returns its files.
async fn with_old_certificate(site: &mut Machine) -> TlsFiles {
    let output = ran(site.setup(&[])).expect(0).out;
    site.start(&output);
    until("it to lead", || site.coordinators()).await;

    let access = site.dir().join("access");
    let cert = access.join("operator.pem");
    let files = TlsFiles { ca: access.join("ca.pem"), key: access.join("operator.key"), cert };
    let identity = read_identity(&files.cert).unwrap();
    [&files.cert, &files.key].into_iter().for_each(|file| fs::remove_file(file).unwrap());
    let params = CertParams { identity: &identity, clusters: &[], life: Duration::from_mins(10) };
    issue_with_params(&site.dir().join("ca"), &params, &access.join("operator")).unwrap();
    files
}

#[test]
fn revoking_a_renewed_certificate_ends_the_access_of_a_copy_from_before() {
    let mut site = Machine::new();
    common::process(async {
        let files = with_old_certificate(&mut site).await;
        let laptop = files.connector().unwrap();
        let is_laptop_accepted = async || {
            let channel = laptop.channel_with_revoked(&site.address, Arc::default()).unwrap();
            AdmissionClient::new(channel).greet(Empty {}).await.is_ok()
        };
        let old_serial = files.serial().unwrap();
        let old_certificate = fs::read(&files.cert).unwrap();

        ran(site.setup(&[])).expect(0);
        assert_ne!(fs::read(&files.cert).unwrap(), old_certificate);
        assert!(is_laptop_accepted().await);

        site.run(["coordinator", "revoke", &files.cert.to_string_lossy(), "--reason", "has left"]);
        until("the certificate to be refused", || (site.run(["hosts"]).code != 0).then_some(()))
            .await;
        assert!(!is_laptop_accepted().await);

        // A key that is revoked is not renewed.
        fs::write(&files.cert, old_certificate).unwrap();
        ran(site.setup(&[])).expect(0);
        assert_ne!(files.serial().unwrap(), old_serial);
        site.run(["hosts"]).expect(0);
    });
}

#[test]
fn a_serial_number_without_a_record_is_revoked_with_a_warning() {
    let mut site = Machine::new();
    common::process(async {
        with_old_certificate(&mut site).await;
        let revoke = |serial| site.run(["coordinator", "revoke", serial, "--reason", "has left"]);
        let warning = revoke("3F:2A").expect(0).err;
        assert!(warning.contains("no record") && warning.contains("3f2a"), "{warning}");

        // As the manual says, the history has the number of whoever did that.
        let status: Value = site.run(["coordinator", "status", "--json"]).expect(0).document();
        let act = &status["acts"][0];
        assert_eq!(act["certificate"], "3f2a");
        let warning = revoke(act["signed_with"].as_str().unwrap()).err;
        assert!(!warning.contains("no record"), "{warning}");
    });
}
