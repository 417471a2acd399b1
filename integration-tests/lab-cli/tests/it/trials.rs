//! Trials that were sent to us, in `trials`: beside each stands which of our beliefs it contradicts.

use std::fs;
use std::path::Path;
use std::process::Command;

use lab_cli::trial::Trial;

#[test]
fn each_kept_trial_contradicts_what_stands_beside_it() {
    let all = fs::read_dir(Path::new(env!("CARGO_MANIFEST_DIR")).join("trials")).unwrap();
    let all = all.map(|it| it.unwrap().path()).filter(|it| it.extension().unwrap() == "json");
    let mut replayed = 0;
    for file in all {
        let (said, beside) = (Trial::read(&file).unwrap().replay(), file.with_extension("txt"));
        let is_known = fs::read_to_string(&beside).is_ok_and(|known| known == said);
        assert!(
            is_known,
            "{said}\nMend what it shows, then `cargo lab replay {} > {}`",
            file.display(),
            beside.display()
        );
        replayed += 1;
    }
    assert!(replayed > 0);
}

#[test]
fn invalid_trial_input_is_refused_by_name_before_anything_is_created() {
    let dir = tempfile::tempdir().unwrap();
    for name in ["server.zip", "DolphinDB_Linux64_V3.00.5.zip"] {
        fs::write(dir.path().join(name), "<html>").unwrap();
    }
    let both = "--server DolphinDB_Linux64_V3.00.5.zip --to-server server.zip";
    let two_hosts = |old: &str, new: &str| {
        format!(
            "demo --two-hosts --server DolphinDB_Linux64_V{old}.zip --to-server DolphinDB_Linux64_V{new}.zip"
        )
    };
    for (line, words) in [
        (format!("up --dir lab {both} --time-scale 0.5"), "cannot be used with '--time-scale"),
        (format!("demo {both} --time-scale 0.5"), "cannot be used with '--time-scale"),
        (format!("up --dir lab {both}"), "no whole zip file"),
        (
            "demo --server server.zip --to-server server.zip".to_owned(),
            "must keep the vendor's name",
        ),
        (two_hosts("3.00.5.1", "3.00.5"), "`--server` takes the older"),
        (two_hosts("3.00.5", "3.00.5"), "`--server` takes the older"),
        (two_hosts("2.00.18", "3.00.5"), "one major line"),
        (two_hosts("3.00.5", "3.00.5.1_JIT"), "one build"),
        (format!("demo {both} --two-hosts --one-host"), "cannot be used with '--one-host"),
        ("demo --server server.zip".to_owned(), "--to-server"),
        ("replay server.zip".to_owned(), "is not the file of a trial"),
    ] {
        let mut lab = Command::new(env!("CARGO_BIN_EXE_lab"));
        let done = lab.args(line.split(' ')).current_dir(dir.path()).output().unwrap();
        let said = String::from_utf8([done.stdout, done.stderr].concat()).unwrap();
        assert!(!done.status.success() && said.contains(words), "{line}: {said}");
    }
    assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 2);
}

#[test]
fn the_workflows_script_refuses_bad_input_before_it_downloads() {
    let dir = tempfile::tempdir().unwrap();
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../.ci/trial");
    let old = "http://127.0.0.1:0/DolphinDB_Linux64_V3.00.5.zip";
    for (new, accepts, words) in [
        (
            "http://127.0.0.1:0/DolphinDB_Linux64_V3.00.5.1.zip",
            "false",
            "the vendor allows this run and its output",
        ),
        (
            "file:///DolphinDB_Linux64_V3.00.5.1.zip",
            "true",
            "newer package must begin with https://",
        ),
        ("--output=made", "true", "must begin with https://"),
        ("http://127.0.0.1:0/DolphinDB_$(id>made).zip", "true", "the vendor's file name"),
        (old, "true", "take two versions"),
    ] {
        let output = Command::new(&script)
            .args([old, new, accepts])
            .current_dir(dir.path())
            .output()
            .unwrap();
        let error = String::from_utf8(output.stderr).unwrap();
        assert!(output.status.code() == Some(2) && error.contains(words), "{new}: {error}");
        assert!(output.stdout.is_empty(), "{new}");
    }
    assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 0);
}

#[test]
fn an_old_system_is_refused_at_once() {
    let dir = tempfile::tempdir().unwrap();
    // Its help names no `--kill-child` either.
    std::os::unix::fs::symlink("/bin/true", dir.path().join("unshare")).unwrap();

    let mut lab = Command::new(env!("CARGO_BIN_EXE_lab"));
    lab.args(["demo", "--server", "old.zip", "--to-server", "new.zip"]).env("PATH", dir.path());
    let output = lab.current_dir(dir.path()).output().unwrap();
    let text = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    assert!(!output.status.success() && text.contains("util-linux 2.32"), "{text}");
}
