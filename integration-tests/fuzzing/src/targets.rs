//! Fuzz targets: each reader as a function of bytes.

use std::{
    future::Future,
    path::Path,
    pin::pin,
    task::{Context, Poll, Waker},
};

use grayfin_agent::{
    backup::{BackupHeader, create::ManifestLine},
    canary::journal,
    config::AgentConfig,
    ddb::{self, ReplyLimits, Value, accounts::Credentials},
    files::{RealDisk, read_manifest},
    host::config_files::{self, ConfiguredNodes, NodeAddress, Properties},
    ledger::{self, Ledger},
    packages::Plugin,
    process::TruncatedOutput,
    testing::LossyFile,
};
use grayfin_coordinator::raft::open_seal;
use grayfin_coordinator_core::{StampedCmd, State};
use grayfin_proto::{v1::Document, wire::documents};
use grayfin_types::{
    cluster::ClusterFacts,
    events::Event,
    host::HostFacts,
    host_sequence::Report,
    plan::{Plan, PlanRequest, PlanResponse},
};
use serde::de::DeserializeOwned;

/// Errors are told on a terminal and kept in an event log: one must not carry the input along.
const ERROR_MAX: usize = 8_192;

/// A fuzz target.
#[derive(Debug, Clone, Copy)]
pub struct Target {
    /// The name of its corpus and of its fuzz target.
    pub name: &'static str,
    /// Feeds it.
    pub run: fn(&[u8]),
}

/// All readers.
pub const TARGETS: &[Target] = &[
    Target { name: "ddb_reply", run: ddb_reply },
    Target { name: "agent_config", run: agent_config },
    Target { name: "coordinator_config", run: coordinator_config },
    Target { name: "dolphindb_files", run: dolphindb_files },
    Target { name: "credentials", run: credentials },
    Target { name: "manifest", run: manifest },
    Target { name: "ledger", run: read_ledger },
    Target { name: "canary_journal", run: canary_journal },
    Target { name: "sealed", run: sealed },
    Target { name: "documents", run: documents },
    Target { name: "script_output", run: script_output },
];

/// Decodes a reply. Never blocks, because all bytes are in memory.
pub fn decode_reply(bytes: &[u8], little: bool, limits: &ReplyLimits) -> Result<Value, String> {
    let mut decoding = pin!(ddb::decode(bytes, little, limits));
    match decoding.as_mut().poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(result) => result,
        Poll::Pending => Err("it waits for bytes although all are there".to_owned()),
    }
}

fn assert_short_error(error: &dyn std::fmt::Display) {
    let length = error.to_string().len();
    assert!(length <= ERROR_MAX, "an error of {length} bytes");
}

fn ddb_reply(bytes: &[u8]) {
    for little in [true, false] {
        match decode_reply(bytes, little, &ReplyLimits::default()) {
            Ok(value) => drop(format!("{value:?}")),
            Err(why) => assert_short_error(&why),
        }
    }
}

fn agent_config(bytes: &[u8]) {
    let Ok(text) = std::str::from_utf8(bytes) else { return };
    if let Err(error) = AgentConfig::parse(Path::new("agent.toml"), text) {
        assert_short_error(&error);
        assert!(error.to_string().contains("agent.toml"), "{error}");
    }
}

fn coordinator_config(bytes: &[u8]) {
    let Ok(text) = std::str::from_utf8(bytes) else { return };
    let parsed = grayfin_coordinator::config::Config::parse(Path::new("coordinator.toml"), text);
    if let Err(error) = parsed {
        assert_short_error(&error);
        assert!(error.to_string().contains("coordinator.toml"), "{error}");
    }
}

fn dolphindb_files(bytes: &[u8]) {
    let text = documents::decode(bytes);
    let (properties, bad) = Properties::parse_lenient("controller.cfg", &text);
    for (key, _) in properties.pairs() {
        assert!(properties.get(&key).is_some(), "`{key}` was read and is not there");
    }
    let (nodes, not_nodes) = ConfiguredNodes::parse_lenient("cluster.nodes", &text);
    drop(format!("{nodes:?}"));
    bad.iter().chain(&not_nodes).for_each(|bad| assert_short_error(bad));
    for line in text.text.lines().take(100) {
        if let Err(why) = NodeAddress::parse(line) {
            assert_short_error(&why);
        }
    }
    drop(Plugin::parse(&text.text));
    for value in config_files::effective_settings(&properties.pairs(), "node1").values() {
        drop(config_files::expand_alias(value, "node1"));
    }
}

fn with_file(bytes: &[u8], read: impl FnOnce(&Path)) {
    use std::os::unix::fs::PermissionsExt;
    let Ok(folder) = tempfile::tempdir() else { return };
    let path = folder.path().join("input");
    let private = std::fs::Permissions::from_mode(0o600);
    let made = std::fs::write(&path, bytes).and_then(|()| std::fs::set_permissions(&path, private));
    if made.is_ok() {
        read(&path);
    }
}

fn credentials(bytes: &[u8]) {
    with_file(bytes, |path| {
        let accounts = Credentials::new(path.to_owned());
        accounts.refresh();
        let shown = format!("{accounts:?}");
        assert!(shown.len() <= ERROR_MAX, "credentials are printed");
    });
}

fn manifest(bytes: &[u8]) {
    with_file(bytes, |path| match read_manifest::<BackupHeader, ManifestLine>(&RealDisk, path) {
        Ok((header, lines, _)) => {
            for part in header.parts.iter().map(|copied| &copied.part) {
                let alone = Path::new("/to").join(&part.id).parent() == Some(Path::new("/to"));
                let up = part.id.split('/').any(|word| word == "..");
                assert!(!part.has_plain_id() || (alone && !up), "part `{}`", part.id);
            }
            for line in &lines {
                // A name never leads out of the directory that it is restored to.
                if let Some(relative) = line.entry.relative_path() {
                    let inside = relative
                        .components()
                        .all(|part| matches!(part, std::path::Component::Normal(_)));
                    assert!(inside, "{}", relative.display());
                }
            }
            drop(header);
        }
        Err(error) => {
            assert_short_error(&error);
            assert!(error.to_string().contains("input"), "{error}");
        }
    });
}

fn read_ledger(bytes: &[u8]) {
    let Ok(host) = "db1".parse() else { return };
    let storage = Box::new(LossyFile::from_bytes(bytes.to_vec()));
    match Ledger::open_with_storage(storage, Path::new("/state/ledger"), &host) {
        Ok(ledger) => {
            // What was found, or begun anew, takes the next entry.
            assert!(ledger.position() > 0, "a ledger without an owner");
        }
        Err(error) => {
            assert_short_error(&error);
            let text = error.to_string();
            assert!(text.contains("/state/ledger"), "no file is named: {text}");
            if let ledger::Error::Damaged { .. } = error {
                assert!(text.contains("byte") && text.contains("readmit"), "no remedy: {text}");
            }
        }
    }
}

fn canary_journal(bytes: &[u8]) {
    interpret_journal(bytes);
    // Behind the sums too, for a program that errs writes good ones.
    let mut summed = Vec::new();
    for line in bytes.split(|byte| *byte == b'\n').filter(|line| !line.is_empty()) {
        let json = line.get(9..).unwrap_or_default();
        summed.extend(format!("{:08x} ", crc32fast::hash(json)).bytes());
        summed.extend(json);
        summed.push(b'\n');
    }
    interpret_journal(&summed);
}

fn interpret_journal(bytes: &[u8]) {
    let damage = match journal::replay(Path::new("/state/canary/1.journal"), bytes) {
        Ok(Some(told)) => {
            drop(told.tally.status("ended".into()));
            told.damage
        }
        Ok(None) => {
            let lines = bytes.split_inclusive(|byte| *byte == b'\n').count();
            assert!(lines <= 1, "{lines} lines are passed over in silence");
            None
        }
        Err(error) => Some(error.to_string()),
    };
    if let Some(damage) = damage {
        assert_short_error(&damage);
        let told = ["/state/canary/1.journal", "line", "mv"].iter().all(|w| damage.contains(w));
        assert!(told, "no file, line or remedy: {damage}");
    }
}

fn sealed(bytes: &[u8]) {
    match open_seal(bytes) {
        Ok(json) => {
            drop(serde_json::from_slice::<StampedCmd>(json));
            drop(serde_json::from_slice::<State>(json));
            drop(serde_json::from_slice::<Event>(json));
        }
        Err(why) => assert_short_error(&why),
    }
    // Behind the seal too: a peer of the group sends what it likes.
    drop(serde_json::from_slice::<StampedCmd>(bytes));
    drop(serde_json::from_slice::<State>(bytes));
    drop(serde_json::from_slice::<Event>(bytes));
}

fn as_document<T: DeserializeOwned>(bytes: &[u8]) {
    let whole = Document { schema: grayfin_types::SCHEMA, json: bytes.to_vec() };
    if let Err(error) = documents::read::<T>("plan", Some(&whole)) {
        assert_short_error(&error);
    }
}

fn documents(bytes: &[u8]) {
    as_document::<Plan>(bytes);
    as_document::<PlanRequest>(bytes);
    as_document::<PlanResponse>(bytes);
    as_document::<Report>(bytes);
    as_document::<HostFacts>(bytes);
    as_document::<ClusterFacts>(bytes);
}

fn script_output(bytes: &[u8]) {
    let mut words = TruncatedOutput::default();
    for part in bytes.chunks(777) {
        words.push(part);
    }
    let text = words.text();
    let control = text.chars().find(|c| c.is_control() && !matches!(c, '\n' | '\t'));
    assert_eq!(control, None, "what a script prints could drive the terminal of its reader");
    let bound = bytes.len().saturating_mul(3).saturating_add(200).min(1 << 20);
    assert!(text.len() <= bound, "{} bytes said, {} kept", bytes.len(), text.len());
}
