//! Draws the ways out of a failure.

use grayfin_types::ways_out::{WayOut, WayStep, WaysOut};

use crate::cli::text::{Text, Tone};

/// Draws the four goals, and the other ways below them. `draw_way` adds the lines under a title.
fn draw_goals(out: &mut Text, ways: &WaysOut, width: usize, draw_way: impl Fn(&mut Text, &WayOut)) {
    if let Some(way) = ways.leading_way() {
        out.paragraph(Tone::Title, "To relieve clients: ", &way.title, width);
        draw_way(out, way);
    }
    for item in ways.menu() {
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
        if let Ok(way) = item.way {
            draw_way(out, way);
        }
    }

    for way in ways.other_ways() {
        out.paragraph(Tone::Plain, "Or: ", &way.title, width);
        draw_way(out, way);
    }
    ways.notes.iter().for_each(|note| out.paragraph(Tone::Faint, "", note, width));
}

/// Draws whether the database serves after a failure, and whether that can wait.
pub(super) fn draw_impact(out: &mut Text, ways: &WaysOut, width: usize) {
    let lines = [&ways.serves, &ways.urgency].into_iter();
    for line in lines.filter(|it| ways.is_repair() && !it.is_empty()) {
        out.paragraph(Tone::Plain, "", line, width);
    }
}

/// Draws what `rollout repair` asks about.
pub(super) fn draw_menu(ways: &WaysOut, width: usize) -> Text {
    let mut out = Text::default();
    ways.failures.iter().for_each(|failure| out.paragraph(Tone::Bad, "", failure, width));
    draw_impact(&mut out, ways, width);
    if !ways.progress.is_empty() {
        out.paragraph(Tone::Plain, "", &ways.progress, width);
    }

    out.blank_line();
    draw_goals(&mut out, ways, width, |out, way| {
        out.paragraph_of_names(Tone::Faint, "   ", &format!("--way {}", way.kind.name()), width);
        if way.steps.contains(&WayStep::AddPackage) {
            out.paragraph(Tone::Wait, "   ", "it needs `grayfin package add FILE` first", width);
        }
        if let Some(lack) = way.describe_lack() {
            out.paragraph(Tone::Wait, "   ", &lack, width);
        }
    });
    out
}

/// Draws the ways with their commands, below something else.
pub(super) fn append(out: &mut Text, ways: &WaysOut, width: usize) {
    out.blank_line();
    if !ways.progress.is_empty() {
        out.paragraph(Tone::Plain, "", &ways.progress, width);
    }
    out.paragraph(Tone::Title, "", &ways.heading(), width);

    draw_goals(out, ways, width, |out, way| {
        for command in &way.commands {
            out.paragraph_of_names(Tone::Faint, "   ", &format!("`{command}`"), width);
        }
        if let Some((lack, why)) = way.describe_lack().zip(way.blockers.first()) {
            out.paragraph(Tone::Wait, "   ", &lack, width);
            out.paragraph(Tone::Plain, "   ", &why.remedy, width);
        }
    });

    if let Some(note) = ways.unchecked_note() {
        out.paragraph(Tone::Plain, "", note, width);
    }
}
