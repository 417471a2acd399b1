//! Verifies and unpacks the package, with the plugin archives on top of it.

use std::path::{Path, PathBuf};

use grayfin_types::{
    Code,
    packages::{self, PluginArchiveName},
    plan::{Package, UpgradeMode},
};

use crate::{
    files::{self, PathExt, SpaceRequirement, find_shortages},
    packages::{Inspection, PluginOverlay, StagedPackage, UnpackOptions, inspect_plugin},
    process::Owner,
    step_context::{Context, StepError, process_error},
    steps::support::{
        common::{file_error, package_error, reporting_control, stage_dir, staging_digest},
        host::HostSteps,
        software::old_tree,
        stop::interlock::{Interlock, installation_interlock},
    },
};

/// Rate limit for unpacking while nodes are serving, in bytes per second. The slowest kind of disk
/// that databases run on does twice that.
const UNPACK_PACE: u64 = 64 << 20;

/// Unpacks the package once more while the host is down.
pub(in crate::steps) async fn unpack_again(
    host: &HostSteps,
    ctx: &Context,
) -> Result<(), StepError> {
    let package = ensure_package(host, ctx).await?;
    let steps = host.clone();
    let task = ctx.run_blocking(move |ctx| {
        let bytes = inspect_package(&steps, ctx, &package)?.unpacked_bytes;
        let server = &ctx.installation().server_dir;
        ensure_space(&steps, ctx, &[space_requirement(server, "unpacked package", bytes)])?;
        unpack_package(&steps, ctx, &package, bytes).map(drop)
    });
    task.await
}

/// Finds the package and the plugin archives, or fetches them from the coordinator. Returns the
/// package.
pub(in crate::steps) async fn ensure_package(
    host: &HostSteps,
    ctx: &Context,
) -> Result<PathBuf, StepError> {
    let package = &ctx.plan().package;
    let is_plain_name = Path::new(&package.file).file_name().is_some_and(|n| *n == *package.file);
    if !is_plain_name
        || package.file
            != packages::file_name(&ctx.plan().target, crate::packages::local_platform())
    {
        let text = format!(
            "the plan's package `{}` is not the one of {} for this machine",
            package.file,
            ctx.plan().target
        );
        return Err(StepError::new(Code::PackageMissing, text));
    }

    for (_, archive) in plugin_archives(ctx)? {
        ensure_file(host, ctx, archive).await?;
    }
    ensure_file(host, ctx, package).await
}

/// The plan's plugin archives, if this host can install all of them.
fn plugin_archives(ctx: &Context) -> Result<Vec<(PluginArchiveName, &Package)>, StepError> {
    let plan = ctx.plan();
    let platform = crate::packages::local_platform();
    let mut archives = Vec::new();
    for archive in &plan.plugins {
        let name = PluginArchiveName::parse(&archive.file)
            .filter(|it| it.fits(platform, &plan.target) && ctx.mode() == UpgradeMode::Native);
        let name = name.ok_or_else(|| {
            let text = format!(
                "`{}` is for another server or processor, or the mode is not `native`",
                archive.file
            );
            StepError::new(Code::PluginMismatch, text)
        })?;
        archives.push((name, archive));
    }
    Ok(archives)
}

async fn ensure_file(
    host: &HostSteps,
    ctx: &Context,
    package: &Package,
) -> Result<PathBuf, StepError> {
    let folder = &ctx.installation().package_dir;
    let path = folder.join(&package.file);
    if path.is_regular_file() {
        return Ok(path);
    }

    files::create_dirs_durably(&*host.disk, folder, 0o755)
        .map_err(|e| file_error(ctx, Code::PackageMissing, &e))?;
    let requirements = [space_requirement(&path, "package", package.bytes)];
    ensure_space(host, ctx, &requirements)?;
    ctx.fetch_package(package, &path).await?;
    Ok(path)
}

/// Verifies the package and the plugin archives. Their unpacked sizes are added up.
pub(in crate::steps) fn inspect_package(
    host: &HostSteps,
    ctx: &Context,
    path: &Path,
) -> Result<Inspection, StepError> {
    let control = reporting_control(ctx, ctx.plan().package.bytes);
    let to_step_error = |e: crate::packages::Error| package_error(ctx, &e);
    let target = &ctx.plan().target;
    let expected = &ctx.plan().package.sha256;

    let cached = host.nodes(ctx).cached_inspection(path, target);
    // A preflight has already inspected the package. If the SHA-256 is unchanged, so is the result.
    let mut inspection = match cached.filter(|it| it.sha256.eq_ignore_ascii_case(expected)) {
        Some(cached) => {
            let result = files::hash_file(&*host.disk, path, &control);
            let (sha256, _) = result.map_err(|e| file_error(ctx, Code::PackageCorrupt, &e))?;
            Inspection { sha256, ..cached }
        }
        None => {
            crate::packages::inspect(&*host.disk, path, target, &control).map_err(to_step_error)?
        }
    };
    if !inspection.sha256.eq_ignore_ascii_case(expected) {
        let path = path.to_path_buf();
        let found = inspection.sha256;
        let expected = expected.clone();
        return Err(to_step_error(crate::packages::Error::Differs { path, found, expected }));
    }

    for (name, archive) in plugin_archives(ctx)? {
        let path = ctx.installation().package_dir.join(&archive.file);
        let control = reporting_control(ctx, archive.bytes);
        let bytes = inspect_plugin(&*host.disk, &path, &name, &archive.sha256, &control);
        inspection.unpacked_bytes += bytes.map_err(to_step_error)?;
    }
    Ok(inspection)
}

pub(in crate::steps) fn unpack_package(
    host: &HostSteps,
    ctx: &Context,
    package: &Path,
    total: u64,
) -> Result<StagedPackage, StepError> {
    let Interlock { open, held } = installation_interlock(ctx);
    // The executable is at `held` while the interlock is on, and otherwise at `open`. If the host
    // agent exited while swapping executables, the only one may be in the old tree.
    let retired = old_tree(ctx).join(&ctx.installation().executable);
    let executable =
        [held, retired].into_iter().find(|path| path.is_regular_file()).unwrap_or(open);
    let owner = Owner::from_file(&executable)
        .map_err(|e| process_error(&e, "find the installation's owner"))?;

    let control = reporting_control(ctx, total).with_rate_limit(UNPACK_PACE);
    let installation = ctx.installation();
    let overlay = |(name, _): (PluginArchiveName, _)| {
        PluginOverlay::new(&installation.server_dir, &installation.package_dir, &name)
    };
    let plugins: Vec<PluginOverlay> = plugin_archives(ctx)?.into_iter().map(overlay).collect();

    let owner = (owner.uid, owner.gid);
    let options = UnpackOptions { disk: &*host.disk, control: &control, owner, plugins: &plugins };
    StagedPackage::create(
        &options,
        package,
        &staging_digest(ctx),
        &ctx.plan().target,
        &stage_dir(ctx),
    )
    .map_err(|e| package_error(ctx, &e))
}

pub(in crate::steps) fn space_requirement(
    path: &Path,
    purpose: &str,
    bytes: u64,
) -> SpaceRequirement {
    SpaceRequirement { path: path.to_path_buf(), purpose: purpose.to_owned(), bytes }
}

pub(in crate::steps) fn ensure_space(
    host: &HostSteps,
    ctx: &Context,
    requirements: &[SpaceRequirement],
) -> Result<(), StepError> {
    ensure_space_above(host, ctx, requirements, ctx.plan().policy.free_floor_bytes)
}

pub(in crate::steps::support) fn ensure_space_above(
    host: &HostSteps,
    ctx: &Context,
    requirements: &[SpaceRequirement],
    floor_bytes: u64,
) -> Result<(), StepError> {
    let shortages = find_shortages(&*host.disk, requirements, floor_bytes)
        .map_err(|e| file_error(ctx, Code::DiskTooSmall, &e))?;
    if shortages.is_empty() {
        return Ok(());
    }
    let descriptions: Vec<String> = shortages.iter().map(ToString::to_string).collect();
    Err(StepError::new(Code::DiskTooSmall, descriptions.join("; ")))
}
