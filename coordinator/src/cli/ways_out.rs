//! Draws the ways out of a failure.

use grayfin_types::ways_out::{WayOut, WayStep, WaysOut};

use crate::cli::text::{Text, Tone};

/// Draws the four goals, and the other ways below them. `draw_way` adds the lines under a title.
fn draw_goals(
    out: &mut Text,
    found: &WaysOut,
    width: usize,
    draw_way: impl Fn(&mut Text, &WayOut),
) {
    for item in found.menu() {
        let tone = match item.way {
            Ok(_) if item.is_recommended => Tone::Title,
            Ok(_) => Tone::Plain,
            Err(_) => Tone::Faint,
        };
        out.paragraph(
            tone,
            &format!("{}. ", item.number),
            &item.text(|way| way.title.clone()),
            width,
        );
        item.way.into_iter().for_each(|way| draw_way(out, way));
    }
    for way in found.other_ways() {
        out.paragraph(Tone::Plain, "Or: ", &way.title, width);
        draw_way(out, way);
    }
    found.notes.iter().for_each(|note| out.paragraph(Tone::Faint, "", note, width));
}

/// Draws whether the database serves after a failure, and whether that can wait.
pub(super) fn draw_impact(out: &mut Text, found: &WaysOut, width: usize) {
    let lines = [&found.serves, &found.urgency].into_iter();
    for line in lines.filter(|it| found.is_repair() && !it.is_empty()) {
        out.paragraph(Tone::Plain, "", line, width);
    }
}

/// Draws what `rollout repair` asks about.
pub(super) fn draw_menu(found: &WaysOut, width: usize) -> Text {
    let mut out = Text::default();
    found.failures.iter().for_each(|failure| out.paragraph(Tone::Bad, "", failure, width));
    draw_impact(&mut out, found, width);
    if !found.progress.is_empty() {
        out.paragraph(Tone::Plain, "", &found.progress, width);
    }
    out.blank_line();
    draw_goals(&mut out, found, width, |out, way| {
        out.paragraph_of_names(Tone::Faint, "   ", &format!("--way {}", way.kind.name()), width);
        let package = way
            .steps
            .contains(&WayStep::AddPackage)
            .then(|| "it needs `grayfin package add FILE` first".to_owned());
        for lack in package.into_iter().chain(way.describe_lack()) {
            out.paragraph(Tone::Wait, "   ", &lack, width);
        }
    });
    out
}

/// Draws the ways with their commands, below something else.
pub(super) fn append(out: &mut Text, found: &WaysOut, width: usize) {
    out.blank_line();
    if !found.progress.is_empty() {
        out.paragraph(Tone::Plain, "", &found.progress, width);
    }
    out.paragraph(Tone::Title, "", &found.heading(), width);
    draw_goals(out, found, width, |out, way| {
        for command in &way.commands {
            out.paragraph_of_names(Tone::Faint, "   ", &format!("`{command}`"), width);
        }
        if let Some((lack, why)) = way.describe_lack().zip(way.lacks.first()) {
            out.paragraph(Tone::Wait, "   ", &lack, width);
            out.paragraph(Tone::Plain, "   ", &why.remedy, width);
        }
    });
    if let Some(note) = found.unchecked_note() {
        out.paragraph(Tone::Plain, "", note, width);
    }
}
