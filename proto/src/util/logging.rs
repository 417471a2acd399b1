//! Logs go to stderr: text, or JSON with `GRAYFIN_LOG_FORMAT=json`. `GRAYFIN_LOG` filters them.

use std::io::Write;

use grayfin_types::rule::TestSwitch;
use tracing_subscriber::{EnvFilter, fmt, layer::SubscriberExt, util::SubscriberInitExt};

/// Our own `info` logs are state changes; those of libraries are about single connections, votes
/// and entries.
const DEFAULT_FILTER: &str = "info,openraft=warn,h2=warn,hyper=warn,tower=warn,rustls=warn";

fn is_json_format() -> bool {
    std::env::var("GRAYFIN_LOG_FORMAT").is_ok_and(|format| format == "json")
}

/// Prints a warning on stderr if this debug build has active test switches. No log filter hides it.
pub fn warn_of_test_switches() {
    let switches = TestSwitch::list_active();
    if switches.is_empty() {
        return;
    }
    let switches = switches.join(" ");
    let mut line = format!("!!! DEBUG BUILD, NOT SAFE FOR A REAL CLUSTER: it obeys {switches}");
    if is_json_format() {
        line = serde_json::json!({ "level": "WARN", "fields": { "message": line } }).to_string();
    }
    // Without stderr there is nobody to warn.
    writeln!(std::io::stderr(), "{line}").ok();
}

/// Initializes logging for this process. Idempotent.
pub fn init_logging() {
    let filter =
        EnvFilter::try_from_env("GRAYFIN_LOG").unwrap_or_else(|_| EnvFilter::new(DEFAULT_FILTER));
    let registry = tracing_subscriber::registry().with(filter);
    let outcome = if is_json_format() {
        registry.with(fmt::layer().json().with_writer(std::io::stderr)).try_init()
    } else {
        let ansi = std::env::var_os("NO_COLOR").is_none()
            && std::io::IsTerminal::is_terminal(&std::io::stderr());
        registry.with(fmt::layer().with_ansi(ansi).with_writer(std::io::stderr)).try_init()
    };
    // It fails only when logging was set up already, which tests do.
    drop(outcome);
}
