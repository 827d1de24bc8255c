//! Prints data to stdout: aligned tables for people, JSON for programs.

use comfy_table::{Attribute, Cell, CellAlignment, ContentArrangement, Table, presets};
use evershard_cli::terminal::print_line;
use serde::Serialize;

use crate::colour::{self, Tone};
use crate::error::CtlError;

/// Prints a value as indented JSON.
pub(crate) fn json<T: Serialize>(value: &T) -> Result<(), CtlError> {
    let text = serde_json::to_string_pretty(value).map_err(std::io::Error::other)?;
    text_line(&text)
}

/// Prints one block of text and ends the line.
pub(crate) fn text_line(text: &str) -> Result<(), CtlError> {
    Ok(print_line(text).map(drop)?)
}

/// Escapes whatever in a user's text could control the terminal, or begin another line.
pub(crate) fn printable(text: &str) -> String {
    let escape =
        |c: char| if matches!(c, '"' | '\'' | '\\') { c.to_string() } else { c.escape_debug().to_string() };
    text.chars().map(escape).collect()
}

/// A table without lines, which scripts can cut too.
pub(crate) fn table<const N: usize>(head: [&str; N], rows: impl IntoIterator<Item = [String; N]>) -> Table {
    toned(head, rows, |_, _| Tone::Plain)
}

/// The same; `tone` says by a cell's title and text what it means.
pub(crate) fn toned<const N: usize>(
    head: [&str; N],
    rows: impl IntoIterator<Item = [String; N]>,
    tone: impl Fn(&str, &str) -> Tone,
) -> Table {
    let mut table = Table::new();
    table.load_style(presets::NOTHING).set_content_arrangement(ContentArrangement::Disabled);
    table.style_text_only();
    if colour::is_on() {
        table.enforce_styling();
    } else {
        table.force_no_tty();
    }
    table.set_header(head.map(|title| Cell::new(title.to_uppercase()).add_attribute(Attribute::Bold)));
    for row in rows {
        let mut titles = head.iter();
        table.add_row(row.map(|text| {
            let number = !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
            let side = if number { CellAlignment::Right } else { CellAlignment::Left };
            let colour = titles.next().and_then(|title| tone(title, &text).colour());
            let cell = Cell::new(text).set_alignment(side);
            colour.into_iter().fold(cell, Cell::fg)
        }));
    }
    table
}

/// Prints a table.
pub(crate) fn print(table: &Table) -> Result<(), CtlError> {
    text_line(&table.trim_fmt())
}
