//! `grayfin pki`.

use std::{path::PathBuf, time::Duration};

use clap::Subcommand;
use grayfin_proto::tls::certificates::{self, Identity};
use grayfin_types::{ClusterId, Generation, HostId};
use serde_json::json;

use crate::cli::output::{Error, Exit, Output};

#[derive(Debug, Subcommand)]
pub(crate) enum PkiCommand {
    /// Make a CA: `ca.pem` and `ca.key`
    Init {
        /// The new directory
        #[arg(long)]
        dir: PathBuf,
    },
    /// Issue a certificate: `OUT.pem` and `OUT.key`
    Issue {
        /// The directory of the CA
        #[arg(long)]
        dir: PathBuf,
        /// The new files, without `.pem` and `.key`
        #[arg(long)]
        out: PathBuf,
        /// How long it is valid. With `issuer_dir` in coordinator.toml, host agents get a new one
        /// in time
        #[arg(long, default_value_t = 365, value_parser = clap::value_parser!(u32).range(1..=36_500))]
        days: u32,
        #[command(subcommand)]
        party: CertSubject,
    },
}

#[derive(Debug, Subcommand)]
pub(crate) enum CertSubject {
    /// A coordinator
    Coordinator {
        /// Its number
        id: u64,
    },
    /// A host agent, bound to one host
    Agent {
        /// The host
        host: HostId,
        /// One more than before if the host joins again; older certificates are refused
        #[arg(long, default_value_t = 1)]
        generation: u64,
        /// A cluster that the host belongs to; may be repeated. If none is given, any
        #[arg(long = "cluster", value_name = "CLUSTER")]
        clusters: Vec<ClusterId>,
    },
    /// A person or program that may change things
    Operator {
        /// Its name
        name: String,
    },
    /// A person or program that may only read
    Viewer {
        /// Its name
        name: String,
    },
}

pub(crate) fn run(pki: &PkiCommand, output: Output) -> Result<Exit, Error> {
    let to_error = |e: certificates::Error| Error::from_chain(Exit::Refused, &e);
    match pki {
        PkiCommand::Init { dir } => {
            certificates::create_ca(dir).map_err(to_error)?;
            let text = format!("made `{0}/ca.pem` and `{0}/ca.key`\n", dir.display());
            output.print_json_or_text(&json!({ "dir": dir }), || text)?;
            output.print_note(
                "Keep ca.key secret, and not on the hosts: with it, anybody can act as an \
                 operator.",
            );
        }
        PkiCommand::Issue { dir, out, days, party } => {
            let identity = subject_identity(party)?;
            let life = Duration::from_secs(u64::from(*days) * 24 * 60 * 60);
            let clusters = subject_clusters(party);
            let params =
                certificates::CertParams { identity: &identity, clusters: &clusters, life };
            certificates::issue_with_params(dir, &params, out).map_err(to_error)?;

            let text = format!("made `{0}.pem` and `{0}.key` for {identity}\n", out.display());
            output.print_json_or_text(
                &json!({ "identity": identity.to_string(), "out": out }),
                || text,
            )?;
        }
    }
    Ok(Exit::Done)
}

fn subject_clusters(subject: &CertSubject) -> Vec<String> {
    match subject {
        CertSubject::Agent { clusters, .. } => clusters.iter().map(ToString::to_string).collect(),
        CertSubject::Coordinator { .. }
        | CertSubject::Operator { .. }
        | CertSubject::Viewer { .. } => Vec::new(),
    }
}

fn subject_identity(subject: &CertSubject) -> Result<Identity, Error> {
    let valid_name = |name: &str| {
        let is_valid = !name.is_empty()
            && name.len() <= grayfin_types::ids::MAX_ID_BYTES
            && name.chars().all(|c| c.is_ascii_alphanumeric() || "._-@".contains(c));
        if is_valid {
            Ok(name.to_owned())
        } else {
            Err(Error::usage(format!(
                "`{name}` cannot be a name: use 1 to 128 letters, digits, `.`, `_`, `-` or `@`"
            )))
        }
    };

    Ok(match subject {
        CertSubject::Coordinator { id } => Identity::Coordinator(*id),
        CertSubject::Agent { host, generation, .. } => {
            Identity::HostAgent { host: host.clone(), generation: Generation(*generation) }
        }
        CertSubject::Operator { name } => Identity::Operator(valid_name(name)?),
        CertSubject::Viewer { name } => Identity::Viewer(valid_name(name)?),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn quiet() -> Output {
        Output { json: false, quiet: true, terminal: false, colour: false }
    }

    #[test]
    fn a_ca_is_made_once_and_issues_certificates_with_identities() {
        let scratch = tempfile::tempdir().unwrap();
        let dir = scratch.path().join("pki");
        assert_eq!(run(&PkiCommand::Init { dir: dir.clone() }, quiet()), Ok(Exit::Done));
        assert_eq!(
            run(&PkiCommand::Init { dir: dir.clone() }, quiet()).unwrap_err().exit,
            Exit::Refused
        );
        let out = dir.join("host43");
        let clusters = vec!["trade".parse().unwrap()];
        let party = CertSubject::Agent { host: "host43".parse().unwrap(), generation: 2, clusters };
        let issue = PkiCommand::Issue { dir: dir.clone(), out: out.clone(), days: 30, party };
        run(&issue, quiet()).unwrap();
        let files = grayfin_proto::tls::certificate_files::TlsFiles {
            ca: dir.join("ca.pem"),
            cert: out.with_extension("pem"),
            key: out.with_extension("key"),
        };
        assert_eq!(files.own_identity().unwrap().to_string(), "urn:grayfin:agent:host43:2");
        let lifetime = files.validity().unwrap();
        let now_ms = grayfin_proto::util::clock::system_ms();
        assert_eq!((lifetime.days_left(now_ms), lifetime.is_renewal_due(now_ms)), (29, false));
    }

    #[test]
    fn a_name_that_would_change_the_identity_is_refused() {
        for bad in ["", "a:b", "a b", &"x".repeat(200)] {
            let party = CertSubject::Operator { name: bad.to_owned() };
            assert_eq!(subject_identity(&party).unwrap_err().exit, Exit::Usage, "{bad}");
        }
    }
}
