//! `package add`, `list` and `remove`.

use std::{
    fs::File,
    io::{self, IsTerminal, Read, Write},
    os::unix::fs::FileExt,
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use clap::Subcommand;
use data_encoding::HEXLOWER;
use grayfin_proto::{
    MESSAGE_MAX,
    cli::command_line::sanitize_line,
    packages::{Archive, InvalidPackage},
    util::sha256::Sha256,
    v1::{
        Empty, PackageChangeRequest, PackageFile, PackagePut, PackageReceived,
        packages_client::PackagesClient,
    },
    wire::documents::PIECE_SENT,
};
use grayfin_types::{
    Code, DdbVersion,
    packages::{
        CoordinatorCopy, HostCopy, PackageInfo, Platform, PluginArchiveName, TransferState,
        file_name, parse_download_name,
    },
    text::{format_bytes, format_duration},
};
use serde_json::json;
use tonic::{Response, Status, transport::Channel};

use crate::cli::{
    client::{Client, new_request_id, status_chain},
    output::{Error, Exit, Output, ensure_accepted},
    show::READ_MAX,
    text::{TableRow, Text, Tone},
};

/// The coordinator re-reads the whole package, from a shared disk.
const ADD_TIMEOUT: Duration = Duration::from_mins(10);

/// The poll interval for transfer progress.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The command exits once no transfer has progressed for this long. One chunk may take half a
/// minute.
const STALLED_AFTER: Duration = Duration::from_mins(2);

/// A host agent that has not requested a package this long after the last transfer progress never
/// will.
const FIRST_REQUEST_TIMEOUT: Duration = Duration::from_secs(20);

#[derive(Debug, Subcommand)]
pub(crate) enum PackageCommand {
    /// Check and add packages, and wait until every host that needs them has them. After an
    /// interrupted upload, run it again: it continues where it stopped
    #[command(after_help = "Exit codes: 0 every host that needs it has it; 1 refused, or a host \
                            needs you; 3 added, but some host does not have it yet.")]
    Add {
        /// The vendor's zip files of the server and of plugins, under the vendor's names
        #[arg(required = true, value_name = "FILE")]
        files: Vec<PathBuf>,
        /// Do not wait until the hosts have them
        #[arg(long)]
        no_wait: bool,
    },
    /// List the packages, and how many hosts have each
    List,
    /// Remove packages from the coordinators, and from the hosts that fetched them
    Remove {
        /// File names or versions
        #[arg(required = true, value_name = "FILE|VERSION")]
        packages: Vec<String>,
        /// The reason, for the event log
        #[arg(long, default_value = "")]
        reason: String,
    },
}

pub(crate) async fn run(
    client: &Client,
    verb: &PackageCommand,
    output: Output,
) -> Result<Exit, Error> {
    match verb {
        PackageCommand::Add { files, no_wait } => add(client, files, !no_wait, output).await,
        PackageCommand::List => {
            let lines = fetch_list(client).await?;
            output.print_view(&lines, |width| draw_list(&lines, width))?;
            Ok(Exit::Done)
        }
        PackageCommand::Remove { packages, reason } => {
            remove(client, packages, reason, output).await
        }
    }
}

async fn fetch_list(client: &Client) -> Result<Vec<PackageInfo>, Error> {
    client
        .fetch_document("PackageInfo list", READ_MAX, async |channel| {
            let mut client = PackagesClient::new(channel).max_decoding_message_size(MESSAGE_MAX);
            client.list(Empty {}).await
        })
        .await
}

async fn add(
    client: &Client,
    files: &[PathBuf],
    wait: bool,
    output: Output,
) -> Result<Exit, Error> {
    // Validate all files first: a typo in the last name should not cost an hour.
    let uploads: Vec<Upload> =
        files.iter().map(|file| Upload::open(file, output)).collect::<Result<_, _>>()?;
    for upload in &uploads {
        let file = &upload.package.file;
        let was_already_added = upload.send(client, output).await?;
        if was_already_added {
            output.print_note(&format!("{file} was added before"));
        } else {
            request_change(client, upload.package.clone(), "", true).await?;
            output.print_note(&format!("{file} is added"));
        }
    }

    let names: Vec<&str> = uploads.iter().map(|upload| upload.package.file.as_str()).collect();
    let lines = wait_for_copies(client, &names, wait, output).await?;
    output.print_view(&lines, |width| draw_list(&lines, width))?;

    let hosts = || lines.iter().flat_map(|line| &line.hosts);
    Ok(if hosts().any(|host| matches!(host.transfer_state, TransferState::Stuck { .. })) {
        Exit::Refused
    } else if !wait && pending_message(&lines, false, Duration::ZERO).is_none()
        || hosts().all(|host| is_settled(&host.transfer_state))
    {
        Exit::Done
    } else {
        Exit::Waiting
    })
}

/// Waits until every coordinator has the packages: the one that received them may fail a moment
/// later. With `include_hosts`, also waits for every connected host that needs them. Returns early
/// if transfers are stuck or stalled.
async fn wait_for_copies(
    client: &Client,
    names: &[&str],
    include_hosts: bool,
    output: Output,
) -> Result<Vec<PackageInfo>, Error> {
    let mut progress = ProgressLine::new("", "", 0, output);
    let mut previous = Vec::<u64>::new();
    let mut last_change = Instant::now();
    loop {
        let mut lines = fetch_list(client).await?;
        // Packages are fetched sequentially, so progress on any other package counts too.
        let current: Vec<u64> =
            lines.iter().flat_map(|line| transferred_bytes(line, include_hosts)).collect();
        if current != previous {
            (previous, last_change) = (current, Instant::now());
        }

        lines.retain(|line| names.contains(&line.file.as_str()));
        let Some(message) = pending_message(&lines, include_hosts, last_change.elapsed()) else {
            return Ok(lines);
        };
        if last_change.elapsed() >= STALLED_AFTER {
            drop(progress);
            output.print_note(&format!(
                "No copy has grown for {} s, so this command no longer waits. The log of whoever \
                 lacks it may say why. `grayfin package list` shows how far each one is.",
                STALLED_AFTER.as_secs()
            ));
            return Ok(lines);
        }

        progress.set_message(&message);
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Returns how many bytes of a package each coordinator has, and with `hosts` each host.
fn transferred_bytes(line: &PackageInfo, hosts: bool) -> impl Iterator<Item = u64> {
    let at_hosts =
        line.hosts.iter().filter(move |_| hosts).map(move |host| match host.transfer_state {
            TransferState::Present => line.bytes,
            TransferState::InTransit { bytes } => bytes,
            TransferState::Stuck { .. }
            | TransferState::OtherPlatform
            | TransferState::NotNeeded
            | TransferState::Unknown => 0,
        });
    line.coordinators.iter().map(|copy| copy.bytes.unwrap_or_default()).chain(at_hosts)
}

/// Describes the pending transfers, if any. `idle_time` is the time since the last progress.
fn pending_message(
    lines: &[PackageInfo],
    include_hosts: bool,
    idle_time: Duration,
) -> Option<String> {
    let is_replicating = |line: &PackageInfo| {
        let mut copies = line.coordinators.iter().filter(|copy| copy.why.is_empty());
        copies.any(|copy| copy.bytes.is_some_and(|bytes| bytes < line.bytes))
    };
    if lines.iter().any(is_replicating) {
        return Some("the other coordinators fetch it".to_owned());
    }

    if !include_hosts {
        return None;
    }
    let copies = || lines.iter().flat_map(|line| &line.hosts);
    let is_awaited = |host: &&HostCopy| match host.transfer_state {
        TransferState::InTransit { .. } => host.connected,
        TransferState::Unknown => host.connected && idle_time < FIRST_REQUEST_TIMEOUT,
        TransferState::Present
        | TransferState::Stuck { .. }
        | TransferState::OtherPlatform
        | TransferState::NotNeeded => false,
    };

    let awaited = copies().filter(is_awaited).count();
    let present = copies().filter(|host| host.transfer_state == TransferState::Present).count();
    let total = present + awaited;
    (awaited > 0).then(|| format!("{present} of {total} hosts have it; CTRL-C ends only this view"))
}

/// Whether the host has the package or does not need it.
const fn is_settled(transfer_state: &TransferState) -> bool {
    matches!(
        transfer_state,
        TransferState::Present | TransferState::OtherPlatform | TransferState::NotNeeded
    )
}

/// Removes packages, each given by file name or by version. Warns if a rollback needs one.
async fn remove(
    client: &Client,
    packages: &[String],
    reason: &str,
    output: Output,
) -> Result<Exit, Error> {
    let lines = fetch_list(client).await?;
    let mut removed = Vec::new();
    let mut warnings = Vec::new();
    for requested in packages {
        for line in find_packages(&lines, requested)? {
            let package = PackageFile { file: line.file.clone(), ..PackageFile::default() };
            request_change(client, package, reason, false).await?;
            removed.push(line.file.clone());
            if !line.rollback_for.is_empty() {
                let file = &line.file;
                let clusters = grayfin_types::text::join_names(&line.rollback_for);
                let warning = format!(
                    "a rollback of `{clusters}` needs `{file}`. To keep that way back: `grayfin \
                     package add {file}`"
                );
                // With `--json`, a script may read stderr as one document.
                if !output.json {
                    output.print_warning(&warning);
                }
                warnings.push(warning);
            }
        }
    }

    output.print_json_or_text(&json!({ "removed": removed, "warnings": warnings }), || {
        removed.iter().map(|file| format!("{file} removed\n")).collect()
    })?;
    Ok(Exit::Done)
}

/// Finds the packages with the requested file name or version. Fails if there is none.
fn find_packages<'a>(
    lines: &'a [PackageInfo],
    requested: &str,
) -> Result<Vec<&'a PackageInfo>, Error> {
    let name =
        parse_download_name(requested).map(|(platform, version)| file_name(&version, platform));
    let name = name.or_else(|| Some(PluginArchiveName::parse_download(requested)?.file));
    let is_requested = |line: &&PackageInfo| {
        Some(&line.file) == name.as_ref() || line.version.to_string() == requested
    };
    let matching: Vec<&PackageInfo> = lines.iter().filter(is_requested).collect();
    if matching.is_empty() {
        return Err(Error::refused(
            Code::NoSuchObject,
            format!("no package `{requested}` was added"),
        )
        .hint("`grayfin package list` shows all"));
    }
    Ok(matching)
}

/// Asks the coordinator to add or remove a package.
async fn request_change(
    client: &Client,
    package: PackageFile,
    reason: &str,
    add: bool,
) -> Result<(), Error> {
    let (verb, limit) = if add { ("added", ADD_TIMEOUT) } else { ("removed", READ_MAX * 2) };
    let message = format!("`{}` was not {verb}", package.file);
    let request = PackageChangeRequest {
        request_id: new_request_id(),
        package: Some(package),
        reason: reason.to_owned(),
    };

    let answer = client
        .call(limit, async |channel| {
            let mut client = PackagesClient::new(channel);
            let request = request.clone();
            if add { client.add(request).await } else { client.remove(request).await }
        })
        .await?;
    ensure_accepted(answer, message)
}

// Upload: the file is validated locally as far as possible, then sent to the leader in chunks.
// Uploads are resumable.

/// The timeout for one chunk over a slow link.
const PIECE_MAX: Duration = Duration::from_secs(60);

/// Consecutive attempts without progress before the upload fails.
const ROUNDS_MAX: u32 = 5;

/// The maximum size of a zip's trailer: the 22-byte end-of-central-directory record and a comment
/// of up to 64 KiB.
const TAIL: u64 = 22 + 65_535;

/// The hint after a lost connection.
const RESUME_HINT: &str = "run the same command again; it continues where it stopped";

/// The interval between progress lines when stderr is not a terminal.
const REPORT_INTERVAL: Duration = Duration::from_secs(10);

/// A package file to upload.
#[derive(Debug)]
pub(crate) struct Upload {
    file: File,
    pub(crate) package: PackageFile,
}

impl Upload {
    /// Hashes a file, and validates it as a host agent will.
    pub(crate) fn open(path: &Path, output: Output) -> Result<Self, Error> {
        let path_text = path.display();
        let content = Content::from_name(path)?;
        let name = &content.file_name();
        let read_error = |e: &io::Error| {
            Error::usage(format!("`{path_text}` cannot be read")).cause(e.to_string())
        };

        let mut file = File::open(path).map_err(|e| read_error(&e))?;
        let metadata = file.metadata().map_err(|e| read_error(&e))?;
        if !metadata.is_file() {
            return Err(Error::usage(format!("`{path_text}` is not a file")));
        }
        if !is_complete_zip(&file, metadata.len()).map_err(|e| read_error(&e))? {
            return Err(Error::usage(format!("`{path_text}` is not a complete zip")).hint(
                "the download may be incomplete, or it is another kind of archive: download the \
                 vendor's zip again",
            ));
        }

        let package =
            hash_package(&mut file, name, metadata.len(), output).map_err(|e| read_error(&e))?;

        let copy = file.try_clone().map_err(|e| read_error(&e))?;
        validate(copy, path, &content, output).map_err(|invalid| {
            Error::refused(invalid.code(), invalid.to_string())
                .hint("nothing was sent; add the vendor's zip for Linux as it was downloaded")
        })?;
        Ok(Self { file, package })
    }

    /// Sends what the leader does not have yet. Returns whether the package was already added.
    pub(crate) async fn send(&self, client: &Client, output: Output) -> Result<bool, Error> {
        let total = self.package.bytes;
        let mut progress = ProgressLine::new("sending", &self.package.file, total, output);
        let mut offset = 0;
        let mut stalled_rounds = 0;
        loop {
            // The current leader returns the offset to resume from, or refuses the upload.
            let result =
                client.call(PIECE_MAX, async |channel| self.query_offset(channel).await).await;
            let (channel, received) = result.map_err(|error| {
                let is_interrupted = error.code == Some(Code::Unreachable) && offset > 0;
                if is_interrupted { error.hint(RESUME_HINT) } else { error }
            })?;
            if received.bytes >= total {
                return Ok(received.added);
            }

            let (reached, failure) =
                self.send_chunks(channel, received.bytes, &mut progress).await?;
            // After a failover, the new leader may have fewer bytes than the previous one.
            stalled_rounds = if reached > received.bytes { 0 } else { stalled_rounds + 1 };
            offset = reached;
            if let Some(why) = failure
                && stalled_rounds >= ROUNDS_MAX
            {
                let text = format!(
                    "the upload stopped at {} of {}",
                    format_bytes(offset),
                    format_bytes(total)
                );
                return Err(Error::refused(Code::Unreachable, text).cause(why).hint(RESUME_HINT));
            }
        }
    }

    async fn query_offset(
        &self,
        channel: Channel,
    ) -> Result<Response<(Channel, PackageReceived)>, Status> {
        let request =
            PackagePut { package: Some(self.package.clone()), offset: 0, data: Vec::new() };
        let answer = PackagesClient::new(channel.clone()).put(request).await?;
        Ok(answer.map(|received| (channel, received)))
    }

    /// Sends chunks over one connection. Returns the offset reached, and the error if it stopped
    /// early.
    async fn send_chunks(
        &self,
        channel: Channel,
        from: u64,
        progress: &mut ProgressLine,
    ) -> Result<(u64, Option<String>), Error> {
        let mut client = PackagesClient::new(channel);
        let mut offset = from;
        while offset < self.package.bytes {
            let put = self.read_chunk(offset).map_err(|e| {
                Error::from_chain(Exit::Refused, &e).cause("the file changed while it was sent")
            })?;
            match tokio::time::timeout(PIECE_MAX, client.put(put)).await {
                Ok(Ok(received)) => offset = received.into_inner().bytes,
                Ok(Err(status)) => return Ok((offset, Some(status_chain(&status)))),
                Err(_) => return Ok((offset, Some("no answer in time".to_owned()))),
            }
            progress.set_position(offset);
        }
        Ok((offset, None))
    }

    fn read_chunk(&self, offset: u64) -> io::Result<PackagePut> {
        let remaining = self.package.bytes.saturating_sub(offset);
        let mut data = vec![0; usize::try_from(remaining).unwrap_or(PIECE_SENT).min(PIECE_SENT)];
        self.file.read_exact_at(&mut data, offset)?;
        Ok(PackagePut { package: Some(self.package.clone()), offset, data })
    }
}

/// Reads a file to its end, showing progress, and returns its name, digest and size.
fn hash_package(
    file: &mut File,
    name: &str,
    expected_bytes: u64,
    output: Output,
) -> io::Result<PackageFile> {
    let mut progress = ProgressLine::new("reading", name, expected_bytes, output);
    let mut hash = Sha256::new();
    let mut buffer = vec![0; PIECE_SENT];
    let mut bytes_read = 0;
    loop {
        let count = match file.read(&mut buffer) {
            Err(e) if e.kind() == io::ErrorKind::Interrupted => continue,
            other => other?,
        };
        let Some(part) = buffer.get(..count).filter(|part| !part.is_empty()) else { break };
        hash.update(part);
        bytes_read += count as u64;
        progress.set_position(bytes_read);
    }
    drop(progress);
    let sha256 = HEXLOWER.encode(&hash.finalize());
    Ok(PackageFile { file: name.to_owned(), sha256, bytes: bytes_read })
}

/// What a file holds, according to its name.
enum Content {
    Server(Platform, DdbVersion),
    Plugin(PluginArchiveName),
}

impl Content {
    fn from_name(path: &Path) -> Result<Self, Error> {
        let name = path.file_name().and_then(|name| name.to_str()).unwrap_or_default();
        match PluginArchiveName::parse_download(name) {
            Some(plugin) => Ok(Self::Plugin(plugin)),
            None => {
                parse_package_name(path).map(|(platform, version)| Self::Server(platform, version))
            }
        }
    }

    fn file_name(&self) -> String {
        match self {
            Self::Server(platform, version) => file_name(version, *platform),
            Self::Plugin(name) => name.file.clone(),
        }
    }
}

/// Parses platform and version from the file name of a download.
fn parse_package_name(path: &Path) -> Result<(Platform, DdbVersion), Error> {
    let path_text = path.display();
    let name = path.file_name().and_then(|name| name.to_str()).unwrap_or_default();
    let Some((platform, version)) = parse_download_name(name) else {
        return Err(Error::usage(format!("`{path_text}` is not named like a DolphinDB package"))
            .hint(
                "give the vendor's zip the vendor's name, for example \
                 `DolphinDB_Linux64_V2.00.16.2.zip`, or `odbc-Linux-X86-2.00.16-2.00.16.zip` for \
                 a plugin",
            ));
    };

    // A repeated download may have a counter, such as `_1`, that parses as a build variant.
    let is_counter = |part: &&str| part.starts_with(|first: char| first.is_ascii_digit());
    if let Some(counter) = version.variant().split('_').find(is_counter) {
        return Err(Error::usage(format!(
            "`_{counter}` in the name of `{path_text}` is no build of DolphinDB"
        ))
        .hint("if the file is a second download, take that out of its name"));
    }
    Ok((platform, version))
}

/// Reads every entry of a package.
fn validate(
    file: File,
    path: &Path,
    content: &Content,
    output: Output,
) -> Result<(), InvalidPackage> {
    let mut archive = match content {
        Content::Server(..) => Archive::open(file, path)?,
        Content::Plugin(_) => Archive::open_plugin(file, path)?,
    };

    let total = archive.unpacked_bytes();
    let mut bytes_checked = 0;
    let mut progress = ProgressLine::new("checking", &content.file_name(), total, output);
    let mut advance = |bytes| {
        bytes_checked += bytes;
        progress.set_position(total.min(bytes_checked));
        Ok(())
    };

    match content {
        Content::Server(platform, version) => {
            archive.inspect(*platform, version, &mut advance).map(drop)
        }
        Content::Plugin(name) => archive.inspect_plugin(name, &mut advance),
    }
}

/// Whether a file has a zip's header and trailer: a truncated one lacks the trailer.
fn is_complete_zip(file: &File, length: u64) -> io::Result<bool> {
    let mut head = [0; 4];
    if length < 22 || file.read_exact_at(&mut head, 0).is_err() || head != *b"PK\x03\x04" {
        return Ok(false);
    }
    let tail = length.min(TAIL);
    let mut end = vec![0; usize::try_from(tail).unwrap_or_default()];
    file.read_exact_at(&mut end, length - tail)?;
    Ok(end.windows(4).any(|bytes| bytes == b"PK\x05\x06"))
}

/// A progress indicator: one updating line on a terminal, periodic lines elsewhere. It clears its
/// line on drop.
#[derive(Debug)]
pub(crate) struct ProgressLine {
    label: String,
    total: u64,
    started: Instant,
    /// The first position reported.
    first_position: Option<u64>,
    last_printed: Instant,
    is_terminal: bool,
    quiet: bool,
}

impl ProgressLine {
    pub(crate) fn new(activity: &str, name: &str, total: u64, output: Output) -> Self {
        let now = Instant::now();
        let is_terminal = io::stderr().is_terminal();
        let label = format!("{activity} {name}");
        Self {
            label,
            total,
            started: now,
            first_position: None,
            last_printed: now,
            is_terminal,
            quiet: output.quiet,
        }
    }

    /// Reports that `done` bytes are complete.
    pub(crate) fn set_position(&mut self, done: u64) {
        let from = *self.first_position.get_or_insert(done);
        let interval = if self.is_terminal { Duration::from_millis(200) } else { REPORT_INTERVAL };
        if self.quiet || self.last_printed.elapsed() < interval {
            return;
        }
        self.last_printed = Instant::now();

        let percent = done.saturating_mul(100) / self.total.max(1);
        let mut text = format!("{}: {percent}% of {}", self.label, format_bytes(self.total));
        let elapsed_ms = u64::try_from(self.started.elapsed().as_millis()).unwrap_or(u64::MAX);
        let speed = done.saturating_sub(from).saturating_mul(1_000) / elapsed_ms.max(1);
        let remaining_scaled = self.total.saturating_sub(done).saturating_mul(1_000);
        if let Some(remaining_ms) = remaining_scaled.checked_div(speed) {
            text.push_str(&format!(
                ", {}/s, {} left",
                format_bytes(speed),
                format_duration(remaining_ms)
            ));
        }
        self.print(&text);
    }

    /// Shows a message in place of the byte count.
    pub(crate) fn set_message(&mut self, text: &str) {
        let interval = if self.is_terminal { Duration::ZERO } else { REPORT_INTERVAL };
        if !self.quiet && self.last_printed.elapsed() >= interval {
            self.last_printed = Instant::now();
            self.print(text);
        }
    }

    fn print(&self, text: &str) {
        let translated = grayfin_language::translate(text);
        let mut out = io::stderr().lock();
        let text = sanitize_line(&translated);
        // A failed write to stderr cannot be reported.
        drop(if self.is_terminal {
            write!(out, "\r\x1b[2K{text}").and_then(|()| out.flush())
        } else {
            writeln!(out, "{text}")
        });
    }
}

impl Drop for ProgressLine {
    fn drop(&mut self) {
        if self.is_terminal && !self.quiet {
            drop(write!(io::stderr().lock(), "\r\x1b[2K"));
        }
    }
}

/// Renders the packages: how many coordinators and hosts have each, and why the others do not.
fn draw_list(lines: &[PackageInfo], width: usize) -> Text {
    let mut out = Text::default();
    if lines.is_empty() {
        out.line(Tone::Plain, "No package was added yet. `grayfin package add FILE` adds one.");
        return out;
    }

    let head = ["PACKAGE", "SIZE", "SHA-256", "COORDINATORS", "HOSTS"];
    let mut rows = vec![TableRow::new(Tone::Title, head)];
    rows.extend(lines.iter().map(package_row));
    out.table(&rows, 4, width);

    for package in lines {
        draw_package_notes(&mut out, package, width);
    }
    out
}

fn package_row(package: &PackageInfo) -> TableRow {
    let short_hash: String = package.sha256.chars().take(12).collect();
    let is_complete = |copy: &&CoordinatorCopy| copy.bytes == Some(package.bytes);
    let coordinators = package.coordinators.iter().filter(is_complete).count();
    let needs_package = |host: &&HostCopy| {
        !matches!(host.transfer_state, TransferState::NotNeeded | TransferState::OtherPlatform)
    };
    let needed = package.hosts.iter().filter(needs_package).count();
    let present =
        package.hosts.iter().filter(|host| host.transfer_state == TransferState::Present).count();

    let cells: [&str; 5] = [
        &package.file,
        &format_bytes(package.bytes),
        &short_hash,
        &format!("{coordinators} of {}", package.coordinators.len()),
        &format!("{present} of {needed}"),
    ];
    TableRow::new(Tone::Plain, cells)
}

/// Draws whether a package is unused, and the state of each incomplete copy.
fn draw_package_notes(out: &mut Text, package: &PackageInfo, width: usize) {
    let file = &package.file;
    if package.unused {
        let text = format!(
            "unused: no cluster runs it, or needs it for its way back: `grayfin package \
                 remove {file}`"
        );
        out.paragraph(Tone::Plain, "", &text, width);
    }

    for copy in &package.coordinators {
        let state = match copy.bytes {
            Some(received) if copy.why.is_empty() && received < package.bytes => {
                format_progress(received, package.bytes)
            }
            _ => copy.why.clone(),
        };
        if !state.is_empty() {
            out.line(Tone::Plain, format!("coordinator {}: {file}: {state}", copy.id));
        }
    }
    for host in &package.hosts {
        if let Some(state) = describe_transfer(host, package.bytes) {
            out.line(Tone::Plain, format!("{}: {file}: {state}", host.host));
        }
    }
}

fn format_progress(received: u64, total: u64) -> String {
    format!("{} of {}", format_bytes(received), format_bytes(total))
}

/// Describes the transfer to a host; `None` if it has the package or does not need it.
fn describe_transfer(host: &HostCopy, total: u64) -> Option<String> {
    match &host.transfer_state {
        TransferState::Present | TransferState::NotNeeded | TransferState::OtherPlatform => None,
        TransferState::Stuck { why } => Some(why.clone()),
        TransferState::InTransit { .. } | TransferState::Unknown if !host.connected => {
            Some("its host agent is not connected".to_owned())
        }
        TransferState::InTransit { bytes: received } => Some(format_progress(*received, total)),
        TransferState::Unknown => Some("its host agent has not asked for it".to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use grayfin_proto::wire::documents::{self, REQUEST_MAX};

    use super::*;

    fn line(coordinator: CoordinatorCopy, hosts: &[(bool, TransferState)]) -> PackageInfo {
        let host = |(connected, transfer_state): &(bool, TransferState)| HostCopy {
            host: "db1".parse().unwrap(),
            cluster: "trade".parse().unwrap(),
            connected: *connected,
            transfer_state: transfer_state.clone(),
        };
        PackageInfo {
            unused: false,
            rollback_for: Vec::new(),
            file: "DolphinDB_Linux64_V2.00.16.2.zip".to_owned(),
            version: "2.00.16.2".parse().unwrap(),
            bytes: 9,
            sha256: String::new(),
            by: String::new(),
            at_ms: 0,
            coordinators: vec![coordinator],
            hosts: hosts.iter().map(host).collect(),
        }
    }

    #[test]
    fn only_copies_that_may_still_come_are_waited_for() {
        let copy = |bytes, why: &str| CoordinatorCopy { id: 1, bytes, why: why.to_owned() };
        let whole = || copy(Some(9), "");
        let waits = |coordinator, hosts: &[(bool, TransferState)], still| {
            pending_message(&[line(coordinator, hosts)], true, still).is_some()
        };
        let (coming, now) = (TransferState::InTransit { bytes: 5 }, Duration::ZERO);
        assert!(waits(copy(Some(5), ""), &[], now));
        assert!(!waits(copy(Some(5), "no room"), &[], now));
        assert!(!waits(copy(None, "it does not answer"), &[], now));
        assert!(waits(whole(), &[(true, coming.clone())], FIRST_REQUEST_TIMEOUT));
        assert!(!waits(whole(), &[(false, coming.clone())], now));
        assert!(waits(whole(), &[(true, TransferState::Unknown)], now));
        assert!(!waits(whole(), &[(true, TransferState::Unknown)], FIRST_REQUEST_TIMEOUT));
        assert!(!waits(
            whole(),
            &[(true, TransferState::Stuck { why: "no room".to_owned() })],
            now
        ));

        let line = line(whole(), &[(true, TransferState::Present), (true, coming)]);
        assert_eq!(transferred_bytes(&line, true).collect::<Vec<_>>(), [9, 9, 5]);
        assert_eq!(transferred_bytes(&line, false).collect::<Vec<_>>(), [9]);
        let said = pending_message(std::slice::from_ref(&line), true, now).unwrap();
        assert!(said.starts_with("1 of 2 hosts have it"), "{said}");
        assert_eq!(pending_message(&[line], false, now), None, "`--no-wait`");
    }

    #[test]
    fn no_piece_makes_a_request_larger_than_a_coordinator_takes() {
        let file = tempfile::tempfile().unwrap();
        let bytes = 5 << 20;
        file.set_len(bytes).unwrap();
        // No file system knows a longer name.
        let package = PackageFile { file: "p".repeat(255), sha256: "f".repeat(64), bytes };
        let upload = Upload { file, package };
        let first = upload.read_chunk(0).unwrap();
        assert!(
            documents::encoded_size(&first) <= REQUEST_MAX,
            "{}",
            documents::encoded_size(&first)
        );
        assert_eq!(first.data.len(), PIECE_SENT);
        assert_eq!(upload.read_chunk(bytes - 7).unwrap().data.len(), 7);
    }

    #[test]
    fn a_download_that_broke_off_is_noticed_before_it_is_sent() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("DolphinDB_Linux64_V2.00.16.2.zip");
        let mut zip = b"PK\x03\x04".to_vec();
        zip.extend([7; 200_000]);
        let output = Output { json: false, quiet: true, terminal: false, colour: false };
        std::fs::write(&path, &zip).unwrap();
        let error = Upload::open(&path, output).unwrap_err();
        assert!(error.message.contains("is not a complete zip"), "{error:?}");
        zip.extend(b"PK\x05\x06");
        zip.extend([0; 18]);
        std::fs::write(&path, &zip).unwrap();
        assert_eq!(Upload::open(&path, output).unwrap_err().code, Some(Code::PackageCorrupt));
        for (name, words) in [
            ("p.zip", "is not named like a"),
            ("DolphinDB_ARM64_V2.00.1.zip", "No such"),
            ("DolphinDB_Linux64_V2.00.9.4_1.zip", "`_1` in the name"),
            ("DolphinDB_Linux64_V2.00.9.4_JIT_2.zip", "`_2` in the name"),
        ] {
            let error = Upload::open(&dir.path().join(name), output).unwrap_err();
            assert!(error.render().contains(words), "{error:?}");
        }
    }

    #[test]
    fn a_package_says_who_has_it_and_what_keeps_the_others() {
        let host = |name: &str, connected, transfer_state| HostCopy {
            host: name.parse().unwrap(),
            cluster: "trade".parse().unwrap(),
            connected,
            transfer_state,
        };
        let copy = |id, bytes, why: &str| CoordinatorCopy { id, bytes, why: why.to_owned() };
        let package = PackageInfo {
            unused: false,
            rollback_for: Vec::new(),
            file: "DolphinDB_Linux64_V2.00.16.2.zip".to_owned(),
            version: "2.00.16.2".parse().unwrap(),
            bytes: 3 << 20,
            sha256: "ab".repeat(32),
            by: "ann".to_owned(),
            at_ms: 0,
            coordinators: vec![
                copy(1, Some(3 << 20), ""),
                copy(2, None, "it does not answer"),
                copy(3, Some(1 << 20), ""),
            ],
            hosts: vec![
                host("db1", true, TransferState::Present),
                host("db2", true, TransferState::InTransit { bytes: 1 << 20 }),
                host("db3", false, TransferState::Unknown),
                host("db4", true, TransferState::Stuck { why: "no room".to_owned() }),
                host("arm", true, TransferState::OtherPlatform),
            ],
        };
        let expected = "\
PACKAGE                           SIZE     SHA-256       COORDINATORS  HOSTS
DolphinDB_Linux64_V2.00.16.2.zip  3.0 MiB  abababababab  1 of 3        1 of 4
coordinator 2: DolphinDB_Linux64_V2.00.16.2.zip: it does not answer
coordinator 3: DolphinDB_Linux64_V2.00.16.2.zip: 1.0 MiB of 3.0 MiB
db2: DolphinDB_Linux64_V2.00.16.2.zip: 1.0 MiB of 3.0 MiB
db3: DolphinDB_Linux64_V2.00.16.2.zip: its host agent is not connected
db4: DolphinDB_Linux64_V2.00.16.2.zip: no room
";
        assert_eq!(draw_list(&[package], 80).render(false), expected);
        assert!(draw_list(&[], 80).render(false).contains("grayfin package add"));
    }
}
