//! Draws the ways out of a failure.

use grayfin_language::translate;
use grayfin_types::ways_out::WaysOut;

use crate::cli::text::{Text, Tone};

/// Draws the list with its commands. `remedies` adds how to get what a way lacks.
pub(super) fn draw(out: &mut Text, found: &WaysOut, remedies: bool, width: usize) {
    out.paragraph(Tone::Title, "", &found.heading(), width);
    for (number, way) in (1..).zip(&found.ways) {
        out.paragraph(Tone::Plain, &format!("{number}. "), &found.describe(way), width);
        if let Some(lack) = way.describe_lack() {
            out.paragraph(Tone::Wait, "   ", &lack, width);
        }
        if let Some(why) = way.lacks.first().filter(|_| remedies) {
            out.paragraph(Tone::Plain, "   ", &why.remedy, width);
        }
    }
    let notes = found.unchecked_note().map(str::to_owned).into_iter().chain(found.abort_note());
    let notes: Vec<String> = notes.map(|note| translate(&note).into_owned()).collect();
    if !notes.is_empty() {
        out.paragraph_of_names(Tone::Plain, "", &notes.join(" ").replace("。 ", "。"), width);
    }
}

/// Draws the list without its commands, and with only the code of what a way lacks.
pub(super) fn draw_titles(out: &mut Text, found: &WaysOut, width: usize) {
    out.paragraph(Tone::Title, "", &found.heading(), width);
    for (number, way) in (1..).zip(&found.ways) {
        out.paragraph(Tone::Plain, &format!("{number}. "), &way.title, width);
        if let Some(why) = way.lacks.first() {
            out.paragraph(Tone::Wait, "   ", &format!("not possible yet ({})", why.code), width);
        }
    }
}

/// Draws the whole list below something else.
pub(super) fn append(out: &mut Text, found: &WaysOut, width: usize) {
    out.blank_line();
    draw(out, found, true, width);
}
