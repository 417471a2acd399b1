//! The screen of a halt. It must fit one small terminal; `explain` has what it leaves out.
//!
//! It grows beyond that rather than hide an emergency, what clients experience, or a choice that `repair` lacks.

use grayfin_coordinator_core::{state::rollout::is_emergency, verdicts::verdict};
use grayfin_types::{
    Code, RolloutId,
    reason::Responsible,
    status_view::{OperatorAction, StatusView, Wait},
    ways_out::WaysOut,
};

use super::{
    StatusLayout, draw_failed_notifications, draw_host_table, draw_traffic, draw_wait,
    translate_cause,
};
use crate::cli::{
    output::WIDTH,
    text::{Text, Tone},
    ways_out,
};
use crate::legacy::text::is_vouch;

/// Rows of a terminal of [`WIDTH`] columns, apart from the table of hosts.
const ROWS_MAX: usize = 24;

/// A cause keeps so many lines before the commands of the ways are left out.
const CAUSE_LINES_USUAL: usize = 4;

/// A cause always keeps its subject and its code.
const CAUSE_LINES_MIN: usize = 2;

/// How much the screen shows.
#[derive(Debug, Clone, Copy)]
struct Detail {
    /// Whether each way has the commands that take it by hand.
    has_commands: bool,
    cause_lines_max: usize,
    /// For the causes that are not urgent, and for the failed notifications.
    items_max: usize,
}

impl Detail {
    const FULL: Self =
        Self { has_commands: true, cause_lines_max: usize::MAX, items_max: usize::MAX };
    const LEAST: Self =
        Self { has_commands: false, cause_lines_max: CAUSE_LINES_MIN, items_max: 1 };

    /// All levels, the fullest first.
    fn levels() -> impl Iterator<Item = Self> {
        let shorter_causes = |has_commands, lines_min| {
            let limits = (lines_min..ROWS_MAX).chain([usize::MAX]).rev();
            limits.map(move |cause_lines_max| Self { has_commands, cause_lines_max, ..Self::FULL })
        };
        let fewer_items = (1..ROWS_MAX).rev().map(|items_max| Self { items_max, ..Self::LEAST });
        shorter_causes(true, CAUSE_LINES_USUAL)
            .chain(shorter_causes(false, CAUSE_LINES_MIN))
            .chain(fewer_items)
    }
}

fn is_urgent(wait: &Wait) -> bool {
    is_emergency(wait.code) || wait.code == Code::ClientsAffected
}

pub(super) struct HaltScreen<'a> {
    pub(super) id: &'a RolloutId,
    pub(super) title: String,
    pub(super) times: String,
    pub(super) view: &'a StatusView,
    pub(super) ways_out: &'a WaysOut,
    pub(super) now_ms: u64,
}

impl HaltScreen<'_> {
    /// A narrower terminal gets the same detail, in more rows.
    pub(super) fn draw(&self, layout: StatusLayout) -> Text {
        let causes = self.causes();
        let fits = |detail: &Detail| {
            let mut text = self.draw_head(*detail, WIDTH);
            text.blank_line();
            self.draw_problems(
                &mut text,
                &causes,
                *detail,
                StatusLayout { width: WIDTH, ..layout },
            );
            text.wrapped_rows(WIDTH) <= ROWS_MAX
        };
        let detail = Detail::levels().find(fits).unwrap_or(Detail::LEAST);
        let mut out = self.draw_head(detail, layout.width);
        let mut table = self.view.clone();
        table.hosts.iter_mut().for_each(|host| host.leads = false);
        draw_host_table(&mut out, &table, self.now_ms, layout);
        self.draw_problems(&mut out, &causes, detail, layout);
        out
    }

    const fn has_failed_host(&self) -> bool {
        self.ways_out.abort.is_some()
    }

    fn draw_head(&self, detail: Detail, width: usize) -> Text {
        let mut out = Text::default();
        out.paragraph(Tone::Bad, "", &self.title, width);
        out.paragraph(Tone::Plain, "", &self.times, width);
        if detail.has_commands {
            ways_out::draw(&mut out, self.ways_out, false, width);
        } else {
            ways_out::draw_titles(&mut out, self.ways_out, width);
        }
        for OperatorAction { command, effect } in self.other_actions() {
            let effect = grayfin_language::translate(effect);
            out.paragraph_of_names(Tone::Plain, "Or: ", &format!("{effect}: `{command}`"), width);
        }
        out
    }

    /// What the ways out do not name. Those of a failed host lack only the vouches.
    fn other_actions(&self) -> impl Iterator<Item = &OperatorAction> {
        self.view.actions.iter().filter(|it| {
            !self.ways_out.has_command(&it.command) && (!self.has_failed_host() || is_vouch(it))
        })
    }

    /// Each with its translation, which is too slow to repeat for every level of detail.
    fn causes(&self) -> Vec<(Wait, String)> {
        let mut waits = self.view.waits.clone();
        if self.has_failed_host() {
            waits.retain(|it| it.who != Responsible::Automatic);
            // The ways out answer what a failed node asks. What must be done first keeps its remedy.
            let is_answered =
                |code: Code| verdict(code).fails_clients() || code == Code::NodeExited;
            waits.iter_mut().filter(|it| is_answered(it.code)).for_each(|it| it.remedy.clear());
        }
        waits.iter().map(|wait| (wait.clone(), translate_cause(wait))).collect()
    }

    fn draw_problems(
        &self,
        out: &mut Text,
        causes: &[(Wait, String)],
        detail: Detail,
        layout: StatusLayout,
    ) {
        let (id, width) = (self.id, layout.width);
        // The canary avoids a node that fails its clients, so its line would only mislead.
        if self.view.waits.iter().all(|it| it.code != Code::ClientsAffected) {
            out.paragraph(Tone::Plain, "canary: ", &self.view.canary, width);
        }
        let mut places = 0..detail.items_max;
        let shown: Vec<_> =
            causes.iter().filter(|(wait, _)| is_urgent(wait) || places.next().is_some()).collect();
        let mut view = self.view.clone();
        view.unsent.truncate(detail.items_max);
        let omitted = causes.len() - shown.len() + self.view.unsent.len() - view.unsent.len();

        draw_traffic(out, &view, width);
        if !self.has_failed_host() {
            out.paragraph(Tone::Plain, "", &self.ways_out.serves, width);
        }
        out.paragraph(Tone::Plain, "", &self.ways_out.urgency, width);
        let lines_max = detail.cause_lines_max.saturating_mul(WIDTH).div_ceil(width.max(1));
        for (wait, cause) in &shown {
            draw_wait(out, wait, cause, lines_max, layout);
        }
        draw_failed_notifications(out, &view, width);
        if omitted > 0 {
            let more = format!(
                "`grayfin explain {id}` shows all problems, {omitted} more than fit here, and the commands."
            );
            out.paragraph(Tone::Bad, "", &more, width);
        } else if let Some((Wait { code, .. }, _)) = shown.first() {
            let more = if detail.has_commands {
                format!("`grayfin explain {id}` and `grayfin help {code}` say more.")
            } else {
                format!(
                    "`grayfin explain {id}` has all commands, and `grayfin help {code}` says more."
                )
            };
            out.paragraph(Tone::Faint, "", &more, width);
        }
    }
}
