//! Keeps the site's edits of shipped files, and replaces none that the plan has not named.
//!
//! A file may be edited days after the plan. So the host compares again before its stop, and before
//! it replaces anything.

use std::{collections::BTreeMap, path::PathBuf};

use grayfin_types::{
    Code,
    edited_files::{EditChoice, EditKind, EditedFiles, is_risky_conflict, list_files},
    reason::Observed,
    step::Step,
};

use crate::{
    files::{PathExt, decode_path, display_path},
    packages::{
        Error,
        edits::{Checksum, ChecksumCache, EditScan},
    },
    probe::init_script,
    step_context::{Context, Key, StepError},
    step_summary::StepSummary,
    steps::support::{
        backup::copying::open_backup,
        common::{file_error, package_error},
        host::HostSteps,
        software::site_paths::captured_site_paths,
    },
};

/// The files that the step `upgrade` keeps, as they were before it changed anything.
const KEPT: Key<BTreeMap<String, Checksum>> = Key::new("kept-files");

fn planned_edits(ctx: &Context) -> Option<&EditedFiles> {
    ctx.plan().edits.as_ref()?.hosts.get(&ctx.input().host)
}

fn choice(ctx: &Context) -> Option<EditChoice> {
    ctx.plan().edits.as_ref()?.choice
}

/// Whether the operator has agreed to lose this edit. The plan of an earlier release names none.
fn may_replace(ctx: &Context, path: &str, kind: EditKind) -> bool {
    let is_named = planned_edits(ctx).is_some_and(|it| it.files.get(path) == Some(&kind));
    !kind.needs_choice() || is_named || ctx.plan().edits.is_none()
}

/// Finds the installed files that the site has edited, by comparing with the same packages as the
/// plan did. If one of those packages is gone, uses the plan's list of edits.
fn scan(
    ctx: &Context,
    site_paths: &[PathBuf],
    only_keepable: bool,
) -> Result<BTreeMap<String, EditKind>, StepError> {
    let planned = planned_edits(ctx);
    let base = planned.map_or_else(|| &ctx.host_plan().from, |it| &it.base);
    let cache = &ChecksumCache::default();
    let scan = EditScan { installation: ctx.installation(), site_paths, cache, only_keepable };

    let target = &ctx.plan().target;
    let mut edits = match scan.run(base.as_ref(), target) {
        Ok(edits) if edits.base.is_some() => return Ok(edits.files),
        Ok(edits) => edits,
        Err(error @ Error::Files(_)) => return Err(package_error(ctx, &error)),
        Err(Error::Missing { .. } | Error::Invalid(_) | Error::Differs { .. }) => {
            EditedFiles::new(None, target.clone(), BTreeMap::new())
        }
    };
    let is_repair =
        ctx.plan().kind().is_rollback() || ctx.plan().failed_hosts.contains(&ctx.input().host);
    if is_repair || planned.is_some_and(|it| it.base.is_some()) {
        edits.retain_calendars();
    }
    let planned_files = planned.into_iter().flat_map(|it| it.files.clone());
    edits.inherit(planned_files.filter(|(_, kind)| *kind != EditKind::Superseded));

    // The plan lacked the old package, which may have arrived since. Use it only to find more edits
    // to keep, because the operator has chosen without it.
    if base.is_none()
        && let Ok(three_way) = scan.run(ctx.host_plan().from.as_ref(), target)
    {
        edits.inherit(three_way.files.into_iter().filter(|(_, kind)| kind.is_kept(choice(ctx))));
    }
    Ok(edits.files)
}

/// Fails if an edit would be lost that the plan does not name. Returns the files that are to be
/// kept.
pub(in crate::steps) fn ensure_edits_named(
    ctx: &Context,
    site_paths: &[PathBuf],
) -> Result<Vec<PathBuf>, StepError> {
    // On a host without an undo, the operator knows that the software is not the package's.
    let only_keepable = ctx.plan().lacks_undo(&ctx.input().host);
    let edits = scan(ctx, site_paths, only_keepable)?;
    let (kept_files, replaced_files): (Vec<_>, Vec<_>) =
        edits.into_iter().partition(|(_, kind)| kind.is_kept(choice(ctx)));
    let mut unnamed = replaced_files;
    unnamed.retain(|(path, kind)| !may_replace(ctx, path, *kind));
    if unnamed.is_empty() {
        return Ok(kept_files.iter().filter_map(|(path, _)| decode_path(path)).collect());
    }

    let rollout = &ctx.input().rollout;
    let mut request =
        ctx.plan().repeat_request(rollout).as_of(grayfin_proto::util::clock::wall_ms());
    let lacks_base = planned_edits(ctx).is_none_or(|it| it.base.is_none());
    if lacks_base || unnamed.iter().any(|(path, kind)| is_risky_conflict(path, *kind)) {
        // That start is refused, and says what either choice loses.
        request.edited_files = None;
    } else {
        request.edited_files.get_or_insert(EditChoice::Keep);
    }
    let files = list_files(&Vec::from_iter(unnamed.iter().map(|(path, _)| path)));
    let commands = request.replace_commands(rollout);
    let message = format!(
        "the package would replace edits that the plan does not name: {files}. Undo them and \
         retry, or read a new plan: {commands}"
    );
    Err(StepError::new(Code::UpgradeFailed, message))
}

/// Fails if lines were added to `dolphindb.dos` since the plan.
pub(in crate::steps) fn ensure_init_script_unedited(ctx: &Context) -> Result<(), StepError> {
    let plan = ctx.plan();
    let input = ctx.input();
    let base =
        planned_edits(ctx).and_then(|it| it.base.clone()).filter(|_| !plan.lacks_undo(&input.host));
    let problem = base.and_then(|base| {
        init_script::local_edits(ctx.installation(), &Observed::Known(base), Some(&plan.target))
    });

    match problem.filter(|it| !plan.accepts_finding(&input.host, it.code, &it.subject)) {
        Some(problem) => {
            Err(StepError::new(problem.code, format!("{}: {}", problem.subject, problem.detail)))
        }
        None => Ok(()),
    }
}

/// Records the checksums of the edited files that the upgrade keeps. An edit is also kept if the
/// plan does not allow replacing it. Call this only before any file is replaced.
pub(in crate::steps) fn record_kept_files(ctx: &Context) -> Result<(), StepError> {
    let mut kept_files = BTreeMap::new();
    for (path, kind) in scan(ctx, &captured_site_paths(ctx)?, true)? {
        let file = installed_path(ctx, &path);
        let must_keep = kind.is_kept(choice(ctx)) || !may_replace(ctx, &path, kind);
        if must_keep && file.is_regular_file() {
            let checksum =
                Checksum::of_file(&file).map_err(|e| file_error(ctx, Code::UpgradeFailed, &e))?;
            kept_files.insert(path, checksum);
        }
    }

    if kept_files != recorded_files(ctx)? {
        ctx.append_journal(&KEPT, &kept_files)?;
    }
    Ok(())
}

fn recorded_files(ctx: &Context) -> Result<BTreeMap<String, Checksum>, StepError> {
    Ok(ctx.read_journal(Step::Upgrade, &KEPT)?.pop().unwrap_or_default())
}

fn installed_path(ctx: &Context, encoded: &str) -> PathBuf {
    ctx.installation().server_dir.join(decode_path(encoded).unwrap_or_default())
}

/// Relative to the installation.
pub(in crate::steps) fn kept_paths(ctx: &Context) -> Result<Vec<PathBuf>, StepError> {
    Ok(recorded_files(ctx)?.keys().filter_map(|path| decode_path(path)).collect())
}

/// Describes the kept files that are not as they were.
pub(in crate::steps) fn changed_kept_files(ctx: &Context) -> Result<Option<String>, StepError> {
    let mut files = recorded_files(ctx)?;
    files.retain(|path, checksum| {
        Checksum::of_file(&installed_path(ctx, path)).ok() != Some(*checksum)
    });
    let names = list_files(&Vec::from_iter(files.keys()));
    Ok((!files.is_empty())
        .then(|| format!("these edited files were to be kept, and have changed: {names}")))
}

/// Says what was kept, and where the site's copies of the other edits are.
pub(in crate::steps) fn describe_edits(
    host: &HostSteps,
    ctx: &Context,
) -> Result<StepSummary, StepError> {
    let kept_files = recorded_files(ctx)?;
    let mut summaries = StepSummary::default();
    let is_newer_calendar =
        |path: &&String| planned_edits(ctx).is_some_and(|it| it.newer_calendars.contains(*path));
    let (calendars, edits): (Vec<_>, Vec<_>) = kept_files.keys().partition(is_newer_calendar);
    if !calendars.is_empty() {
        summaries.push(StepSummary::routine(format!(
            "newer calendars that are kept: {files}",
            files = list_files(&calendars)
        )));
    }
    if !edits.is_empty() {
        summaries.push(StepSummary::routine(format!(
            "edits that are kept: {files}",
            files = list_files(&edits)
        )));
    }

    let planned = planned_edits(ctx).into_iter().flat_map(|it| &it.files);
    let replaced =
        planned.filter(|(path, kind)| kind.needs_choice() && !kept_files.contains_key(*path));
    let replaced = Vec::from_iter(replaced.map(|(path, _)| path));
    if !replaced.is_empty() {
        summaries.push(format!("edits that are replaced: {files}", files = list_files(&replaced)));

        // The host must start even if the backup volume is gone by now.
        if let Ok(Some(backup)) = open_backup(host, ctx)
            && let Some((_, part)) = backup.present_parts().find(|(_, it)| it.part.id == "software")
        {
            let dir = display_path(&backup.copy_path(part));
            summaries.push(format!("your copies are in {dir}"));
        }
    }
    Ok(summaries)
}
