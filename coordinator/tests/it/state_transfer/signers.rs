//! Only a valid operator's certificate signs a restore or a recovery.

use std::time::Duration;

use grayfin_proto::{
    tls::{certificate_files::TlsFiles, certificates::CertParams},
    util::clock::system_ms,
};

use super::*;

fn issue(site: &ProcessGroup, name: &str, life: Duration) -> TlsFiles {
    let identity = Identity::Operator(name.to_owned());
    site.pki.issue(&CertParams { identity: &identity, clusters: &[], life }, name)
}

#[test]
fn a_revoked_or_expired_signer_changes_nothing() {
    let mut site = ProcessGroup::new();
    let revoked = issue(&site, "bob", grayfin_proto::tls::certificates::YEAR);
    let expired = issue(&site, "eve", Duration::ZERO);
    site.start(1);
    site.surely(&["coordinator", "revoke", &revoked.serial().unwrap()]);
    site.backup(1, "backup");
    site.running.clear();
    // Certificates count whole seconds, and the last one is included.
    let end_ms = expired.validity().unwrap().until_ms + 1_000;
    site.until(|| (system_ms() > end_ms).then_some(()).ok_or_else(String::new));

    let assert_refused = |verb: &[&str]| {
        for (files, cause) in [(&revoked, "revoked"), (&expired, "expired")] {
            let more = ["--config", &site.config(1), "--reason", "a test", "--yes"];
            let mut command = cli::command(&site.pki, "", &[verb, &more].concat());
            command.env("GRAYFIN_CERT", &files.cert).env("GRAYFIN_KEY", &files.key);
            let ran = cli::ran(command);
            assert!(ran.code != 0 && ran.err.contains(cause), "{verb:?}: {}", ran.err);
        }
    };
    assert_refused(&["coordinator", "force-recover"]);
    assert_eq!(site.contents(1).0.incarnation, Incarnation(1));

    fs::remove_dir_all(site.folder(1)).unwrap();
    let restore = ["state", "restore", &site.path("backup")];
    assert_refused(&restore);
    assert!(!site.folder(1).join(FILE_NAME).exists(), "a refused restore leaves no state");
    site.recover(1, &restore);
    assert!(site.contents(1).0.incarnation > Incarnation(1));
}
