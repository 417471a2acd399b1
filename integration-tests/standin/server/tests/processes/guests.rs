//! What is asked where guests may call little.

use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::sync::Arc;

use grayfin_agent::{
    config::AgentConfig,
    ddb::catalogue::{self, Privilege},
    doctor::{DoctorReport, Findings, Row, RowCategory},
    probe::{self, Prober},
};
use standin_lang::value::Value;

use crate::cluster::{Client, Cluster, Options, PATIENCE, until};

const READER: (&str, &str) = ("reader", "Se-cret");
const STRICT: &str = "enableClientAuth=true\nenableConfigAccessControl=true\n";

/// Looks at the cluster from its first host, as the host agent there does.
fn prober(cluster: &Cluster) -> Prober {
    let folder = cluster.folder.path();
    let credentials = folder.join("credentials.toml");
    let entry = |name: &str, (user, password): (&str, &str)| {
        format!("[{name}]\nuser = \"{user}\"\npassword = \"{password}\"\n")
    };
    let accounts = entry("probe", READER) + &entry("operate", ("admin", "123456"));
    std::fs::write(&credentials, accounts).unwrap();
    std::fs::set_permissions(&credentials, PermissionsExt::from_mode(0o600)).unwrap();
    let text = format!(
        "host = \"host1\"\nstate_dir = \"{0}/state\"\ncoordinators = [\"localhost:1\"]\n\
         [tls]\nca = \"none\"\ncert = \"none\"\nkey = \"none\"\n\
         [[installation]]\ncluster = \"trade\"\nserver_dir = \"{0}/h1/server\"\n\
         package_dir = \"{0}\"\nbackup_dir = \"{0}/backups\"\ncredentials_file = \"{1}\"\n",
        folder.display(),
        credentials.display(),
    );
    let settings = AgentConfig::parse(Path::new("agent.toml"), &text).unwrap();
    let options = probe::Options { probe: PATIENCE, ..probe::Options::default() };
    let installation = Arc::clone(&settings.installations[0]);
    Prober::new(settings.host, installation, settings.state_dir, options)
}

/// The doctor asks all that a rollout asks, with the same accounts.
#[tokio::test(flavor = "multi_thread")]
async fn a_rollout_asks_nothing_as_a_guest_that_guests_may_not_ask() {
    let options =
        Options { version: "3.00.5", controller: STRICT, cluster: STRICT, ..Options::default() };
    let cluster = Cluster::up(&options).await;
    let mut guest = Client::connect(&cluster.site("node1")).await.unwrap();
    let version = guest.call("version", vec![]).await.unwrap().unwrap();
    assert!(matches!(&version, Value::Scalar(_)), "{version:?}");
    for refused in [guest.call("getHomeDir", vec![]).await, guest.script("version()").await] {
        assert!(refused.unwrap_err().contains("S04009"));
    }
    for function in catalogue::functions().filter(|function| function.right == Privilege::Guest) {
        // Where it is asked of the wrong node, that is said, and not that a guest may not ask.
        let answer = guest.call(function.name, vec![]).await;
        assert!(
            !answer.as_ref().is_err_and(|text| text.contains("S04009")),
            "{function}: {answer:?}"
        );
    }
    let volumes = guest.call("getConfig", vec![Value::string("volumes")]).await.unwrap();
    assert!(volumes.as_ref().is_none_or(Value::is_null), "{volumes:?}");

    let (user, password) = READER;
    let leader = cluster.wait_leader().await;
    cluster.run(&leader, &format!("createUser(`{user}, \"{password}\")")).await.unwrap();
    for alias in ["ctl1", "ctl2", "ctl3", "node1", "node2", "node3"] {
        until("the new user to be known everywhere", || async {
            let mut client = Client::connect(&cluster.site(alias)).await?;
            client.login(user, password).await
        })
        .await;
    }
    let findings = Findings::from_report(&DoctorReport::diagnose(&prober(&cluster)).await);
    // What else is wrong with this host is no matter of who may ask.
    let of_questions = |row: &&Row| row.part != RowCategory::Host || row.came.contains("S04009");
    let bad: Vec<&Row> = findings.failed_rows().filter(of_questions).collect();
    assert!(bad.is_empty(), "{bad:#?}");
}
