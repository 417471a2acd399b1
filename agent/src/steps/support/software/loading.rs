//! S14: asks this host's dynamic loader whether the new executable and the plugins in use would load.
//!
//! The loader traces them as `ldd` does, and runs none of their code. It has the account and the
//! library path of each node, and sees a [`Preview`] of the upgraded installation.

use std::{
    collections::BTreeSet,
    env,
    ffi::OsStr,
    os::unix::ffi::OsStrExt,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use grayfin_proto::packages::elf;
use grayfin_types::{CheckName, Code, host::ProcessIdentity, ids::NodeRole, plan::LIBRARIES};
use rustix::fs::{StatVfsMountFlags, statvfs};

use crate::{
    files::{PathExt, display_path, open_file},
    packages::{
        BINARY, StagedPackage, TOP,
        loader::{LoadError, LoadRefusal, parse_errors, parse_libraries},
        obstacles::PluginsInUse,
        preview::{FileChanges, Preview},
    },
    probe::node_control::LocalNode,
    process::{
        self, Helper, Owner, Scope, environment::Environment, launch::Program, permissions::User,
    },
    step_context::{Context, StepError},
    steps::support::{host::HostSteps, software::plugins::plugins_by_node},
};

/// A trace takes less than a second, unless a library is on a volume that hangs.
const TRACE_TIMEOUT: Duration = Duration::from_secs(30);

/// Fails if the loader refuses the executable or a plugin in use. Returns a remark if it could not
/// be asked.
pub(in crate::steps) async fn ensure_loadable(
    host: &HostSteps,
    ctx: &Context,
    staged: &StagedPackage,
    changes: FileChanges,
) -> Result<Option<String>, StepError> {
    let nodes = plugins_by_node(host, ctx).await?;
    match check(host, ctx, &staged.root.join(TOP), changes, nodes).await {
        Ok(()) => Ok(None),
        Err(Interruption::NotChecked(why)) => Ok(Some(format!("libraries not checked: {why}"))),
        Err(Interruption::Failed(error)) => Err(error),
    }
}

enum Interruption {
    /// The loader cannot be asked, with the cause.
    NotChecked(String),
    Failed(StepError),
}

impl From<StepError> for Interruption {
    fn from(error: StepError) -> Self {
        Self::Failed(error)
    }
}

async fn check(
    host: &HostSteps,
    ctx: &Context,
    package_dir: &Path,
    changes: FileChanges,
    nodes: Vec<(LocalNode, PluginsInUse)>,
) -> Result<(), Interruption> {
    let preview = create_preview(ctx, package_dir, changes).await?;
    let shared = Arc::clone(&preview);
    let launches = ctx.run_blocking(move |_| Ok(group_by_launch(&nodes, &shared))).await?;
    if launches.is_empty() {
        return Err(Interruption::NotChecked(
            "no node runs, so its library path is unknown".to_owned(),
        ));
    }

    let scope =
        Scope::new(&ctx.input().state_dir, &format!("{} loader", ctx.installation().cluster));
    let helper = Helper::new(host.launcher.clone(), scope);
    for (launch, plugins) in &launches {
        let loader = Loader { helper: &helper, ctx, launch, preview: Arc::clone(&preview) };
        let server = loader.trace_server().await?;
        if let Some(refusal) = LoadRefusal::new(BINARY.to_owned(), server.errors.clone()) {
            refuse_server(ctx, &refusal, &preview.changes)?;
        }

        for plugin in plugins.iter().filter(|_| !ctx.plan().is_overridden(CheckName::Plugins)) {
            if let Some(refusal) = loader.judge_plugin(plugin, plugins, &server).await? {
                return Err(plugin_error(plugin, &refusal).into());
            }
        }
    }
    Ok(())
}

/// Fails unless an operator has accepted this finding. Nobody can accept a damaged package.
fn refuse_server(
    ctx: &Context,
    refusal: &LoadRefusal,
    changes: &FileChanges,
) -> Result<(), StepError> {
    let mut damaged_files = refusal.errors.iter().filter_map(LoadError::damaged_file);
    if damaged_files.any(|file| changes.installed.contains(Path::new(file))) {
        let message =
            format!("{refusal}: the new version would not start. Use the vendor's zip as it came");
        return Err(StepError::new(Code::PackageCorrupt, message));
    }

    let (plan, input) = (ctx.plan(), ctx.input());
    if plan.accepts_finding(&input.host, Code::MayNotRestart, LIBRARIES) {
        return Ok(());
    }
    let commands =
        plan.accept_finding_commands(&input.rollout, grayfin_proto::util::clock::wall_ms());
    let finding = format!("{refusal}: the new version would not start here");
    let message = format!(
        "{finding}. Install what is missing and retry, or ask the vendor for a package that runs \
         on this system. To continue all the same: {commands}"
    );
    Err(StepError { finding: Some(finding), ..StepError::new(Code::MayNotRestart, message) })
}

fn plugin_error(name: &str, refusal: &LoadRefusal) -> StepError {
    let message = format!(
        "the plugin `{name}` is in use, and would not load: {refusal}. Install what is missing and \
         retry. Or abort, and add an archive of it that fits this system, or start with \
         `--override plugins=REASON`"
    );
    StepError::new(Code::PluginMismatch, message)
}

async fn create_preview(
    ctx: &Context,
    package_dir: &Path,
    changes: FileChanges,
) -> Result<Arc<Preview>, Interruption> {
    let package_dir = package_dir.to_owned();
    let preview = ctx.run_blocking(move |ctx| {
        Ok(Preview::create(&ctx.installation().server_dir, &package_dir, changes))
    });
    let not_checked =
        |error| Interruption::NotChecked(format!("no links can be made in `/tmp`: {error}"));
    preview.await?.map(Arc::new).map_err(not_checked)
}

/// What decides about the libraries that a node finds.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Launch {
    owner: Owner,
    /// `LD_LIBRARY_PATH`.
    search_path: Vec<PathBuf>,
    /// `LD_PRELOAD`.
    preloads: Vec<PathBuf>,
}

impl Launch {
    fn of_process(process: &ProcessIdentity) -> Option<Self> {
        let status = process::status(process.pid).ok()?;
        let environment = Environment::of_process(process.pid).ok()?;
        let variable = |name| environment.get(name).map(OsStr::new).filter(|it| !it.is_empty());
        let work_dir = Path::new(&process.working_directory);

        let dirs = variable("LD_LIBRARY_PATH").into_iter().flat_map(env::split_paths);
        let preloads = variable("LD_PRELOAD").unwrap_or_default().as_bytes();
        let preloads = preloads.split(|byte| b": ".contains(byte)).filter(|it| !it.is_empty());
        // The loader searches for a bare name.
        let resolve = |name: &[u8]| {
            let base = if name.contains(&b'/') { work_dir } else { Path::new("") };
            base.join(OsStr::from_bytes(name))
        };
        Some(Self {
            owner: Owner { uid: status.ruid, gid: status.rgid, groups: status.groups },
            search_path: dirs.map(|dir| work_dir.join(dir)).collect(),
            preloads: preloads.map(resolve).collect(),
        })
    }
}

/// The distinct launches of a host's nodes, each with the directories of the plugins that they use.
/// A node that is down counts as launched like the DolphinDB agent, or else like any other.
fn group_by_launch(
    nodes: &[(LocalNode, PluginsInUse)],
    preview: &Preview,
) -> Vec<(Launch, BTreeSet<String>)> {
    let launch_of = |node: &LocalNode| Launch::of_process(node.process.as_ref()?);
    let mut others = Vec::from_iter(nodes.iter().map(|(node, _)| node));
    others.sort_by_key(|node| node.spec.role != NodeRole::DdbAgent);
    let default_launch = others.into_iter().find_map(launch_of);

    let plugin_dirs = preview.plugin_dirs();
    let mut groups: Vec<(Launch, BTreeSet<String>)> = Vec::new();
    for (node, in_use) in nodes {
        let Some(launch) = launch_of(node).or_else(|| default_launch.clone()) else { continue };
        let plugins = plugin_dirs.iter().filter(|dir| in_use.contains(dir)).cloned();
        match groups.iter_mut().find(|(other, _)| *other == launch) {
            Some((_, all)) => all.extend(plugins),
            None => groups.push((launch, plugins.collect())),
        }
    }
    groups
}

/// One answer of the loader.
#[derive(Debug, Default)]
struct Trace {
    /// `None` if the executable needs no loader, or names one that is missing.
    interpreter: Option<String>,
    search_path: Vec<PathBuf>,
    libraries: Vec<PathBuf>,
    errors: Vec<LoadError>,
}

/// The loader, as one node would run it on one preview.
struct Loader<'a> {
    helper: &'a Helper,
    ctx: &'a Context,
    launch: &'a Launch,
    preview: Arc<Preview>,
}

impl Loader<'_> {
    async fn with_preview<T: Send + 'static>(
        &self,
        read: impl FnOnce(&Preview) -> T + Send + 'static,
    ) -> Result<T, StepError> {
        let preview = Arc::clone(&self.preview);
        self.ctx.run_blocking(move |_| Ok(read(&preview))).await
    }

    async fn translate(&self, paths: &[PathBuf]) -> Result<Vec<PathBuf>, StepError> {
        let paths = paths.to_vec();
        self.with_preview(move |preview| {
            let translate =
                |it: PathBuf| if it.is_absolute() { preview.translate(&it) } else { it };
            paths.into_iter().map(translate).collect()
        })
        .await
    }

    async fn trace_server(&self) -> Result<Trace, Interruption> {
        let owner = self.launch.owner.clone();
        let found = self.with_preview(move |preview| find_interpreter(preview, &owner)).await??;
        let Some((interpreter, is_installed)) = found else { return Ok(Trace::default()) };
        if !is_installed {
            let errors = vec![LoadError::LibraryMissing { library: interpreter }];
            return Ok(Trace { errors, ..Trace::default() });
        }

        // Only glibc knows this option. Another loader would start the server instead of a trace.
        let verified = self.run(&interpreter, &["--verify"], Environment::default()).await?;
        if !verified.succeeded() {
            let status = verified.status;
            let why = format!("`{interpreter} --verify` has ended with {status}");
            return Err(Interruption::NotChecked(why));
        }

        let mut search_path = self.translate(&self.launch.search_path).await?;
        let preloads = self.translate(&self.launch.preloads).await?;
        let trace = self.trace(&interpreter, search_path.clone(), &preloads, None).await?;

        // `ld.so.conf` or an absolute run path may lead to the installation itself.
        let outdated = self.find_outdated(&trace).await?;
        if outdated.is_empty() {
            return Ok(trace);
        }
        let dirs = outdated.iter().filter_map(|file| file.parent());
        search_path.splice(..0, dirs.map(|dir| self.preview.path(dir)));
        let mut trace = self.trace(&interpreter, search_path, &preloads, None).await?;

        let mut retired = self.find_outdated(&trace).await?;
        retired.retain(|file| self.preview.changes.retired.contains(file));
        let missing =
            |file: PathBuf| LoadError::LibraryMissing { library: file.display().to_string() };
        trace.errors.extend(retired.into_iter().map(missing));
        Ok(trace)
    }

    async fn find_outdated(&self, trace: &Trace) -> Result<Vec<PathBuf>, StepError> {
        let libraries = trace.libraries.clone();
        self.with_preview(move |it| {
            libraries.iter().filter_map(|file| it.as_outdated(file)).collect()
        })
        .await
    }

    /// Judges one of the plugins `in_use`. It passes if a library that its descriptions name would
    /// load behind the server's, if need be with those of the other plugins.
    async fn judge_plugin(
        &self,
        plugin: &str,
        in_use: &BTreeSet<String>,
        server: &Trace,
    ) -> Result<Option<LoadRefusal>, Interruption> {
        let Some(interpreter) = &server.interpreter else { return Ok(None) };
        let mut loaded = server.libraries.clone();
        loaded.retain(|it| it != Path::new(interpreter));
        let trace_behind = async |loaded: &[PathBuf], library: &Path| {
            let preloads = [loaded, &[self.preview.path(library)]].concat();
            self.trace(interpreter, server.search_path.clone(), &preloads, Some(library)).await
        };

        let mut first_refusal = None;
        for library in self.plugin_libraries(plugin).await? {
            let mut errors = trace_behind(&loaded, &library).await?.errors;
            errors.retain(|error| !server.errors.contains(error));
            for other in in_use.iter().filter(|other| *other != plugin) {
                for other_library in self.plugin_libraries(other).await? {
                    if errors.is_empty() {
                        break;
                    }
                    let mut with_other = trace_behind(&loaded, &other_library).await?.libraries;
                    with_other.retain(|it| it != Path::new(interpreter));
                    let remaining = trace_behind(&with_other, &library).await?.errors;
                    errors.retain(|error| remaining.contains(error));
                }
            }

            let Some(refusal) = LoadRefusal::new(library.display().to_string(), errors) else {
                return Ok(None);
            };
            first_refusal.get_or_insert(refusal);
        }
        Ok(first_refusal)
    }

    async fn plugin_libraries(&self, plugin: &str) -> Result<BTreeSet<PathBuf>, StepError> {
        let plugin = plugin.to_owned();
        self.with_preview(move |preview| preview.plugin_libraries(&plugin)).await
    }

    async fn trace(
        &self,
        interpreter: &str,
        search_path: Vec<PathBuf>,
        preloads: &[PathBuf],
        plugin: Option<&Path>,
    ) -> Result<Trace, Interruption> {
        let join = |paths: &[PathBuf], separators: &[u8]| {
            let paths = paths.iter().map(|path| path.as_os_str().as_bytes());
            let paths = paths.filter(|path| !path.iter().any(|byte| separators.contains(byte)));
            Vec::from_iter(paths).join(&b':').as_slice().into()
        };
        let mut environment = Environment::default();
        environment.set("LD_TRACE_LOADED_OBJECTS", "1".into());
        // Reports the undefined symbols that are bound at once. One that is bound lazily may never be used.
        environment.set("LD_WARN", "1".into());
        environment.set("LD_LIBRARY_PATH", join(&search_path, b":"));
        environment.set("LD_PRELOAD", join(preloads, b": "));
        let outcome = self.run(interpreter, &[], environment).await?;

        let libraries = parse_libraries(&outcome.output);
        let plugin_name = plugin.and_then(Path::to_str);
        let mut errors = parse_errors(&self.preview.relativize(&outcome.output), plugin_name);
        if errors.is_empty() && outcome.was_signalled() {
            errors.push(LoadError::Crash);
        } else if errors.is_empty() && !outcome.succeeded() {
            return Err(Interruption::NotChecked(outcome.output_tail()));
        }

        // A truncated library crashes the loader, or later the node, without a word.
        let (listed, has_crashed) = (libraries.clone(), outcome.was_signalled());
        let dir = plugin.and_then(Path::parent).unwrap_or_else(|| Path::new("")).to_owned();
        let truncated = self.with_preview(move |preview| {
            let is_suspect = |file: &&PathBuf| {
                listed.contains(&preview.path(file)) || has_crashed && file.parent() == Some(&dir)
            };
            let suspects = preview.changes.installed.iter().filter(is_suspect);
            let truncated = suspects
                .filter(|file| open_file(&preview.source(file)).is_ok_and(elf::is_truncated));
            Vec::from_iter(
                truncated.map(|it| LoadError::Truncated { file: it.display().to_string() }),
            )
        });
        errors.extend(truncated.await?);
        Ok(Trace { interpreter: Some(interpreter.to_owned()), search_path, libraries, errors })
    }

    async fn run(
        &self,
        interpreter: &str,
        options: &[&str],
        environment: Environment,
    ) -> Result<process::HelperOutcome, Interruption> {
        let mut arguments =
            Vec::from_iter([interpreter].iter().chain(options).map(|it| (*it).to_owned()));
        arguments.push(self.preview.executable_link().display().to_string());
        let program = Program {
            enters_folder_first: true,
            environment,
            owner: Some(self.launch.owner.clone()),
            // A crash must not leave a core dump in the unpacked package.
            limits: vec![("Max core file size".to_owned(), Some(0), Some(0))],
            ..Program::new(&arguments, &self.preview.package_dir)
        };
        let outcome = self.ctx.with_deadline(self.helper.run(&program, "", TRACE_TIMEOUT)).await?;
        outcome.map_err(|error| Interruption::NotChecked(error.to_string()))
    }
}

/// The loader that the executable names, and whether this host has it. Gives up if a loader could
/// not use the unpacked files as it will use the installed ones.
fn find_interpreter(
    preview: &Preview,
    owner: &Owner,
) -> Result<Option<(String, bool)>, Interruption> {
    let executable = open_file(&preview.source(Path::new(BINARY))).ok();
    let Some(interpreter) = executable.and_then(elf::read_interpreter) else { return Ok(None) };

    let dir = display_path(&preview.package_dir);
    if statvfs(&preview.package_dir).is_ok_and(|it| it.f_flag.contains(StatVfsMountFlags::NOEXEC)) {
        return Err(Interruption::NotChecked(format!("{dir} is mounted with `noexec`")));
    }

    // An installed file keeps the owner and mode of the one that it replaces.
    let user = User { uid: owner.uid, groups: [&owner.groups[..], &[owner.gid]].concat() };
    let libraries =
        preview.changes.installed.iter().filter(|it| it.to_string_lossy().contains(".so"));
    let is_hidden = |path: &Path| {
        let metadata = preview.package_dir.join(path).stat();
        metadata.is_ok_and(|metadata| {
            !user.can_access_by_mode(&metadata, if metadata.is_dir() { 0o1 } else { 0o4 })
        })
    };
    if libraries.flat_map(|it| it.ancestors()).any(is_hidden) {
        let account = user.name();
        return Err(Interruption::NotChecked(format!("`{account}` may not read all of {dir}")));
    }

    let is_installed = Path::new(&interpreter).is_regular_file();
    Ok(Some((interpreter, is_installed)))
}
