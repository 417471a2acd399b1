//! Packages for host agents that are too old to fetch them chunk by chunk: from the coordinator's
//! `package_dir`, and those that were added by command.

use std::{
    fs,
    io::{self, Read},
    path::PathBuf,
    sync::Arc,
};

use data_encoding::HEXLOWER;
use grayfin_proto::{
    server::CallSlot,
    sha256::Sha256,
    v1::{FetchPackageRequest, PackageChunk},
};
use grayfin_types::{Code, HostId, packages::parse_added_name};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Status;

use crate::{auth, context::CoordinatorContext};

/// The chunk size, as the protocol allows.
const PIECE: usize = 1 << 20;

/// Chunks buffered for the host agent: 4 MiB of memory per transfer.
const AHEAD: usize = 4;

/// Streams a package. The digest that the plan pins is checked while reading: a mismatch ends the
/// stream with an error, and the host agent checks it again anyway. The slot `slot` is held until
/// then.
///
/// Needed up to format 2.
pub(crate) async fn send_to_host(
    host: &HostId,
    ctx: &CoordinatorContext,
    request: &FetchPackageRequest,
    slot: Option<Arc<CallSlot>>,
) -> Result<ReceiverStream<Result<PackageChunk, Status>>, Status> {
    let not_found = |why: &str| auth::status_with(Code::PackageMissing, tonic::Code::NotFound, why);
    // The directory is the site's: other files in it must not be served.
    if parse_added_name(&request.file).is_none() {
        return Err(auth::bad_request(
            "a package is asked for by the name that the vendor gave it",
        ));
    }

    let manual_path = ctx.config.package_dir.as_ref().map(|dir| dir.join(&request.file));
    let paths = [ctx.package_store.path_by_digest(&request.file, &request.sha256), manual_path];
    let task = tokio::task::spawn_blocking(move || open_first(paths.into_iter().flatten()));
    let result = task.await.map_err(|e| Status::internal(e.to_string()))?;
    let file = result.map_err(|e| {
        not_found(&format!(
            "this coordinator does not have `{}` ({e}): bring it with `grayfin package add`",
            request.file
        ))
    })?;

    tracing::info!(%host, package = request.file, "package is fetched");
    let (out, stream) = mpsc::channel(AHEAD);
    let expected = request.sha256.clone();
    tokio::spawn(async move {
        if let Err(status) = send_file(file, &expected, &out).await {
            // A closed stream needs no error.
            drop(out.send(Err(status)).await);
        }
        drop(slot);
    });
    Ok(ReceiverStream::new(stream))
}

/// Opens the first path that can be opened.
fn open_first(paths: impl Iterator<Item = PathBuf>) -> io::Result<fs::File> {
    let mut last_error = io::Error::from(io::ErrorKind::NotFound);
    for path in paths {
        match fs::File::open(path) {
            Ok(file) => return Ok(file),
            Err(error) => last_error = error,
        }
    }
    Err(last_error)
}

/// Sends a file in chunks. A slow host agent holds no blocking thread meanwhile: there are only a
/// few hundred in total.
async fn send_file(
    mut file: fs::File,
    expected: &str,
    out: &mpsc::Sender<Result<PackageChunk, Status>>,
) -> Result<(), Status> {
    let mut digest = Sha256::new();
    loop {
        let joined = tokio::task::spawn_blocking(move || read_chunk(file, digest)).await;
        let result = joined.map_err(|e| Status::internal(e.to_string()))?;
        let (next_file, next_digest, data) =
            result.map_err(|e| Status::data_loss(format!("read the package: {e}")))?;
        (file, digest) = (next_file, next_digest);
        if data.is_empty() {
            break;
        }
        if out.send(Ok(PackageChunk { data })).await.is_err() {
            return Ok(());
        }
    }

    let actual = HEXLOWER.encode(&digest.finalize());
    if actual == expected {
        return Ok(());
    }
    let why = format!("the coordinator's package has SHA-256 {actual}, the plan pins {expected}");
    Err(auth::status_with(Code::PackageDiffers, tonic::Code::FailedPrecondition, &why))
}

/// Reads the next chunk, and adds it to the digest; an empty one marks the end.
fn read_chunk(mut file: fs::File, mut digest: Sha256) -> io::Result<(fs::File, Sha256, Vec<u8>)> {
    let mut data = vec![0; PIECE];
    let count = file.read(&mut data)?;
    data.truncate(count);
    digest.update(&data);
    Ok((file, digest, data))
}
