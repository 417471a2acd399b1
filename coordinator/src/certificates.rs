//! This coordinator's own certificate: renewed in time with the CA in `issuer_dir`, with a warning
//! when that is not possible.

use std::{
    collections::BTreeSet,
    convert::Infallible,
    io,
    path::Path,
    sync::Arc,
    time::{Duration, Instant},
};

use grayfin_proto::{
    net::{client::error_chain, server},
    tls::certificate_files::{self, CertMismatch, RenewalError, Validity, format_day},
    util::clock::system_ms,
};
use grayfin_types::Code;

use crate::{
    config::{self, Config},
    context::CoordinatorContext,
};

/// The interval between checks of the files. Months are left when the certificate is renewed, but
/// one that was installed by hand should be used soon.
const CHECK_INTERVAL: Duration = Duration::from_mins(1);

/// How often the same error is logged.
const WARNING_INTERVAL: Duration = Duration::from_hours(24);

/// Keeps the certificate current, forever.
pub(crate) async fn run(ctx: Arc<CoordinatorContext>, server: server::TlsServer) -> Infallible {
    let mut ticker = tokio::time::interval(CHECK_INTERVAL);
    let mut last_warning: Option<(String, Instant)> = None;
    loop {
        ticker.tick().await;
        let ctx = Arc::clone(&ctx);
        let server = server.clone();
        let task = tokio::task::spawn_blocking(move || {
            let state = ctx.store.state();
            check_expiry(&ctx.config, &state.coordinators.revoked, &server)
        });
        let result = task.await.unwrap_or_else(|error| Err(error.to_string()));
        let Err(problem) = result else { continue };

        let is_repeat = |(previous, logged_at): &(String, Instant)| {
            *previous == problem && logged_at.elapsed() < WARNING_INTERVAL
        };
        if !last_warning.as_ref().is_some_and(is_repeat) {
            tracing::warn!(code = %Code::CertificateEnds, "{problem}");
            last_warning = Some((problem, Instant::now()));
        }
    }
}

/// Reloads the certificate and key; open streams continue with the old ones. With a mismatched pair
/// nobody could connect any more.
pub(crate) fn reload_tls(config: &Config, server: &server::TlsServer) -> Result<(), String> {
    config.tls.check().map_err(|e| error_chain(&e))?;
    config.own_identity().map_err(|e| error_chain(&e))?;
    server.reload().map_err(|e| error_chain(&e))
}

/// Picks up changed files, and renews the certificate if it is due. The error says what is in the
/// way, and what to run.
fn check_expiry(
    config: &Config,
    revoked: &BTreeSet<String>,
    server: &server::TlsServer,
) -> Result<(), String> {
    let unusable = |why: String| {
        let help = manual_renewal_help(config, config.issuer_dir.as_deref());
        format!(
            "{why}. This coordinator continues with the certificate that it had, but could not \
             start again. {help}"
        )
    };
    if !server.is_certificate_current().map_err(|e| unusable(error_chain(&e)))? {
        reload_tls(config, server).map_err(unusable)?;
        tracing::info!("there is another certificate: new connections get it");
    }

    let validity = config.tls.validity().map_err(|e| unusable(error_chain(&e)))?;
    let now_ms = system_ms();
    // A certificate that is not valid yet was issued while the clock was ahead. Renew it too.
    let needs_renewal = validity.is_renewal_due(now_ms) || validity.from_ms > now_ms;
    if !needs_renewal {
        return Ok(());
    }

    // A renewal keeps the key, and so the serial number.
    let serial = config.tls.serial().map_err(|e| unusable(error_chain(&e)))?;
    let renewed = renew(config, revoked.contains(&serial));
    let validity =
        renewed.map_err(|why| format!("{}. {why}", describe_validity(validity, now_ms)))?;
    reload_tls(config, server).map_err(unusable)?;
    tracing::info!(
        serial,
        until = format_day(validity.until_ms),
        "this coordinator's certificate was renewed"
    );
    Ok(())
}

fn describe_validity(validity: Validity, now_ms: u64) -> String {
    let (from, until) = (format_day(validity.from_ms), format_day(validity.until_ms));
    if now_ms < validity.from_ms {
        format!("this coordinator's certificate is not valid before {from}")
    } else if now_ms < validity.until_ms {
        format!("this coordinator's certificate expires on {until}: then nobody can reach it")
    } else {
        format!("this coordinator's certificate expired on {until}: nobody can reach it")
    }
}

/// Renews the certificate, or returns why that is not possible and what to run.
fn renew(config: &Config, is_revoked: bool) -> Result<Validity, String> {
    let file = config.file.display();
    let Some(ca) = config.issuer_dir.as_deref() else {
        let why = format!("It is not renewed automatically: `issuer_dir` is not set in `{file}`");
        return Err(format!("{why}. {}", manual_renewal_help(config, None)));
    };
    if is_revoked {
        // Anyone who has stolen the key could use the new certificate, too.
        return Err(format!(
            "It was revoked, so its key is not used again. {}",
            manual_renewal_help(config, Some(ca))
        ));
    }

    config.tls.renew_with_ca(ca).map_err(|error| {
        let help = renewal_help(config, ca, &error);
        format!("It could not be renewed: {}. {help}", error_chain(&error))
    })
}

/// Describes what to run when the CA in `issuer_dir` has not renewed the certificate.
fn renewal_help(config: &Config, ca: &Path, error: &RenewalError) -> String {
    let cannot_read = || {
        let file = config.file.display();
        let folder = ca.display();
        let key = config.tls.key.display();
        format!(
            "Correct `issuer_dir` in `{file}`. If it is right, let the coordinator read that \
             directory: type `sudo chown -R --reference={key} {folder}`"
        )
    };
    match error {
        RenewalError::Files(certificate_files::Error::Write { source, .. })
            if source.kind() == io::ErrorKind::ReadOnlyFilesystem =>
        {
            config::write_access_hint(config.tls.cert.parent().unwrap_or_else(|| Path::new("/")))
        }
        RenewalError::CertMismatch(CertMismatch::Files(certificate_files::Error::Read {
            file,
            ..
        })) if file.starts_with(ca) => cannot_read(),
        RenewalError::Issuer(_) => cannot_read(),
        RenewalError::CertMismatch(CertMismatch::OtherCa { .. }) | RenewalError::Names { .. } => {
            manual_renewal_help(config, None)
        }
        RenewalError::CertMismatch(
            CertMismatch::Files(_)
            | CertMismatch::KeyAsCertificate(_)
            | CertMismatch::CertificateAsKey(_)
            | CertMismatch::OtherKey { .. },
        )
        | RenewalError::Files(_) => manual_renewal_help(config, Some(ca)),
    }
}

/// Describes how to issue a certificate by hand. The CA may be on another machine, or not be
/// Grayfin's.
fn manual_renewal_help(config: &Config, ca: Option<&Path>) -> String {
    let id = config.id;
    let cert = config.tls.cert.display();
    let key = config.tls.key.display();
    let Some(ca) = ca.map(Path::display) else {
        return format!(
            "Make a new one where its CA is: type `grayfin pki issue --dir CA --out new \
             coordinator {id}`, or use the CA's own tools. Then put `new.key` in the place of \
             `{key}`, and `new.pem` in the place of `{cert}`"
        );
    };
    let new_path = config.tls.cert.with_file_name("new");
    let new_path = new_path.display();
    format!(
        "Make a new one: type `sudo grayfin pki issue --dir {ca} --out {new_path} coordinator \
         {id} && sudo chown --reference={key} {new_path}.key {new_path}.pem && sudo mv \
         {new_path}.key {key} && sudo mv {new_path}.pem {cert}`"
    )
}

#[cfg(test)]
mod tests {
    use std::fs;

    use grayfin_proto::{
        net::server,
        tls::{
            certificate_files,
            certificates::{self, Identity},
        },
    };

    use super::*;

    /// Nearly over: its life began a day before it was issued.
    const SHORT: Duration = Duration::from_hours(10);

    /// Makes a CA, a certificate `NAME.pem` that is valid for so long, and its key.
    fn issue(dir: &Path, name: &str, life: Duration) {
        if !dir.join("ca.pem").exists() {
            certificates::create_ca(dir).unwrap();
        }
        let identity = Identity::Coordinator(1);
        let params = certificates::CertParams { identity: &identity, clusters: &[], life };
        certificates::issue_with_params(dir, &params, &dir.join(name)).unwrap();
    }

    /// Reads a configuration with these lines. Nothing is served.
    fn configured(dir: &Path, lines: &str) -> (Config, server::TlsServer) {
        certificate_files::install_provider();
        let text = format!(
            "id = 1\nstate_dir = \"state\"\nlisten = \"127.0.0.1:7430\"\n{lines}\n[tls]\nca = \
             \"ca.pem\"\ncert = \"own.pem\"\nkey = \"own.key\"\n"
        );
        let config = Config::parse(&dir.join("coordinator.toml"), &text).unwrap();
        let server = config.tls.server().unwrap();
        (config, server)
    }

    #[test]
    fn with_the_ca_the_certificate_is_renewed_and_new_connections_get_it() {
        let dir = tempfile::tempdir().unwrap();
        issue(dir.path(), "own", SHORT);
        let (config, server) = configured(dir.path(), "issuer_dir = \".\"");
        let (key, serial) = (fs::read(&config.tls.key).unwrap(), config.tls.serial().unwrap());
        assert!(config.tls.validity().unwrap().is_renewal_due(system_ms()));
        check_expiry(&config, &BTreeSet::new(), &server).unwrap();
        let after = config.tls.validity().unwrap();
        assert!(!after.is_renewal_due(system_ms()) && server.is_certificate_current().unwrap());
        assert_eq!(fs::read(&config.tls.key).unwrap(), key);
        assert_eq!(config.tls.serial().unwrap(), serial, "revoking one revokes both");
        check_expiry(&config, &BTreeSet::new(), &server).unwrap();
        assert_eq!(config.tls.validity().unwrap(), after, "once is enough");
    }

    #[test]
    fn a_failed_certificate_renewal_names_its_cause_and_remedy() {
        let dir = tempfile::tempdir().unwrap();
        let (dir, others) = (dir.path(), dir.path().join("others"));
        issue(dir, "own", SHORT);
        certificates::create_ca(&others).unwrap();
        let serial = certificate_files::read_serial(&dir.join("own.pem")).unwrap();
        let (none, stolen) = (BTreeSet::new(), BTreeSet::from([serial.clone()]));
        // A directory in the place of the new file stands for one that cannot be written.
        fs::create_dir(dir.join("own.pem.new")).unwrap();
        for (lines, revoked, why, help) in [
            ("", &none, "`issuer_dir` is not set", "pki issue --dir CA --out new coordinator 1"),
            ("issuer_dir = \"others\"", &none, "was not issued by", "pki issue --dir CA "),
            ("issuer_dir = \"none\"", &none, "none/ca.pem", "Correct `issuer_dir`"),
            ("issuer_dir = \".\"", &stolen, "was revoked", "sudo grayfin pki issue --dir /"),
            ("issuer_dir = \".\"", &none, "write `", "sudo grayfin pki issue --dir /"),
        ] {
            let (config, server) = configured(dir, lines);
            let told = check_expiry(&config, revoked, &server).unwrap_err();
            assert!(told.contains("certificate expires on "), "{told}");
            assert!(told.contains(why) && told.contains(help), "{told} should name {why}, {help}");
            assert_eq!(config.tls.serial().unwrap(), serial);
        }
    }

    #[test]
    fn a_replaced_certificate_is_reloaded_once_it_is_valid() {
        let dir = tempfile::tempdir().unwrap();
        let file = |name: &str| dir.path().join(name);
        issue(dir.path(), "own", certificates::YEAR);
        issue(dir.path(), "new", certificates::YEAR);
        let (config, server) = configured(dir.path(), "");
        fs::rename(file("new.pem"), file("own.pem")).unwrap();
        let told = check_expiry(&config, &BTreeSet::new(), &server).unwrap_err();
        assert!(told.contains("does not belong to"), "{told}");
        assert!(!server.is_certificate_current().unwrap(), "nobody could connect with half of it");
        fs::rename(file("new.key"), file("own.key")).unwrap();
        check_expiry(&config, &BTreeSet::new(), &server).unwrap();
        assert!(server.is_certificate_current().unwrap());
    }
}
