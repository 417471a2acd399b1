//! The caller's access, and what it makes of the coordinators' answers.

use std::fs;

use tonic::metadata::MetadataValue;

use super::{
    config::{is_unwritable, not_set_up, resolve_files},
    *,
};

fn with_code(code: Code, kind: tonic::Code) -> Status {
    let mut status = Status::new(kind, format!("{code}: words"));
    status.metadata_mut().insert(CODE, MetadataValue::from_static(code.as_str()));
    status
}

#[test]
fn a_follower_sends_us_to_the_leader() {
    let mut status = with_code(Code::NotLeader, tonic::Code::FailedPrecondition);
    status.metadata_mut().insert(LEADER, MetadataValue::from_static("h:1"));
    assert!(
        matches!(classify_status::<()>("h:1", &status), Attempt::Elsewhere(Some(leader)) if leader == "h:1")
    );
}

#[test]
fn the_unreachable_error_says_how_to_start_a_coordinator() {
    let lost = [("h:1".to_owned(), NoResponse::transient("h:1", "no answer in 2 s"))];
    let hints = unreachable_error(&lost).hints.concat();
    assert!(hints.contains(" start grayfin-coordinator`"), "{hints}");
}

#[test]
fn an_outcome_that_is_unknown_is_asked_for_again_and_a_refusal_is_not() {
    let lost = with_code(Code::NoQuorum, tonic::Code::DeadlineExceeded);
    assert!(matches!(classify_status::<()>("h:1", &lost), Attempt::Lost(_)));
    assert!(matches!(classify_status::<()>("h:1", &Status::unavailable("x")), Attempt::Lost(_)));
    let refused = with_code(Code::NoSuchObject, tonic::Code::NotFound);
    assert!(matches!(
        classify_status::<()>("h:1", &refused),
        Attempt::Refused(e) if e.code == Some(Code::NoSuchObject) && e.message == "words"
    ));
    let internal = Status::internal("x");
    assert!(
        matches!(classify_status::<()>("h:1", &internal), Attempt::Refused(e) if e.exit == Exit::Internal)
    );
}

fn common() -> ConnectionArgs {
    ConnectionArgs {
        coordinators: Vec::new(),
        access: None,
        ca: None,
        cert: None,
        key: None,
        json: false,
        quiet: false,
    }
}

#[test]
fn stored_credentials_are_read_back_and_options_override_them() {
    let home = tempfile::tempdir().unwrap();
    let account = UnixAccount { home: home.path().to_owned(), ..UnixAccount::current() };
    let folder = home.path().join("own/grayfin");
    let coordinators = ["db1:7430".to_owned()];
    let made =
        ClientConfig::store(&account, &folder, &coordinators, ("CA", "CERT", "KEY")).unwrap();
    let kept = ClientConfig::read(&folder).unwrap().unwrap();
    let named = ConnectionArgs { access: Some(folder), ..common() };
    assert_eq!(ClientConfig::from_args(&named).unwrap().addresses, coordinators);
    let empty = ConnectionArgs { access: Some(home.path().to_owned()), ..common() };
    assert!(
        ClientConfig::from_args(&empty)
            .unwrap_err()
            .message
            .starts_with("there are no credentials in `")
    );
    assert_eq!((&kept.addresses, &kept.files.key), (&made.addresses, &made.files.key));
    assert_eq!(fs::read_to_string(&kept.files.key).unwrap(), "KEY");
    let mut missing = Vec::new();
    let given = ConnectionArgs { ca: Some("/other.pem".into()), ..common() };
    let both = resolve_files(&given, Some(&kept.files), &mut missing).unwrap();
    assert_eq!((both.ca, both.cert), (PathBuf::from("/other.pem"), kept.files.cert.clone()));
    // A certificate without its key is not completed by the key of another one.
    let half = ConnectionArgs { cert: Some("/bob.pem".into()), ..common() };
    assert!(resolve_files(&half, Some(&kept.files), &mut missing).is_none());
    assert_eq!(missing, ["GRAYFIN_KEY"]);
}

#[test]
fn all_missing_credential_settings_are_named_at_once() {
    let mut missing = Vec::new();
    assert!(resolve_files(&common(), None, &mut missing).is_none());
    let error = not_set_up(&missing);
    assert!(error.message.ends_with("missing: GRAYFIN_CA, GRAYFIN_CERT, GRAYFIN_KEY"));
    assert_eq!(error.exit, Exit::Usage);
}

#[test]
fn accounts_are_found_by_name_and_by_number() {
    let root = UnixAccount::find("root").unwrap();
    assert_eq!((root.uid, root.gid), (0, 0));
    assert_eq!(UnixAccount::find("0"), Some(root));
    assert_eq!(UnixAccount::find("nobody-has-this-name"), None);
    assert_eq!(UnixAccount::parse_passwd("broken"), None);
    let own = UnixAccount::invoking_user();
    assert!(own.config_dir().ends_with("grayfin") && own.config_dir().is_absolute(), "{own:?}");
    assert!(!is_unwritable(Path::new("/no-such-home")), "it can be made");
}
