//! This machine's loader judges packages with real executables and libraries, which `cc` builds.

use std::{fs, os::unix::fs::symlink, process::Command};

use grayfin_agent::step_context::StepError;
use grayfin_types::{Code, plan::UpgradeMode, step::Step};
use serde_json::json;
use tempfile::TempDir;

use crate::{
    common::{Host, NEW, OLD},
    obstacles::load_zip_plugin,
    script::use_vendor_script,
};

const PLUGIN: &str = "plugins/zip/libPluginZip.so";

/// The loader of glibc 2.17 notices that itself.
const CUT_SHORT: &str = "`libEngine.so` is cut short|`libEngine.so` (ELF load command past end";

/// Builds programs and libraries that find each other by name.
struct Workshop(TempDir);

impl Workshop {
    fn new() -> Self {
        Self(tempfile::tempdir().unwrap())
    }

    fn build(&self, name: &str, source: &str, options: &str) -> Vec<u8> {
        fs::write(self.0.path().join("source.c"), source).unwrap();
        let mut command = Command::new("cc");
        command.args(["-fPIC", "-o", name, "source.c", "-L.", "-Wl,--no-as-needed,-rpath-link,."]);
        let status = command.args(options.split_whitespace()).current_dir(self.0.path()).status();
        assert!(status.unwrap().success(), "{name}");
        fs::read(self.0.path().join(name)).unwrap()
    }

    fn shared_object(&self, name: &str, source: &str, options: &str) -> Vec<u8> {
        self.build(name, source, &format!("-shared -Wl,-soname,{name} {options}"))
    }

    /// `libEngine.so`, whose variable has this symbol version.
    fn engine(&self, version: &str) -> Vec<u8> {
        fs::write(self.0.path().join("map"), format!("{version} {{ global: *; }};")).unwrap();
        let source = "int engine = 1; char table[100000] = {1};";
        self.shared_object("libEngine.so", source, "-Wl,--version-script=map")
    }

    /// It needs `libEngine.so`, and leaves a file if any of its code runs.
    fn server(&self, options: &str) -> Vec<u8> {
        let source = format!(
            r#"#include <stdio.h>
            extern int engine; int server;
            __attribute__((constructor)) static void mark(void) {{ fopen("{}/ran", "w"); }}
            int main(void) {{ return engine; }}"#,
            self.0.path().display()
        );
        self.build("server", &source, &format!("-rdynamic -lEngine {options}"))
    }
}

/// A host whose nodes have the installation in their library path, as by the vendor's scripts.
async fn host() -> Host {
    let host = Host::new("dolphindb");
    for script in ["startController.sh", "startAgent.sh"].map(|it| host.work_file(it)) {
        let text = fs::read_to_string(&script).unwrap();
        fs::write(script, text.replace("nohup ./", "LD_LIBRARY_PATH=$PWD/..: nohup ./")).unwrap();
    }
    host.start_all().await;
    host
}

async fn stage(host: &mut Host, files: &[(&str, &[u8])]) -> Result<String, StepError> {
    host.add_to_package(NEW, files);
    let summary = host.run(Step::Stage).await.map(|it| it.to_string());
    assert_eq!(host.count(), 3);
    assert!(!summary.as_ref().is_ok_and(|it| it.contains("not checked")), "{summary:?}");
    summary
}

/// `words` may have alternatives, separated by `|`.
fn assert_refused(result: Result<String, StepError>, code: Code, words: &str) {
    let error = result.expect_err(words);
    let has_words = words.split('|').any(|it| error.message.contains(it));
    assert!(error.code == code && has_words, "{error}");
}

#[tokio::test]
async fn an_executable_that_would_not_load_is_refused_and_never_run() {
    let (mut host, shop) = (host().await, Workshop::new());
    let old_engine = shop.engine("ENGINE_1.9");
    let engine = shop.engine("ENGINE_1.10");
    let server = shop.server("");
    let other_loader = shop.server("-Wl,--dynamic-linker=/lib/ld-absent.so.2");
    let emptied = shop.shared_object("libEngine.so", "int other;", "-Wl,--version-script=map");

    for (executable, library, code, words) in [
        (&server, None, Code::MayNotRestart, "`dolphindb` needs `libEngine.so`"),
        (
            &server,
            Some(&old_engine[..]),
            Code::MayNotRestart,
            "newer `libEngine.so`, with `ENGINE_1.10`",
        ),
        (&server, Some(&emptied), Code::MayNotRestart, "needs the symbol `engine`"),
        (&other_loader, Some(&engine), Code::MayNotRestart, "needs `/lib/ld-absent.so.2`"),
        (&server, Some(b"libEngine.so.1"), Code::PackageCorrupt, "refuses `libEngine.so`"),
        (&server, Some(&engine[..4096]), Code::PackageCorrupt, CUT_SHORT),
        (&server, Some(&engine[..60_000]), Code::PackageCorrupt, CUT_SHORT),
    ] {
        let mut files = vec![("dolphindb", &executable[..])];
        files.extend(library.map(|content| ("libEngine.so", content)));
        assert_refused(stage(&mut host, &files).await, code, words);
    }

    stage(&mut host, &[("dolphindb", &server), ("libEngine.so", &engine)]).await.unwrap();
    assert!(!shop.0.path().join("ran").exists());
}

#[tokio::test]
async fn the_sites_own_libraries_count_and_retired_ones_do_not() {
    let (mut host, shop) = (host().await, Workshop::new());
    let server_dir = host.installation.server_dir.clone();
    let (engine, server) = (shop.engine("ENGINE_1"), shop.server(""));
    fs::write(server_dir.join("libEngine.so.1"), &engine).unwrap();
    symlink("libEngine.so.1", server_dir.join("libEngine.so")).unwrap();
    stage(&mut host, &[("dolphindb", &server)]).await.unwrap();

    host.add_to_package(OLD, &[("libEngine.so.1", &engine)]);
    let result = stage(&mut host, &[("dolphindb", &server)]).await;
    assert_refused(result, Code::MayNotRestart, "needs `libEngine.so`");

    // The vendor's script removes nothing.
    use_vendor_script(&mut host);
    assert_eq!(host.mode, UpgradeMode::Script);
    stage(&mut host, &[("dolphindb", &server)]).await.unwrap();
}

#[tokio::test]
async fn a_run_path_finds_the_new_libraries_without_a_library_path() {
    let (mut host, shop) = (Host::up().await, Workshop::new());
    let server_dir = host.installation.server_dir.clone();
    let old_engine = shop.engine("ENGINE_1");
    fs::write(server_dir.join("libEngine.so"), &old_engine).unwrap();
    host.add_to_package(OLD, &[("libEngine.so", &old_engine)]);
    let engine = shop.engine("ENGINE_2");

    for run_path in ["$ORIGIN", server_dir.to_str().unwrap()] {
        let server = shop.server(&format!("-Wl,--enable-new-dtags,-rpath,{run_path}"));
        stage(&mut host, &[("dolphindb", &server), ("libEngine.so", &engine)]).await.unwrap();
        let result = stage(&mut host, &[("dolphindb", &server)]).await;
        assert_refused(result, Code::MayNotRestart, "needs `libEngine.so`");
    }
}

#[tokio::test]
async fn a_plugin_in_use_may_need_the_server_and_its_neighbours_but_nothing_absent() {
    let (mut host, shop) = (host().await, Workshop::new());
    let (engine, server) = (shop.engine("ENGINE_1"), shop.server(""));
    let neighbour = shop.shared_object("libNeighbour.so", "int neighbour;", "");
    let source = "extern int server, engine, neighbour; void never_called(void);
        int version(void) { return server + engine + neighbour; } void f(void) { never_called(); }";
    let plugin =
        shop.shared_object("libPluginZip.so", source, "-lNeighbour -Wl,-z,lazy,-rpath,$ORIGIN");
    let mut files = vec![("dolphindb", &server[..]), ("libEngine.so", &engine), (PLUGIN, &plugin)];
    stage(&mut host, &files).await.expect("nobody uses it");

    load_zip_plugin(&mut host);
    let words = format!("`{PLUGIN}` needs `libNeighbour.so`");
    assert_refused(stage(&mut host, &files).await, Code::PluginMismatch, &words);

    files.push(("plugins/zip/libNeighbour.so", &neighbour));
    stage(&mut host, &files).await.unwrap();

    files[2].1 = b"not a library";
    let words = format!("refuses `{PLUGIN}`");
    assert_refused(stage(&mut host, &files).await, Code::PluginMismatch, &words);
}

#[tokio::test]
async fn a_plugin_may_need_what_another_one_in_use_brings() {
    let (mut host, shop) = (host().await, Workshop::new());
    let (engine, server) = (shop.engine("ENGINE_1"), shop.server(""));
    let shared = shop.shared_object("libShared.so", "int shared;", "");
    let other = shop.shared_object("libOther.so", "int other;", "-lShared -Wl,-rpath,$ORIGIN");
    let plugin = shop.shared_object("libPluginZip.so", "int plugin;", "-lShared");
    let files = [
        ("dolphindb", &server[..]),
        ("libEngine.so", &engine),
        (PLUGIN, &plugin),
        ("plugins/other/Other.txt", b"other,libOther.so\n"),
        ("plugins/other/libOther.so", &other),
        ("plugins/other/libShared.so", &shared),
    ];
    load_zip_plugin(&mut host);
    assert_refused(stage(&mut host, &files).await, Code::PluginMismatch, "needs `libShared.so`");

    host.adjust_plan = |plan| {
        let plugin = |name| {
            let object =
                json!({"node": "node43", "kind": "plugin", "name": name, "provided_for": true});
            serde_json::from_value(object).unwrap()
        };
        plan.hosts[0].memory = vec![plugin("zip"), plugin("other")];
    };
    stage(&mut host, &files).await.unwrap();
}

#[tokio::test]
async fn a_loader_that_cannot_trace_leaves_the_libraries_unchecked() {
    let (mut host, shop) = (host().await, Workshop::new());
    shop.engine("ENGINE_1");
    host.add_to_package(NEW, &[("dolphindb", &shop.server("-Wl,--dynamic-linker=/bin/false"))]);
    let summary = host.run(Step::Stage).await.unwrap().to_string();
    assert!(summary.contains("libraries not checked: `/bin/false --verify`"), "{summary}");
}

/// Unmounts a directory when it is dropped.
struct Mount(std::path::PathBuf);

impl Drop for Mount {
    fn drop(&mut self) {
        drop(Command::new("umount").arg("-l").arg(&self.0).status());
    }
}

#[tokio::test]
#[ignore = "needs root, and the right to mount: `cargo lab suite --part root` runs it"]
async fn a_state_directory_with_noexec_changes_no_verdict() {
    let (mut host, shop) = (host().await, Workshop::new());
    let state_dir = Mount(host.path("state"));
    let mut mount = Command::new("mount");
    assert!(
        mount
            .args(["-t", "tmpfs", "-o", "noexec", "state"])
            .arg(&state_dir.0)
            .status()
            .unwrap()
            .success()
    );
    fs::create_dir(host.path("state/work")).unwrap();

    let (engine, server) = (shop.engine("ENGINE_1"), shop.server(""));
    let result = stage(&mut host, &[("dolphindb", &server)]).await;
    assert_refused(result, Code::MayNotRestart, "needs `libEngine.so`");
    stage(&mut host, &[("dolphindb", &server), ("libEngine.so", &engine)]).await.unwrap();
}
