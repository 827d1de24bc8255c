//! Prints data to stdout: aligned tables for people, JSON for programs.

use std::ops::ControlFlow;

use comfy_table::{Cell, CellAlignment, Color, ContentArrangement, Table, presets};
use evershard_cli::terminal::print_line;
use serde::Serialize;

use crate::error::DoctorError;

/// Prints a value as indented JSON.
pub(crate) fn json<T: Serialize>(value: &T) -> Result<(), DoctorError> {
    let text = serde_json::to_string_pretty(value).map_err(std::io::Error::other)?;
    line(&text).map(|_| ())
}

/// Prints one line, or a block of text; says to stop when the reader has seen enough (`| head`).
pub(crate) fn line(text: &str) -> Result<ControlFlow<()>, DoctorError> {
    Ok(print_line(text)?)
}

/// Prints a table without lines, which scripts can cut too. `colour` is asked for the first cell of each row; colours show on a terminal
/// only, and not with `NO_COLOR`.
pub(crate) fn table<const N: usize>(
    head: [&str; N],
    rows: impl IntoIterator<Item = [String; N]>,
    colour: impl Fn(&str) -> Option<Color>,
) -> Result<(), DoctorError> {
    let mut table = Table::new();
    table.load_style(presets::NOTHING).set_content_arrangement(ContentArrangement::Disabled);
    table.style_text_only();
    if std::env::var_os("NO_COLOR").is_some_and(|value| !value.is_empty()) {
        table.force_no_tty();
    }
    table.set_header(head.map(|title| Cell::new(title.to_uppercase())));
    for row in rows {
        let mut colour = colour(&row[0]);
        table.add_row(row.map(|text| {
            let is_number = !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_digit());
            let side = if is_number { CellAlignment::Right } else { CellAlignment::Left };
            let cell = Cell::new(text).set_alignment(side);
            match colour.take() {
                Some(colour) => cell.fg(colour),
                None => cell,
            }
        }));
    }
    line(&table.trim_fmt()).map(|_| ())
}

/// Without colours.
pub(crate) fn plain(_: &str) -> Option<Color> {
    None
}

/// A number, or a dash.
pub(crate) fn number(number: Option<u64>) -> String {
    number.map_or_else(|| "-".to_owned(), |number| number.to_string())
}

/// Bytes with a binary unit.
pub(crate) fn bytes(count: u64) -> String {
    bytesize::ByteSize(count).to_string()
}

#[cfg(test)]
mod tests {
    use super::bytes;

    #[test]
    fn sizes_are_short() {
        assert_eq!(
            [bytes(0), bytes(1023), bytes(1536), bytes(3 << 40)],
            ["0 B", "1023 B", "1.5 KiB", "3.0 TiB"]
        );
    }
}
