//! `help CHECK`: what a check demands, and where to read on.

use grayfin_coordinator_core::gates::Gate;
use grayfin_language::Language;
use grayfin_types::Code;

use super::error_pages;

/// Builds the help page of a check. The topic may have the prefix `check-`, from `help check NAME`,
/// which reaches a check that shares its name with a command or a page.
pub(super) fn page(topic: &str, language: Language) -> Option<String> {
    let check = Gate::from_name(topic.strip_prefix("check-").unwrap_or(topic))?;
    let name = check.name();
    let consent = if check.is_overridable() {
        format!("You can ignore this check with `--override {name}=REASON`.")
    } else {
        "No `--override` ignores this check.".to_owned()
    };
    let mut paragraphs = vec![
        format!("This check passes if: {}.", check.pass_text()),
        consent,
        format!("It serves rule {}, in `grayfin help rules`.", check.rule()),
        "A refusal names its remedy and a code, which `grayfin help CODE` explains.".to_owned(),
    ];

    let mentions = [format!("`{name}`"), format!(" {name}=")];
    let is_related =
        |code: &&Code| mentions.iter().any(|it| error_pages::english(**code).contains(it));
    paragraphs.extend(
        Code::ALL.iter().filter(is_related).map(|code| format!("{code}: {}", code.title())),
    );

    Some(format!("# {name}\n\n{}\n", language.translate(&paragraphs.join("\n\n"))))
}
