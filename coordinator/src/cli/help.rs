//! `help CODE` and `help PAGE`: the manual is embedded in the binary, because servers have no
//! `docs`.

mod checks;
mod error_pages;
pub(super) mod groups;
mod markdown;

use std::ffi::OsString;

use clap::{CommandFactory, Parser};
use grayfin_language::Language;
use grayfin_proto::cli::command_line::LanguageOption;
use grayfin_types::Code;
use serde_json::json;

use self::markdown::render_page;
use crate::cli::{
    Cli,
    client::ConnectionArgs,
    output::{Error, Exit, Output},
};

/// Pages of the manual by name.
const PAGES: &[(&str, &str)] = &[
    ("api", include_str!("../../../docs/operate/api.md")),
    ("approval", include_str!("../../../docs/operate/approval.md")),
    ("assess", include_str!("../../../docs/operate/assess.md")),
    ("backups", include_str!("../../../docs/operate/backups.md")),
    ("clients", include_str!("../../../docs/operate/clients.md")),
    ("commands", include_str!("../../../docs/reference/commands.md")),
    ("coordinators", include_str!("../../../docs/operate/coordinators.md")),
    ("doctor", include_str!("../../../docs/operate/doctor.md")),
    ("error-codes", include_str!("../../../docs/error-codes.md")),
    ("fleets", include_str!("../../../docs/operate/fleets.md")),
    ("glossary", include_str!("../../../docs/glossary.md")),
    ("halted", include_str!("../../../docs/operate/halted.md")),
    ("install", include_str!("../../../docs/operate/install.md")),
    ("language", include_str!("../../../docs/operate/language.md")),
    ("load-balancers", include_str!("../../../docs/operate/load-balancers.md")),
    ("metrics", include_str!("../../../docs/reference/metrics.md")),
    ("migration", include_str!("../../../docs/operate/migration.md")),
    ("health", include_str!("../../../docs/operate/health.md")),
    ("notify", include_str!("../../../docs/operate/notify.md")),
    ("other-tools", include_str!("../../../docs/operate/other-tools.md")),
    ("outage", include_str!("../../../docs/operate/outage.md")),
    ("packages", include_str!("../../../docs/operate/packages.md")),
    ("packaging", include_str!("../../../docs/operate/packaging.md")),
    ("repair", include_str!("../../../docs/reference/repair.md")),
    ("restart", include_str!("../../../docs/operate/restart.md")),
    ("rollback", include_str!("../../../docs/operate/rollback.md")),
    ("rules", include_str!("../../../docs/rules.md")),
    ("scripts", include_str!("../../../docs/operate/scripts.md")),
    ("security", include_str!("../../../docs/operate/security.md")),
    ("site-check", include_str!("../../../docs/operate/site-check.md")),
    ("trial", include_str!("../../../docs/operate/trial.md")),
    ("upgrade", include_str!("../../../docs/operate/upgrade.md")),
    ("walkthrough", include_str!("../../../docs/operate/walkthrough.md")),
    ("web", include_str!("../../../docs/operate/web.md")),
    ("when-it-waits", include_str!("../../../docs/operate/when-it-waits.md")),
];

/// The pages for developers. `grayfin help` does not list them.
const DEVELOPER_PAGES: &[(&str, &str)] = &[
    ("CONTRIBUTING", include_str!("../../../CONTRIBUTING.md")),
    ("adding", include_str!("../../../docs/develop/adding.md")),
    ("architecture", include_str!("../../../docs/develop/architecture.md")),
    ("benchmarks", include_str!("../../../docs/develop/benchmarks.md")),
    ("decisions", include_str!("../../../docs/develop/decisions.md")),
    ("simulation", include_str!("../../../docs/develop/simulation.md")),
    ("testing", include_str!("../../../docs/develop/testing.md")),
];

/// Other names of pages: what operators search for.
const ALIASES: &[(&str, &str)] = &[
    ("downtime", "clients"),
    ("failover", "clients"),
    ("grpc", "api"),
    ("haproxy", "load-balancers"),
    ("maintenance-window", "fleets"),
    ("maintenance-windows", "fleets"),
    ("nginx", "load-balancers"),
    ("notifications", "notify"),
    ("troubleshooting", "when-it-waits"),
];

/// The pages as they are typed. Without `.md`, some would be commands.
fn page_list() -> String {
    PAGES.iter().map(|(name, _)| format!("{name}.md")).collect::<Vec<_>>().join(", ")
}

/// The name of the page that a topic would be.
fn page_name(topic: &str) -> &str {
    let name = topic.strip_suffix(".md").unwrap_or(topic);
    ALIASES.iter().find(|(alias, _)| *alias == name).map_or(name, |(_, page)| page)
}

/// The pages that are translated into Chinese.
const CHINESE: &[(&str, &str)] = &[
    ("approval", include_str!("../../../docs/zh/operate/approval.md")),
    ("assess", include_str!("../../../docs/zh/operate/assess.md")),
    ("backups", include_str!("../../../docs/zh/operate/backups.md")),
    ("clients", include_str!("../../../docs/zh/operate/clients.md")),
    ("doctor", include_str!("../../../docs/zh/operate/doctor.md")),
    ("fleets", include_str!("../../../docs/zh/operate/fleets.md")),
    ("glossary", include_str!("../../../docs/zh/glossary.md")),
    ("load-balancers", include_str!("../../../docs/zh/operate/load-balancers.md")),
    ("halted", include_str!("../../../docs/zh/operate/halted.md")),
    ("install", include_str!("../../../docs/zh/operate/install.md")),
    ("health", include_str!("../../../docs/zh/operate/health.md")),
    ("notify", include_str!("../../../docs/zh/operate/notify.md")),
    ("outage", include_str!("../../../docs/zh/operate/outage.md")),
    ("packages", include_str!("../../../docs/zh/operate/packages.md")),
    ("packaging", include_str!("../../../docs/zh/operate/packaging.md")),
    ("repair", include_str!("../../../docs/zh/reference/repair.md")),
    ("restart", include_str!("../../../docs/zh/operate/restart.md")),
    ("rollback", include_str!("../../../docs/zh/operate/rollback.md")),
    ("site-check", include_str!("../../../docs/zh/operate/site-check.md")),
    ("trial", include_str!("../../../docs/zh/operate/trial.md")),
    ("upgrade", include_str!("../../../docs/zh/operate/upgrade.md")),
    ("walkthrough", include_str!("../../../docs/zh/operate/walkthrough.md")),
    ("when-it-waits", include_str!("../../../docs/zh/operate/when-it-waits.md")),
];

/// `help`, as far as the parser of commands does not answer it.
#[derive(Debug, Parser)]
#[command(disable_help_flag = true)]
struct HelpRequest {
    #[command(flatten)]
    _common: ConnectionArgs,
    #[command(flatten)]
    language_option: LanguageOption,
    words: Vec<String>,
}

/// Returns the topic of a `help` invocation, unless it is a command: the parser explains those.
pub(crate) fn parse_topic(args: &[OsString]) -> Option<(String, LanguageOption)> {
    let HelpRequest { language_option, words, .. } = HelpRequest::try_parse_from(args).ok()?;
    let topic = match words.as_slice() {
        [verb, topic @ ..] if verb == "help" => topic.join("-").replace(' ', "-"),
        _ => return None,
    };
    let is_code = topic.get(..2).is_some_and(|start| start.eq_ignore_ascii_case("GF"));
    // Some have the name of a command: `assess.md` is the page, `assess` the command.
    let is_command = Cli::command().find_subcommand(&topic).is_some();
    (is_code || !is_command && has_page(&topic)).then_some((topic, language_option))
}

/// Returns whether there is a page for a topic from [`parse_topic`].
pub(crate) fn has_page(topic: &str) -> bool {
    find_text(topic, Language::English).is_some()
}

fn find_page(pages: &[(&str, &'static str)], name: &str) -> Option<&'static str> {
    pages.iter().find(|(page, _)| page.eq_ignore_ascii_case(name)).map(|(_, text)| *text)
}

/// The rows of a glossary, its head first.
fn glossary_rows(pages: &[(&str, &'static str)]) -> Vec<&'static str> {
    find_page(pages, "glossary")
        .unwrap_or_default()
        .lines()
        .filter(|line| line.starts_with('|'))
        .collect()
}

/// The English terms of a row of a glossary, as topics.
fn terms(row: &str, language: Language) -> impl Iterator<Item = String> {
    let column = match language {
        Language::English => 1,
        Language::Chinese => 2,
    };
    let cell = row.split('|').nth(column).and_then(|cell| cell.split('(').next());
    cell.unwrap_or_default().split(',').map(|term| term.trim().replace(' ', "-"))
}

/// A code's page, a page of the manual, a check, or a term's row of the glossary.
fn find_text(topic: &str, language: Language) -> Option<String> {
    let code = Code::from_text(&topic.to_ascii_uppercase());
    let name = page_name(topic);
    let english_page = || find_page(PAGES, name).or_else(|| find_page(DEVELOPER_PAGES, name));
    let (page, pages) = match language {
        Language::English => (code.map(error_pages::english).or_else(english_page), PAGES),
        Language::Chinese => {
            (code.map(error_pages::chinese).or_else(|| find_page(CHINESE, name)), CHINESE)
        }
    };
    // An untranslated page yields `None`, so that the caller falls back to the English one.
    if page.is_some() || english_page().is_some() {
        return page.map(str::to_owned);
    }

    let texts =
        checks::page(topic, language).into_iter().chain(glossary_entry(pages, topic, language));
    texts.reduce(|check, term| [check, term].join("\n"))
}

fn glossary_entry(
    pages: &[(&str, &'static str)],
    topic: &str,
    language: Language,
) -> Option<String> {
    let rows = glossary_rows(pages);
    let (head, entries) = rows.split_at_checked(2)?;
    let row =
        entries.iter().find(|row| terms(row, language).any(|it| it.eq_ignore_ascii_case(topic)))?;
    (!topic.is_empty()).then(|| [head, &[row, ""]].concat().join("\n"))
}

/// Prints a page.
pub(crate) fn run(topic: &str, output: Output) -> Result<Exit, Error> {
    let is_chinese = Language::current_language() == Language::Chinese;
    let chinese = find_text(topic, Language::Chinese).filter(|_| is_chinese);
    let Some(text) = &chinese.clone().or_else(|| find_text(topic, Language::English)) else {
        return Err(Error::usage(format!("there is no code {topic}"))
            .hint("a code is GF and four digits, such as GF0303"));
    };

    let document = json!({ "topic": topic, "text": text });
    if is_chinese && chinese.is_none() {
        output.print_note("This page is not translated.");
    }
    // A page is rendered as written, without translation.
    Language::English
        .with_language(|| output.print_view(&document, |width| render_page(text, width)))?;
    Ok(Exit::Done)
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;

    /// The generated reference names every command, and explains none.
    fn written_pages() -> impl Iterator<Item = &'static (&'static str, &'static str)> {
        PAGES.iter().filter(|(name, _)| *name != "commands")
    }

    #[test]
    fn codes_and_pages_are_told_from_commands() {
        let asked = |line: &str| {
            parse_topic(&line.split(' ').map(OsString::from).collect::<Vec<_>>()).map(|it| it.0)
        };
        assert_eq!(asked("grayfin --lang zh help GF0303").as_deref(), Some("GF0303"));
        assert_eq!(asked("grayfin help GF0303").as_deref(), Some("GF0303"));
        assert_eq!(asked("grayfin --json help gf0303").as_deref(), Some("gf0303"));
        for page in ["when-it-waits", "troubleshooting"] {
            assert_eq!(asked(&format!("grayfin help {page}")).as_deref(), Some(page));
        }
        assert_eq!(asked("grayfin help assess.md").as_deref(), Some("assess.md"));
        assert_eq!(asked("grayfin help notify.md").as_deref(), Some("notify.md"));
        for command in [
            "grayfin help assess",
            "grayfin help notify",
            "grayfin help rollout start",
            "grayfin hosts",
        ] {
            assert_eq!(asked(command), None, "{command}");
        }
    }

    #[test]
    fn common_search_terms_lead_to_their_page_at_the_first_hit() {
        let readme = include_str!("../../../README.md").to_lowercase();
        for (term, page) in [
            ("downtime", "clients"),
            ("failover", "clients"),
            ("rollback", "rollback"),
            ("maintenance window", "fleets"),
            ("troubleshooting", "when-it-waits"),
        ] {
            let typed = format!("grayfin help {term}");
            let (topic, _) =
                parse_topic(&typed.split(' ').map(OsString::from).collect::<Vec<_>>()).expect(term);
            assert_eq!(page_name(&topic), page);
            let is_heading =
                |line: &str| line.starts_with('#') && line.to_lowercase().contains(term);
            let headed = written_pages().filter(|(_, text)| text.lines().any(is_heading));
            assert_eq!(headed.map(|(name, _)| *name).collect::<Vec<_>>(), [page]);
            let (_, after) = readme.split_once(term).expect(term);
            assert!(after.starts_with(&format!("](docs/operate/{page}.md")), "{term}");
        }
    }

    #[test]
    fn every_page_of_the_readme_and_every_term_of_the_glossary_is_found() {
        let links = include_str!("../../../README.md")
            .split("](")
            .filter_map(|it| it.split([')', '#']).next());
        for link in links.filter(|it| it.contains(".md") && !it.contains("README")) {
            assert!(has_page(link.rsplit('/').next().unwrap()), "{link}");
        }
        for row in glossary_rows(PAGES).iter().skip(2) {
            assert!(terms(row, Language::English).all(|term| has_page(&term)), "{row}");
        }
        assert!(find_text("host-agent", Language::Chinese).unwrap().contains("| 主机代理 |"));
        let text = find_text("left-down", Language::English).unwrap();
        assert!(text.lines().count() == 3 && text.contains("| left down |"), "{text}");
    }

    #[test]
    fn every_check_is_found_by_its_name() {
        for name in grayfin_coordinator_core::gates::Gate::ALL
            .map(grayfin_coordinator_core::gates::Gate::name)
        {
            assert!(has_page(name), "{name}");
            let page = find_text(&format!("check-{name}"), Language::Chinese).unwrap();
            assert!(page.contains(name) && !page.contains(" check"), "{page}");
        }
        for (name, code) in [("compat", "GF0302"), ("plugins", "GF03"), ("memory-loss", "GF0411")] {
            assert!(find_text(name, Language::English).unwrap().contains(code), "{name}");
        }
    }

    #[test]
    fn every_page_for_operators_is_in_the_program() {
        let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("../docs/operate");
        for page in std::fs::read_dir(folder).unwrap() {
            let path = page.unwrap().path();
            let name = path.file_stem().unwrap().to_string_lossy();
            assert!(PAGES.iter().any(|(page, _)| *page == name), "`PAGES` lacks {name}.md");
        }
    }

    #[test]
    fn the_help_screen_lists_a_working_topic_for_every_page() {
        let screen = groups::overview(&Cli::command(), true).to_string();
        let (_, list) = screen.split_once("Pages:").expect("a list of pages");
        let list = list.trim_end().strip_suffix('.').unwrap();
        let pages = list.split(',').map(|word| {
            let arguments = ["grayfin", "help", word.trim()].map(OsString::from);
            page_name(&parse_topic(&arguments).expect(word).0).to_owned()
        });
        assert!(pages.eq(PAGES.iter().map(|(name, _)| *name)), "{list}");
    }

    /// Whoever adds a command describes it there.
    #[test]
    fn every_command_is_in_the_manual() {
        let words = |text: &str| text.split_whitespace().collect::<Vec<_>>().join(" ");
        let manual: String = written_pages().map(|(_, text)| words(text)).collect();
        let ensure_named = |command: &str| {
            let ways = [format!("grayfin {command}"), format!("`{command}")];
            assert!(ways.iter().any(|way| manual.contains(way)), "docs/operate lacks `{command}`");
        };
        let all = Cli::command();
        for command in all.get_subcommands().filter(|it| !it.is_hide_set()) {
            ensure_named(command.get_name());
            for verb in command.get_subcommands().filter(|it| !it.is_hide_set()) {
                ensure_named(&format!("{} {}", command.get_name(), verb.get_name()));
            }
        }
    }

    #[test]
    fn every_page_fits_a_terminal_and_leads_to_others_that_are_there() {
        let pages = Code::ALL.iter().copied().map(error_pages::english);
        for text in pages.chain(PAGES.iter().map(|(_, text)| *text)) {
            let all = render_page(text, usize::MAX).render(false);
            for line in all.split('`').filter(|part| part.starts_with("grayfin help ")) {
                let words: Vec<_> = line.split(' ').map(OsString::from).collect();
                assert!(parse_topic(&words).is_some(), "`{line}` prints nothing");
            }
            let drawn = render_page(text, 80).render(false);
            let title = text.lines().next().unwrap().trim_start_matches("# ");
            assert!(drawn.starts_with(title.get(..20).unwrap_or(title)), "{drawn}");
            assert!(!drawn.contains("**") && !drawn.contains(".md)"), "{drawn}");
        }
    }

    #[test]
    fn a_page_is_broken_anew_and_its_links_are_commands() {
        let text = "\
# GF1: a thing

**What happened.** It broke
in two ([GF0604](GF0604.md), [backups.md](../operate/backups.md#one)).

1. Mend it:

       grayfin mend

   and look [again](#top) at [a report](web.md).

| a | what it means |
|---|---|
| `x` | one two three four five |
";
        let expected = "\
GF1: a thing

What happened. It broke in two
(`grayfin help GF0604`,
`grayfin help backups.md`).

1. Mend it:

       grayfin mend

   and look again at a report
   (`grayfin help web.md`).

a    what it means
`x`  one two three four five
";
        assert_eq!(render_page(text, 34).render(false), expected);
    }

    #[test]
    fn an_escaped_bar_stays_in_its_cell_and_a_long_first_column_in_its_place() {
        let page = "| option | what |\n|---|---|\n| `--edited-files keep\\|replace` | a choice |\n";
        assert_eq!(
            render_page(page, 80).render(false),
            "option                         what\n`--edited-files keep|replace`  a choice\n"
        );

        let page =
            format!("| from, to | needs |\n|---|---|\n| {} | below |\n", "a version ".repeat(9));
        assert!(render_page(&page, 30).render(false).starts_with("from, to"));
    }
}
