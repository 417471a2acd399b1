//! The screen of a halt: what is wrong, whether the database serves, and then `rollout repair`.
//!
//! It must fit one small terminal; `explain` has what it leaves out.
//! It grows beyond that rather than hide an emergency, what clients experience, or a choice that
//! `repair` lacks.

use grayfin_coordinator_core::state::code_policy::code_policy;
use grayfin_types::{
    Code, RolloutId,
    reason::Responsible,
    status_view::ActionKind,
    status_view::{OperatorAction, StatusView, Wait},
    ways_out::{WaysOut, halt_remedy, repair_command},
};

use super::{
    StatusLayout, draw_failed_notifications, draw_host_table, draw_traffic, draw_wait,
    translate_cause,
};
use crate::cli::{
    output::WIDTH,
    text::{Text, Tone},
};

/// Rows of a terminal of [`WIDTH`] columns, apart from the table of hosts.
const ROWS_MAX: usize = 24;

/// A cause always keeps its subject and its code.
const CAUSE_LINES_MIN: usize = 2;

/// How much the screen shows.
#[derive(Debug, Clone, Copy)]
struct Detail {
    cause_lines_max: usize,
    /// For the causes that are not urgent, and for the failed notifications.
    items_max: usize,
}

impl Detail {
    const FULL: Self = Self { cause_lines_max: usize::MAX, items_max: usize::MAX };
    const LEAST: Self = Self { cause_lines_max: CAUSE_LINES_MIN, items_max: 1 };

    /// All levels, the fullest first.
    fn levels() -> impl Iterator<Item = Self> {
        let limits = (CAUSE_LINES_MIN..ROWS_MAX).chain([usize::MAX]).rev();
        let fewer_items = (1..ROWS_MAX).rev().map(|items_max| Self { items_max, ..Self::LEAST });
        limits.map(|cause_lines_max| Self { cause_lines_max, ..Self::FULL }).chain(fewer_items)
    }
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
    /// Draws the screen with the most detail that fits in `ROWS_MAX` rows at the standard width,
    /// not counting the host table. A narrower terminal gets the same detail, in more rows.
    pub(super) fn draw(&self, layout: StatusLayout) -> Text {
        let causes = self.causes();
        let fits = |detail: &Detail| {
            let mut text = self.draw_head(WIDTH);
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

        let mut out = self.draw_head(layout.width);
        let mut table = self.view.clone();
        table.hosts.iter_mut().for_each(|host| host.leads = false);
        draw_host_table(&mut out, &table, self.now_ms, layout);
        self.draw_problems(&mut out, &causes, detail, layout);
        out
    }

    fn draw_head(&self, width: usize) -> Text {
        let mut out = Text::default();
        out.paragraph(Tone::Bad, "", &self.title, width);
        out.paragraph(Tone::Plain, "", &self.times, width);
        out
    }

    fn leads_to_repair(&self, wait: &Wait) -> bool {
        wait.remedy.names_command(&repair_command(&self.ways_out.cluster))
    }

    /// Each with its translation, which is too slow to repeat for every level of detail.
    fn causes(&self) -> Vec<(Wait, String)> {
        let for_people =
            self.view.waits.iter().filter(|it| it.responsible != Responsible::Automatic);
        for_people.map(|wait| (wait.clone(), translate_cause(wait))).collect()
    }

    /// The remedy of the halt itself comes last.
    fn draw_advice(&self, out: &mut Text, width: usize) {
        let halt_wait = self.view.waits.iter().find(|it| self.leads_to_repair(it));
        let remedy =
            halt_wait.map_or_else(|| halt_remedy(&self.ways_out.cluster), |it| it.remedy.clone());
        out.paragraph(Tone::Title, "To do: ", &remedy, width);
        let vouches = self.view.actions.iter().filter(|it| it.kind == ActionKind::Vouch);
        for OperatorAction { command, effect, .. } in vouches {
            let effect = grayfin_language::translate(effect);
            out.paragraph_of_names(Tone::Plain, "Or: ", &format!("{effect}: `{command}`"), width);
        }
    }

    fn draw_problems(
        &self,
        out: &mut Text,
        causes: &[(Wait, String)],
        detail: Detail,
        layout: StatusLayout,
    ) {
        let id = self.id;
        let width = layout.width;
        let visible = select_causes(causes, detail.items_max);
        let mut view = self.view.clone();
        view.unsent.truncate(detail.items_max);
        let omitted_notifications = self.view.unsent.len() - view.unsent.len();
        let omitted = causes.len() - visible.len() + omitted_notifications;

        let lines_max = detail.cause_lines_max.saturating_mul(WIDTH).div_ceil(width.max(1));
        for (wait, cause) in &visible {
            if self.leads_to_repair(wait) {
                out.abridged_paragraph(Tone::Bad, cause, lines_max, width);
            } else {
                draw_wait(out, wait, cause, lines_max, layout);
            }
        }
        draw_failed_notifications(out, &view, width);

        out.blank_line();
        // The canary avoids a node that fails its clients, so its line would only mislead.
        let are_clients_affected =
            self.view.waits.iter().any(|it| it.code == Code::ClientsAffected);
        if !are_clients_affected {
            out.paragraph(Tone::Plain, "canary: ", &self.view.canary, width);
        }
        draw_traffic(out, &view, width);
        out.paragraph(Tone::Plain, "", &self.ways_out.serves, width);
        out.paragraph(Tone::Plain, "", &self.ways_out.urgency, width);

        out.blank_line();
        self.draw_advice(out, width);
        if omitted > 0 {
            let hint = format!(
                "`grayfin explain {id}` shows all problems, {omitted} more than fit here, and the \
                 commands."
            );
            out.paragraph(Tone::Bad, "", &hint, width);
        } else if let Some((Wait { code, .. }, _)) = visible.first() {
            let hint = format!("`grayfin explain {id}` and `grayfin help {code}` say more.");
            out.paragraph(Tone::Faint, "", &hint, width);
        }
    }
}

/// Selects every urgent cause, and up to `others_max` others.
fn select_causes(causes: &[(Wait, String)], others_max: usize) -> Vec<(&Wait, &String)> {
    let mut visible = Vec::new();
    let mut free_slots = others_max;
    for (wait, cause) in causes {
        if code_policy(wait.code).is_alarm {
            visible.push((wait, cause));
        } else if free_slots > 0 {
            free_slots -= 1;
            visible.push((wait, cause));
        }
    }
    visible
}
