//! Checks that a restarted node is the one that was stopped: the same name, address, home, data and
//! Raft groups. One that came up on another directory responds like any other, but is new and
//! empty. Scheduled jobs are compared with a node's other objects ([`crate::steps::join`]).
//!
//! A disk may be lost for good, or data be moved to another one on purpose. Nothing here can tell
//! that from an unmounted volume, so an operator confirms it with an empty file ([`has_ack_file`]).

use std::{
    collections::BTreeMap,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
    sync::Arc,
    time::UNIX_EPOCH,
};

use grayfin_types::{
    Code, NodeAlias, Token, cluster::RaftGroup, ids::NodeRole, plan::RecoveryPolicy,
    rule::check_rule, text::millis,
};
use serde::{Deserialize, Serialize};

use crate::{
    files::{PathExt, decode_path, encode_path},
    host::state_dirs::{BackupSource, CHUNKS, NodeSource, volumes},
    probe::node_control::LocalNode,
    step_context::{Context, Key, Poller, StepError},
    steps::support::{
        backup::backup_volume::select_parts,
        host::HostSteps,
        inheritance,
        records::{backup_sources, is_backed_up},
        start::misplaced::{DirStamps, ensure_started_anew, report_misplaced},
        stop::failed_nodes::down_failed_nodes,
    },
};

/// The nodes' identities before they were stopped.
pub(in crate::steps) const IDENTITIES: Key<IdentitySnapshot> = Key::new("same");

/// The identities that the next lock inherits.
const LAST_IDENTITIES: Key<LastIdentities> = Key::new("identities");

/// Changes that were reported to an operator, and may be intentional.
const REPORTED_CHANGES: Key<Vec<String>> = Key::new("told-groups");

/// Partitions are dropped at any time, and the cluster's checks cover each chunk that is left. A
/// node has lost its chunks if it has fewer than its earlier count divided by this.
const KEPT: u64 = 2;

/// The wait for a leader that reports the Raft groups, or for an unmounted volume, is at most the
/// step's remaining time divided by this.
const WAIT_TIME_DIVISOR: u32 = 4;

/// Alias, address, home and volumes: they must be the same after a restart.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct NodeIdentity {
    alias: NodeAlias,
    /// Address and port.
    site: String,
    /// Its home directory, encoded.
    home: String,
    /// Where it stores chunks.
    volumes: Vec<Volume>,
}

/// A volume of a data node.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct Volume {
    /// The volume's directory, encoded as text: paths need not be UTF-8.
    path: String,
    /// The inode of the chunk directory. Dropping all databases leaves that directory; on an
    /// unmounted volume a node creates a new one.
    inode: Option<u64>,
    /// The creation time of that directory, if known: new file systems assign the same inode
    /// numbers, and numbers are reused.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    made_ms: Option<u64>,
    /// The chunk directory is not empty.
    has_chunks: bool,
}

impl Volume {
    /// Whether this inode and creation time are those of the recorded chunk directory.
    fn is_same_dir(&self, (inode, made_ms): (Option<u64>, Option<u64>)) -> bool {
        let differs =
            self.made_ms.zip(made_ms).is_some_and(|(recorded, current)| recorded != current);
        self.inode == inode && !differs
    }
}

/// The nodes' identities before the stop, to compare after the start.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(in crate::steps) struct IdentitySnapshot {
    nodes: Vec<NodeIdentity>,
    /// `None` if this host could not query them: then there is nothing to compare.
    groups: Option<Vec<RaftGroup>>,
    /// How many chunks data nodes had.
    #[serde(default)]
    chunks: BTreeMap<NodeAlias, u64>,
    /// The host agent that stopped them also records when data and compute nodes are told to start
    /// ([`crate::steps::start`]). Older host agents did not.
    #[serde(default)]
    pub(in crate::steps) notes_start: bool,
}

#[derive(Debug, Default, Serialize, Deserialize)]
struct LastIdentities {
    nodes: Vec<NodeIdentity>,
    /// The nodes were started since their stop, and found to be the same.
    verified: bool,
}

/// Returns the identities recorded under an earlier lock for the nodes that are down. On a failed
/// host whose nodes were not verified against that record, returns those of all nodes.
async fn inherit_identities(
    host: &HostSteps,
    ctx: &Context,
) -> Result<Vec<NodeIdentity>, StepError> {
    let nodes = host.local_nodes(ctx, |_| true).await?;
    let is_failed = inheritance::is_failed_host(ctx);
    if !is_failed && nodes.iter().all(|node| node.process.is_some()) {
        return Ok(Vec::new());
    }

    let last = inheritance::load(ctx, &LAST_IDENTITIES)?;
    let down_nodes = down_failed_nodes(host, ctx).await?;
    let inherits_all = is_failed && !last.verified;

    let inherit = |identity: NodeIdentity| {
        let node = nodes.iter().find(|node| node.spec.alias == identity.alias)?;
        // The address is not inherited: the plan has the current one.
        let site = format!("{}:{}", node.spec.address, node.spec.port);
        let is_down = node.process.is_none() || down_nodes.contains(&identity.alias);
        (inherits_all || is_down).then_some(NodeIdentity { site, ..identity })
    };
    Ok(last.nodes.into_iter().filter_map(inherit).collect())
}

/// Fails if a node that is down would not start on the data that it had. Call before anything is
/// stopped.
pub(in crate::steps) async fn ensure_inherited_data(
    host: &HostSteps,
    ctx: &Context,
) -> Result<(), StepError> {
    let before = inherit_identities(host, ctx).await?;
    let token = ctx.token();
    if before.is_empty() {
        return Ok(());
    }

    let current = read_identities(host, ctx).await?;
    let problem = ctx.run_blocking(move |_| {
        let changes = volume_changes(&before, &current, token);
        if changes.is_empty() {
            return Ok(None);
        }

        let is_configured = |chunks: &PathBuf| {
            let mut volumes = current.iter().flat_map(|node| &node.volumes);
            volumes.any(|volume| decode_path(&volume.path).as_deref() == chunks.parent())
        };
        Ok(Some(match find_missing_dir(&before, &[], token).filter(is_configured) {
            Some(missing_dir) => describe_missing_dir(&missing_dir, token),
            None => describe_changes(&changes, Some(token)),
        }))
    });
    problem.await?.map_or(Ok(()), |text| Err(StepError::new(Code::GuardRefused, text)))
}

/// Compares only volumes: the home of a node that is down may be a guess.
fn volume_changes(before: &[NodeIdentity], current: &[NodeIdentity], token: Token) -> Vec<String> {
    identity_changes(before, &with_volumes_of(before, current), token)
}

fn with_volumes_of(identities: &[NodeIdentity], latest: &[NodeIdentity]) -> Vec<NodeIdentity> {
    let update = |identity: &NodeIdentity| {
        let current = latest.iter().find(|it| it.alias == identity.alias).unwrap_or(identity);
        NodeIdentity { volumes: current.volumes.clone(), ..identity.clone() }
    };
    identities.iter().map(update).collect()
}

/// The identities that the nodes must have after their start. If the inherited volumes are there,
/// or their change is accepted, the current ones take their place.
fn merge_identities(
    mut inherited: Vec<NodeIdentity>,
    mut current: Vec<NodeIdentity>,
    token: Token,
) -> Vec<NodeIdentity> {
    if volume_changes(&inherited, &current, token).is_empty() {
        inherited = with_volumes_of(&inherited, &current);
    }
    current.retain(|node| inherited.iter().all(|it| it.alias != node.alias));
    [current, inherited].concat()
}

/// Records the nodes' identities, once per lock.
pub(in crate::steps) async fn capture_identities(
    host: &HostSteps,
    ctx: &Context,
) -> Result<(), StepError> {
    if ctx.captured(&IDENTITIES)?.is_none() {
        let inherited = inherit_identities(host, ctx).await?;
        let current = read_identities(host, ctx).await?;
        let nodes = ctx
            .run_blocking(move |ctx| Ok(merge_identities(inherited, current, ctx.token())))
            .await?;
        let last = LastIdentities { nodes: nodes.clone(), verified: false };
        inheritance::save(host, ctx, &LAST_IDENTITIES, &last)?;

        let live = ctx.with_deadline(host.nodes(ctx).live_settings(ctx)).await?;
        let groups = live.ok().map(|live| live.groups);
        let chunks = ctx.with_deadline(host.nodes(ctx).chunk_counts(ctx)).await?;
        ctx.capture(&IDENTITIES, &IdentitySnapshot { nodes, groups, chunks, notes_start: true })?;
    }
    Ok(())
}

pub(in crate::steps) fn save_captured_identities(
    host: &HostSteps,
    ctx: &Context,
) -> Result<(), StepError> {
    let Some(IdentitySnapshot { nodes, .. }) = ctx.captured(&IDENTITIES)? else { return Ok(()) };
    inheritance::save(host, ctx, &LAST_IDENTITIES, &LastIdentities { nodes, verified: false })
}

/// The directories that the nodes had before their stop.
pub(in crate::steps) fn homes_and_volumes(ctx: &Context) -> Result<Vec<PathBuf>, StepError> {
    let nodes = ctx.captured(&IDENTITIES)?.unwrap_or_default().nodes;
    let volumes = nodes.iter().flat_map(|node| &node.volumes).map(|volume| &volume.path);
    Ok(nodes
        .iter()
        .map(|node| &node.home)
        .chain(volumes)
        .filter_map(|path| decode_path(path))
        .collect())
}

/// Waits for what the nodes had on disk when they were stopped. After a reboot a volume may be
/// mounted late, or not at all, and a node that starts without it begins with nothing.
pub(in crate::steps) async fn wait_for_volumes(ctx: &Context) -> Result<(), StepError> {
    let before = ctx.captured(&IDENTITIES)?.unwrap_or_default().nodes;
    // A backup has proven that these were there.
    let mut parts = if is_backed_up(ctx)? { backup_sources(ctx)? } else { Vec::new() };
    parts.retain(|part| part.required && part.is_metadata());
    let expected = Arc::new((before, parts));
    let token = ctx.token();

    let deadline = ctx.now() + ctx.remaining() / WAIT_TIME_DIVISOR;
    let mut poller = Poller::default();
    loop {
        let expected = Arc::clone(&expected);
        let search = ctx.run_blocking(move |_| {
            let (nodes, parts) = &*expected;
            Ok(find_missing_dir(nodes, parts, token))
        });
        let Some(missing_dir) = search.await? else { return Ok(()) };
        if ctx.now() >= deadline {
            let text = describe_missing_dir(&missing_dir, token);
            return Err(StepError::new(Code::StartObstructed, text));
        }
        poller.pause(ctx).await?;
    }
}

/// Fails if a node has another address, home, volume or metadata directory than before its stop, or
/// has lost chunks or a Raft membership. Otherwise records the identities as verified.
pub(in crate::steps) async fn ensure_same_nodes(
    host: &HostSteps,
    ctx: &Context,
) -> Result<(), StepError> {
    // If an older host agent stopped the nodes, only their metadata paths may be recorded.
    let before = ctx.captured(&IDENTITIES)?.unwrap_or_default();
    let token = ctx.token();
    let nodes = read_identities(host, ctx).await?;
    let parts = (backup_sources(ctx)?, select_parts(host, ctx).await?);
    for node in host.local_nodes(ctx, |_| true).await? {
        ensure_same_dirs(ctx, &node, (&before.nodes, &nodes), (&parts.0, &parts.1))?;
    }

    let mut changes = identity_changes(&before.nodes, &nodes, token);
    changes.extend(moved_metadata(&parts.0, &parts.1, token));
    let ack_token = (!changes.is_empty()).then_some(token);

    let mut losses =
        chunk_losses(&before.chunks, &ctx.with_deadline(host.nodes(ctx).chunk_counts(ctx)).await?);
    // With recovery on, fewer chunks are no loss: other nodes have re-replicated them.
    if !losses.is_empty()
        && ctx.plan().policy.recovery == RecoveryPolicy::Allow
        && ctx.with_deadline(host.nodes(ctx).is_recovery_enabled(ctx)).await?
    {
        losses.clear();
    }
    if let Some(groups) = &before.groups {
        let local_aliases: Vec<&NodeAlias> = before.nodes.iter().map(|node| &node.alias).collect();
        losses.extend(lost_memberships(&local_aliases, groups, &wait_for_groups(host, ctx).await?));
    }

    changes.extend(unacknowledged(ctx, &REPORTED_CHANGES, losses)?);
    if !check_rule("same-node-again", changes.is_empty()) {
        return Err(StepError::new(Code::JoinFailed, describe_changes(&changes, ack_token)));
    }

    // No reason to fail a host that is up: the record from before the stop stays.
    if let Err(error) =
        inheritance::save(host, ctx, &LAST_IDENTITIES, &LastIdentities { nodes, verified: true })
    {
        tracing::warn!(%error, "cannot record the nodes' identities");
    }
    Ok(())
}

/// Fails if a node runs on another home, volume or metadata directory than before its stop, or has
/// done so without a new start. The pairs have what was recorded, and what is there now.
fn ensure_same_dirs(
    ctx: &Context,
    node: &LocalNode,
    identities: (&[NodeIdentity], &[NodeIdentity]),
    parts: (&[BackupSource], &[BackupSource]),
) -> Result<(), StepError> {
    let (alias, token) = (&node.spec.alias, ctx.token());
    let old = identities.0.iter().find(|it| it.alias == *alias);
    let new = identities.1.iter().find(|it| it.alias == *alias);
    let (Some(old), Some(new), Some(process)) = (old, new, &node.process) else { return Ok(()) };

    let mut changes = dir_changes(old, new, token);
    let own_parts = Vec::from_iter(parts.0.iter().filter(|it| it.node == alias.as_str()).cloned());
    changes.extend(moved_metadata(&own_parts, parts.1, token));
    if check_rule("same-node-again", changes.is_empty()) {
        return ensure_started_anew(ctx, (alias, process), &dir_stamps(old));
    }

    let mut error =
        report_misplaced(ctx, (alias, process.pid), dir_stamps(old), &changes.join("; "));
    error.message.push_str(&ack_hint(token));
    Err(error)
}

/// For a start that has failed: the error if a data node's volume has vanished since it was
/// checked. Blocks.
pub(in crate::steps) fn find_unmounted_volume(
    ctx: &Context,
    nodes: &[LocalNode],
) -> Option<StepError> {
    let token = ctx.token();
    ctx.captured(&IDENTITIES).ok()??.nodes.iter().find_map(|old| {
        let missing_dir = find_missing_dir(std::slice::from_ref(old), &[], token)?;
        let alias = &old.alias;
        let process =
            nodes.iter().find(|it| it.spec.alias == *alias).and_then(|it| it.process.as_ref());
        Some(match process {
            Some(process) => {
                let finding = describe_lost_volume(alias, missing_dir.parent()?);
                report_misplaced(ctx, (alias, process.pid), dir_stamps(old), &finding)
            }
            None => {
                StepError::new(Code::StartObstructed, describe_missing_dir(&missing_dir, token))
            }
        })
    })
}

/// What is now in the places of a node's home and chunks.
fn dir_stamps(node: &NodeIdentity) -> DirStamps {
    let chunk_dirs = node.volumes.iter().filter_map(|it| Some(decode_path(&it.path)?.join(CHUNKS)));
    decode_path(&node.home).into_iter().chain(chunk_dirs).map(|dir| dir_identity(&dir)).collect()
}

/// Says how to accept a changed directory, as the end of a message.
fn ack_hint(token: Token) -> String {
    let ack_file = ack_file_name(token);
    format!(
        ". If a directory is meant to be another one, put an empty file `{ack_file}` into it, and \
         retry"
    )
}

/// With a token, it also says how to accept a changed directory.
fn describe_changes(changes: &[String], ack_token: Option<Token>) -> String {
    let ack_hint = ack_token.map(ack_hint).unwrap_or_default();
    format!(
        "{}. Grayfin has not touched its old state: find out what has changed, put that right, \
         and retry{ack_hint}",
        changes.join("; ")
    )
}

fn describe_missing_dir(missing_dir: &Path, token: Token) -> String {
    format!(
        "`{}` is not there any more, or empty, and a node of this host had its data in it: \
         nothing is started without them. Is its volume mounted? Mount it and retry. If it is \
         lost for good, {}",
        missing_dir.display(),
        data_loss_remedy(missing_dir, token)
    )
}

/// Returns the findings unless an operator has acknowledged them, by ordering a retry after exactly
/// these findings were reported. `about` is the journal key under which they are recorded.
pub(in crate::steps) fn unacknowledged(
    ctx: &Context,
    about: &Key<Vec<String>>,
    findings: Vec<String>,
) -> Result<Vec<String>, StepError> {
    let ack_key = about.with_suffix("-meant");
    let is_last = |key: &Key<Vec<String>>| {
        let entries = ctx.read_journal(ctx.step(), key);
        entries.map(|entries| entries.last() == Some(&findings))
    };

    if findings.is_empty() || is_last(&ack_key)? {
        return Ok(Vec::new());
    }

    let is_reported = is_last(about)?;
    if is_reported && ctx.is_ordered() {
        ctx.append_journal(&ack_key, &findings)?;
        return Ok(Vec::new());
    }
    if !is_reported {
        ctx.append_journal(about, &findings)?;
    }
    Ok(findings)
}

async fn read_identities(host: &HostSteps, ctx: &Context) -> Result<Vec<NodeIdentity>, StepError> {
    let sources = ctx.with_deadline(host.nodes(ctx).node_sources(ctx)).await??;
    ctx.run_blocking(move |_| Ok(sources.iter().map(read_identity).collect())).await
}

/// Waits until the cluster reports its Raft groups, to compare them with those before the stop.
async fn wait_for_groups(host: &HostSteps, ctx: &Context) -> Result<Vec<RaftGroup>, StepError> {
    let deadline = ctx.now() + ctx.remaining() / WAIT_TIME_DIVISOR;
    let mut poller = Poller::default();
    loop {
        match ctx.with_deadline(host.nodes(ctx).live_settings(ctx)).await? {
            Ok(live) => return Ok(live.groups),
            Err(why) if ctx.now() >= deadline => {
                let text = format!("in which Raft groups the nodes are now is unknown: {why}");
                return Err(StepError::new(Code::JoinFailed, text));
            }
            Err(_) => {
                poller.pause(ctx).await?;
            }
        }
    }
}

fn read_identity(source: &NodeSource) -> NodeIdentity {
    let mut paths = volumes(source);
    paths.retain(|_| source.spec.role == NodeRole::DataNode);
    let volumes = paths.into_iter().map(|volume| {
        let chunks = volume.join(CHUNKS);
        let (inode, made_ms) = dir_identity(&chunks);
        Volume {
            path: encode_path(&canonical_path(&volume)),
            inode,
            made_ms,
            has_chunks: chunks.list_dir().is_ok_and(|mut entries| entries.next().is_some()),
        }
    });

    NodeIdentity {
        alias: source.spec.alias.clone(),
        site: format!("{}:{}", source.spec.address, source.spec.port),
        home: encode_path(&canonical_path(&source.home)),
        volumes: volumes.collect(),
    }
}

/// A directory's inode and creation time.
fn dir_identity(folder: &Path) -> (Option<u64>, Option<u64>) {
    let Ok(metadata) = folder.stat() else { return (None, None) };
    let created =
        metadata.created().ok().and_then(|created| created.duration_since(UNIX_EPOCH).ok());
    (Some(metadata.ino()), created.map(millis))
}

/// The name of the empty file with which an operator confirms that a directory has changed on
/// purpose. It is valid for one lock.
fn ack_file_name(token: Token) -> String {
    format!(".grayfin-meant-{token}")
}

/// Whether an operator has put that file into a directory, or into an ancestor.
fn has_ack_file(path: &Path, token: Token) -> bool {
    let ack_file = ack_file_name(token);
    path.ancestors().any(|folder| folder.join(&ack_file).entry_exists())
}

/// The remedy if the data that [`find_missing_dir`] reports are lost for good.
fn data_loss_remedy(missing_dir: &Path, token: Token) -> String {
    if missing_dir.ends_with(CHUNKS) {
        let ack_file = ack_file_name(token);
        return format!(
            "mount another one there, put an empty file `{ack_file}` beside `{CHUNKS}`, and \
             retry: the data node then starts without these data, and what has no replica on \
             another host is lost"
        );
    }
    let text = "mount another one there. Only if no node has run here since the backup, restore \
                what that has of it (`grayfin help backups.md`), and retry";
    text.to_owned()
}

/// Finds a chunk or metadata directory whose volume seems to be unmounted. An empty chunk directory
/// counts only if it is not the recorded one: somebody may have dropped the last database. Metadata
/// count only if their parent is empty too: the manual advises moving damaged metadata away.
fn find_missing_dir(
    nodes: &[NodeIdentity],
    parts: &[BackupSource],
    token: Token,
) -> Option<PathBuf> {
    let is_empty =
        |folder: &Path| folder.list_dir().map_or(true, |mut entries| entries.next().is_none());
    let lost_chunk_dir = |volume: &Volume| {
        let chunks = decode_path(&volume.path)?.join(CHUNKS);
        let is_same = volume.is_same_dir(dir_identity(&chunks));
        let is_lost = !is_same && is_empty(&chunks) && !has_ack_file(&chunks, token);
        is_lost.then_some(chunks)
    };

    let volumes = nodes.iter().flat_map(|node| &node.volumes).filter(|volume| volume.has_chunks);
    let is_gone = |path: &PathBuf| path.parent().is_some_and(is_empty);
    volumes
        .filter_map(lost_chunk_dir)
        .chain(parts.iter().map(BackupSource::path).filter(is_gone))
        .next()
}

fn canonical_path(path: &Path) -> PathBuf {
    path.realpath().unwrap_or_else(|_| path.to_path_buf())
}

/// Describes how nodes differ from their recorded identities.
fn identity_changes(
    before: &[NodeIdentity],
    current: &[NodeIdentity],
    token: Token,
) -> Vec<String> {
    let mut changes = Vec::new();
    for old in before {
        let alias = &old.alias;
        let Some(new) = current.iter().find(|new| new.alias == *alias) else {
            changes.push(format!("`{alias}` is not there any more"));
            continue;
        };

        if new.site != old.site {
            changes.push(format!("`{alias}` is at {} now, not at {}", new.site, old.site));
        }
        changes.extend(dir_changes(old, new, token));
    }
    changes
}

/// Describes how a node's home and volumes differ from the recorded ones.
fn dir_changes(old: &NodeIdentity, new: &NodeIdentity, token: Token) -> Vec<String> {
    let alias = &old.alias;
    let mut changes = Vec::new();
    if new.home != old.home && !is_path_acknowledged(&new.home, token) {
        let (new, old) = (display_encoded(&new.home), display_encoded(&old.home));
        changes.push(format!("`{alias}` has its home in `{new}` now, not in `{old}`"));
    }
    let volumes = lost_volumes(old, new, token).into_iter().filter_map(|it| decode_path(&it.path));
    changes.extend(volumes.map(|volume| describe_lost_volume(alias, &volume)));
    changes
}

fn describe_lost_volume(alias: &NodeAlias, volume: &Path) -> String {
    let volume = volume.display();
    format!("`{alias}` does not have its chunks in `{volume}` any more")
}

/// The volumes with chunks that a node no longer has, unless an operator has acknowledged that.
fn lost_volumes<'a>(old: &'a NodeIdentity, new: &NodeIdentity, token: Token) -> Vec<&'a Volume> {
    let is_acknowledged = |volume: &Volume| is_path_acknowledged(&volume.path, token);
    let mut lost = Vec::new();
    for (index, volume) in old.volumes.iter().enumerate() {
        let is_same = |other: &Volume| {
            other.path == volume.path && volume.is_same_dir((other.inode, other.made_ms))
        };
        let is_gone = volume.has_chunks && !new.volumes.iter().any(is_same);
        // With its home, a node may have moved its volumes too.
        let successor = new.volumes.get(index);
        if is_gone && !is_acknowledged(volume) && !successor.is_some_and(is_acknowledged) {
            lost.push(volume);
        }
    }
    lost
}

fn is_path_acknowledged(encoded: &str, token: Token) -> bool {
    decode_path(encoded).is_some_and(|path| has_ack_file(&path, token))
}

fn display_encoded(path: &str) -> String {
    decode_path(path).unwrap_or_default().display().to_string()
}

/// Describes the metadata that are stored elsewhere now.
fn moved_metadata(before: &[BackupSource], current: &[BackupSource], token: Token) -> Vec<String> {
    let same_part = |old: &BackupSource| current.iter().find(|new| new.id == old.id);
    let required_parts = before.iter().filter(|part| part.required && part.is_metadata());
    let pairs = required_parts.filter_map(|old| Some((old, same_part(old)?)));
    pairs
        .filter(|(old, new)| {
            canonical_path(&old.path()) != canonical_path(&new.path())
                && !has_ack_file(&new.path(), token)
        })
        .map(|(old, new)| {
            let node = &old.node;
            let description = &old.what;
            let (old_path, new_path) = (old.path(), new.path());
            format!(
                "`{node}` has its {description} in `{}` now, not in `{}`",
                new_path.display(),
                old_path.display()
            )
        })
        .collect()
}

/// Describes the data nodes that have lost their chunks.
fn chunk_losses(
    before: &BTreeMap<NodeAlias, u64>,
    current: &BTreeMap<NodeAlias, u64>,
) -> Vec<String> {
    let counts = before.iter().filter_map(|(alias, old)| Some((alias, old, current.get(alias)?)));
    let losses = counts.filter(|(_, old, new)| **new < old.div_ceil(KEPT));
    losses
        .map(|(alias, old, new)| format!("`{alias}` has {new} chunks now, and had {old}"))
        .collect()
}

/// Describes the Raft groups that local nodes are no longer in.
fn lost_memberships(
    local_aliases: &[&NodeAlias],
    before: &[RaftGroup],
    current: &[RaftGroup],
) -> Vec<String> {
    let mut losses = Vec::new();
    for old in before {
        let new = current.iter().find(|new| new.kind == old.kind && new.id == old.id);
        let is_member = |alias: &NodeAlias| new.is_some_and(|group| group.members.contains(alias));
        let former_members =
            old.members.iter().filter(|alias| local_aliases.contains(alias) && !is_member(alias));
        let (kind, id) = (&old.kind, &old.id);
        losses.extend(
            former_members
                .map(|it| format!("`{it}` is not in the {kind} Raft group {id} any more")),
        );
    }
    losses
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::host::config_files::NodeAddress;

    const LOCK: Token = Token(5);

    #[test]
    fn another_home_address_or_an_empty_volume_is_another_node() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::create_dir_all(dir.path().join("v1/CHUNKS/db")).unwrap();
        std::fs::create_dir_all(dir.path().join("v2/CHUNKS")).unwrap();
        let source = |site: &str, home: &str| NodeSource {
            spec: NodeAddress::parse(site).unwrap().to_spec(NodeRole::DataNode),
            home: dir.path().join(home),
            config: BTreeMap::from([(
                "volumes".to_owned(),
                format!("{0}/v1,{0}/v2", dir.path().display()),
            )]),
        };
        let before = [read_identity(&source("h:1:n1", "home"))];
        let with_chunks = before[0].volumes.iter().filter(|it| it.has_chunks).count();
        assert_eq!(with_chunks, 1, "an empty one proves nothing");
        assert!(identity_changes(&before, &before, LOCK).is_empty());
        let moved = identity_changes(&before, &[read_identity(&source("h:2:n1", "other"))], LOCK);
        assert_eq!(moved.len(), 2, "{moved:?}");
        assert!(
            moved[0].contains("h:2 now, not at h:1") && moved[1].contains("other"),
            "{moved:?}"
        );
        let again = || identity_changes(&before, &[read_identity(&source("h:1:n1", "home"))], LOCK);
        std::fs::remove_dir(dir.path().join("v1/CHUNKS/db")).unwrap();
        assert!(again().is_empty(), "somebody has dropped it");
        std::fs::rename(dir.path().join("v1"), dir.path().join("old")).unwrap();
        std::fs::create_dir_all(dir.path().join("v1/CHUNKS/db")).unwrap();
        let empty = again();
        assert!(empty.len() == 1 && empty[0].contains("v1` any more"), "{empty:?}");
        assert!(identity_changes(&before, &[], LOCK)[0].contains("not there any more"));
    }

    #[test]
    fn a_folder_that_an_operator_has_marked_is_meant_to_be_another_one() {
        let dir = tempfile::tempdir().unwrap();
        let (volume, other) = (dir.path().join("home/storage"), dir.path().join("other"));
        std::fs::create_dir_all(volume.join("CHUNKS/db")).unwrap();
        let source = |home: &str| NodeSource {
            spec: NodeAddress::parse("h:1:n1").unwrap().to_spec(NodeRole::DataNode),
            home: dir.path().join(home),
            config: BTreeMap::new(),
        };
        let before = [read_identity(&source("home"))];
        assert_eq!(find_missing_dir(&before, &[], LOCK), None);

        // Its disk is lost, and an empty one mounted.
        std::fs::rename(&volume, dir.path().join("lost")).unwrap();
        std::fs::create_dir_all(volume.join("CHUNKS")).unwrap();
        let gone = find_missing_dir(&before, &[], LOCK).unwrap();
        assert!(data_loss_remedy(&gone, LOCK).contains("`.grayfin-meant-5` beside `CHUNKS`"));
        std::fs::write(volume.join(".grayfin-meant-4"), "").unwrap();
        assert!(find_missing_dir(&before, &[], LOCK).is_some(), "that was for an earlier upgrade");
        let again = || identity_changes(&before, &[read_identity(&source("home"))], LOCK);
        assert_eq!(again().len(), 1);
        std::fs::write(volume.join(".grayfin-meant-5"), "").unwrap();
        assert_eq!(find_missing_dir(&before, &[], LOCK), None);
        assert_eq!(again(), Vec::<String>::new());

        // The home has moved to another disk.
        std::fs::remove_file(volume.join(".grayfin-meant-5")).unwrap();
        std::fs::create_dir(&other).unwrap();
        let elsewhere = || identity_changes(&before, &[read_identity(&source("other"))], LOCK);
        assert_eq!(elsewhere().len(), 2);
        std::fs::write(other.join(".grayfin-meant-5"), "").unwrap();
        assert_eq!(elsewhere(), Vec::<String>::new());
    }

    /// Two disks that were formatted on the same day, and changed places.
    #[test]
    fn a_folder_with_the_same_number_is_another_one_if_it_was_made_at_another_time() {
        let dir = tempfile::tempdir().unwrap();
        std::fs::create_dir_all(dir.path().join("home/storage/CHUNKS/db")).unwrap();
        let now = [read_identity(&NodeSource {
            spec: NodeAddress::parse("h:1:n1").unwrap().to_spec(NodeRole::DataNode),
            home: dir.path().join("home"),
            config: BTreeMap::new(),
        })];
        let mut before = now.clone();
        assert_eq!(identity_changes(&before, &now, LOCK), Vec::<String>::new());
        before[0].volumes[0].made_ms = Some(1);
        assert_eq!(identity_changes(&before, &now, LOCK).len(), 1);
        // As an earlier host agent has written it, or where the file system does not know.
        before[0].volumes[0].made_ms = None;
        assert_eq!(identity_changes(&before, &now, LOCK), Vec::<String>::new());
    }

    #[test]
    fn a_data_node_without_its_chunks_is_named_and_one_that_lost_a_partition_is_not() {
        let has = |count| BTreeMap::from([("n1".parse().unwrap(), count)]);
        assert_eq!(chunk_losses(&has(40), &has(3)), ["`n1` has 3 chunks now, and had 40"]);
        assert_eq!(chunk_losses(&has(1), &has(0)).len(), 1);
        for (had, has_now) in [(40, 38), (40, 20), (0, 0), (1, 1), (3, 90)] {
            assert!(chunk_losses(&has(had), &has(has_now)).is_empty(), "{had} {has_now}");
        }
        assert!(chunk_losses(&has(40), &BTreeMap::new()).is_empty(), "it does not tell");
    }

    #[test]
    fn a_node_that_left_its_raft_group_is_named() {
        let group = |id: &str, members: &[&str]| RaftGroup {
            kind: "streaming".into(),
            id: id.into(),
            members: members.iter().map(|it| it.parse().unwrap()).collect(),
        };
        let before = [group("2", &["n1", "n2", "n3"]), group("3", &["n2", "n3", "n4"])];
        let own = ["n1".parse().unwrap()];
        let own: Vec<&NodeAlias> = own.iter().collect();
        // Others may come and go.
        assert!(lost_memberships(&own, &before, &[group("2", &["n1", "n5"])]).is_empty());
        let gone = lost_memberships(&own, &before, &[group("2", &["n2", "n3"])]);
        assert_eq!(gone, ["`n1` is not in the streaming Raft group 2 any more"]);
        assert_eq!(lost_memberships(&own, &before, &[]).len(), 1);
    }
}
