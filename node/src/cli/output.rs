//! The output of commands: tables, JSON or names. Every line passes through this module, which escapes control
//! characters that could come from other hosts.

use std::io::{self, IsTerminal as _, Write as _};
use std::process::ExitCode;
use std::sync::OnceLock;

use clap::ValueEnum;
use node_state::error::Error;
use node_state::error::ErrorCode;
use node_state::text::printable;
use serde::Serialize;

/// Why standard output takes nothing more. A command still finishes its work then, so that it leaves nothing half done.
static WRITE_FAILURE: OnceLock<io::ErrorKind> = OnceLock::new();

/// An output format.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum Format {
    /// Columns with a header
    Table,
    /// A table with extra columns, such as ids
    Wide,
    /// JSON
    Json,
    /// One name per line, for shell scripts
    Name,
}

/// A terminal colour.
#[derive(Debug, Clone, Copy)]
pub enum Colour {
    Red,
    Green,
    Yellow,
    Cyan,
}

impl Colour {
    fn paint(self, word: &str) -> String {
        let code = match self {
            Colour::Red => 31,
            Colour::Green => 32,
            Colour::Yellow => 33,
            Colour::Cyan => 36,
        };
        format!("\x1b[{code}m{word}\x1b[0m")
    }
}

/// A line of text output with an optional coloured word.
#[derive(Debug)]
pub struct Line {
    /// The text before the coloured word, its colour, and the word.
    pub word: Option<(String, Colour, &'static str)>,
    /// The rest of the line.
    pub text: String,
}

impl From<String> for Line {
    fn from(text: String) -> Line {
        Line { word: None, text }
    }
}

impl Line {
    fn shown(&self, colours: bool) -> String {
        let text = printable(&self.text);
        match &self.word {
            None => text.into_owned(),
            Some((before, colour, word)) if colours => {
                format!("{}{}{text}", printable(before), colour.paint(word))
            }
            Some((before, _, word)) => format!("{}{word}{text}", printable(before)),
        }
    }
}

/// Prints to standard output in one format.
pub struct Output {
    format: Format,
}

impl Output {
    pub fn new(format: Format) -> Output {
        Output { format }
    }

    /// The value of `--output`.
    pub fn format_name(&self) -> String {
        self.format.to_possible_value().map(|value| value.get_name().to_owned()).unwrap_or_default()
    }

    /// Whether ids are shown beside names.
    pub fn is_wide(&self) -> bool {
        self.format == Format::Wide
    }

    /// Prints a table, the values as JSON, or the first column.
    pub fn rows<T: Serialize>(&self, values: &[T], head: &[&str], row: impl Fn(&T) -> Vec<String>) {
        self.rows_below(values, head, true, row);
    }

    /// Like [`rows`](Self::rows), with more columns in wide tables. `row` returns the cells of all columns.
    pub fn wide_rows<T: Serialize>(
        &self,
        values: &[T],
        head: &[&str],
        more: &[&str],
        row: impl Fn(&T) -> Vec<String>,
    ) {
        if self.is_wide() {
            self.rows(values, &[head, more].concat(), row);
        } else {
            self.rows(values, head, |value| row(value).into_iter().take(head.len()).collect());
        }
    }

    /// Like [`rows`](Self::rows), but prints the header only if `begins` is true.
    pub fn rows_below<T: Serialize>(
        &self,
        values: &[T],
        head: &[&str],
        begins: bool,
        row: impl Fn(&T) -> Vec<String>,
    ) {
        match self.format {
            Format::Json => json(&values).lines().for_each(|line| self.line(line)),
            Format::Name => values.iter().for_each(|v| self.line(&row(v)[0])),
            Format::Table | Format::Wide => {
                let rows: Vec<Vec<String>> = values.iter().map(row).collect();
                columns(head, &rows).iter().skip(usize::from(!begins)).for_each(|line| self.line(line));
            }
        }
    }

    /// Prints one value. Depending on the format, the output is `text`, the value as JSON, or `name`.
    pub fn one<T: Serialize, L: Into<Line>>(&self, value: &T, name: &str, text: impl FnOnce() -> Vec<L>) {
        self.lines(value, name, text).iter().for_each(|line| print(line));
    }

    /// The lines that [`one`](Self::one) prints.
    pub fn lines<T: Serialize, L: Into<Line>>(
        &self,
        value: &T,
        name: &str,
        text: impl FnOnce() -> Vec<L>,
    ) -> Vec<String> {
        let plain = |text: &str| text.lines().map(|line| printable(line).into_owned()).collect();
        match self.format {
            Format::Json => plain(&json(value)),
            Format::Name => plain(name),
            Format::Table | Format::Wide => {
                let colours = std::io::stdout().is_terminal() && !no_color();
                text().into_iter().map(|line| line.into().shown(colours)).collect()
            }
        }
    }

    /// Whether the format is human-readable text.
    pub fn is_for_people(&self) -> bool {
        matches!(self.format, Format::Table | Format::Wide)
    }

    /// Prints one line.
    pub fn line(&self, line: &str) {
        print(&printable(line));
    }
}

fn print(line: &str) {
    write(format!("{line}\n"));
}

/// Writes text that needs no escaping to standard output.
pub fn write(text: impl AsRef<[u8]>) {
    if !has_ended() {
        let mut stdout = io::stdout();
        check_write(stdout.write_all(text.as_ref()).and_then(|()| stdout.flush()));
    }
}

/// Reports the first failed write to standard output, unless its reader has only closed the pipe.
pub fn check_write(result: io::Result<()>) {
    let Err(failure) = result else { return };
    if WRITE_FAILURE.set(failure.kind()).is_ok() && failure.kind() != io::ErrorKind::BrokenPipe {
        let hint =
            "the output is incomplete, but any change was made; check the file or device that it goes to";
        error(&Error::failed(format!("cannot write to standard output: {failure}")).hint(hint));
    }
}

/// Whether further output would be lost.
pub fn has_ended() -> bool {
    WRITE_FAILURE.get().is_some()
}

/// The exit code of a command that has returned `code`.
pub fn exit_code(code: ExitCode) -> ExitCode {
    match WRITE_FAILURE.get() {
        None | Some(io::ErrorKind::BrokenPipe) => code,
        Some(_) => ExitCode::FAILURE,
    }
}

fn json<T: Serialize>(value: &T) -> String {
    // A `Value` sorts its fields, so use it only if it has more of them.
    let extended = serde_json::to_value(value)
        .ok()
        .and_then(|mut all| node_state::text::deprecated::add_fields(&mut all).then_some(all));
    let text =
        extended.as_ref().map_or_else(|| serde_json::to_string_pretty(value), serde_json::to_string_pretty);
    text.unwrap_or_else(|error| format!("{{\"error\":\"{error}\"}}"))
}

/// Aligns a header and rows in columns.
pub fn columns(head: &[&str], rows: &[Vec<String>]) -> Vec<String> {
    let mut widths: Vec<usize> = head.iter().map(|h| h.len()).collect();
    for row in rows {
        for (width, cell) in widths.iter_mut().zip(row) {
            *width = (*width).max(cell.chars().count());
        }
    }
    let line = |cells: Vec<&str>| {
        let padded: Vec<String> =
            cells.iter().zip(&widths).map(|(cell, width)| format!("{cell:width$}")).collect();
        padded.join("  ").trim_end().to_owned()
    };
    let rows = rows.iter().map(|row| line(row.iter().map(String::as_str).collect()));
    std::iter::once(line(head.to_vec())).chain(rows).collect()
}

/// Whether the user disabled colours (no-color.org).
fn no_color() -> bool {
    std::env::var_os("NO_COLOR").is_some_and(|v| !v.is_empty())
}

/// Prints a note about a successful command to standard error.
pub fn note(text: &str) {
    let colours = std::io::stderr().is_terminal() && !no_color();
    let word = if colours { Colour::Cyan.paint("note") } else { "note".to_owned() };
    // Ignore write errors: standard error may be closed.
    let _ = writeln!(std::io::stderr(), "{word}: {}", printable(text));
}

/// Prints a result to standard error, for a command whose standard output is a file.
pub fn say(text: &str) {
    // Ignore write errors: standard error may be closed.
    let _ = writeln!(std::io::stderr(), "{}", printable(text));
}

/// Asks whether to go on. Without a terminal, the answer is no.
pub fn ask(what: &str) -> bool {
    let mut answer = String::new();
    std::io::stdin().is_terminal() && {
        // Ignore write errors, because stderr may be closed.
        let _ = write!(std::io::stderr(), "{}. Continue? [y/N] ", printable(what));
        std::io::stdin().read_line(&mut answer).is_ok()
            && ["y", "yes"].contains(&answer.trim().to_lowercase().as_str())
    }
}

/// Prints an error and its hint to standard error.
pub fn error(error: &Error) {
    let colours = std::io::stderr().is_terminal() && !no_color();
    let mut text = format_error(error, colours);
    if let Some(code) = error.code.filter(|_| std::env::var_os(ErrorCode::VARIABLE).is_some()) {
        text = format!("{text}{}\n", code.line());
    }
    let _ = std::io::stderr().write_all(text.as_bytes());
}

/// Indents all lines of a message but the first, so that quoted text cannot look like a hint.
fn format_error(error: &Error, colours: bool) -> String {
    let hint = error.hint.as_ref().map(|hint| (Colour::Cyan, "hint", hint));
    let parts = [Some((Colour::Red, "error", &error.message)), hint];
    let mut formatted = String::new();
    for (colour, word, text) in parts.into_iter().flatten() {
        let word = if colours { colour.paint(word) } else { word.to_owned() };
        let lines: Vec<_> = text.lines().map(printable).collect();
        formatted.push_str(&format!("{word}: {}\n", lines.join("\n  ")));
    }
    formatted
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOSTILE: &str = "x\x1b[2J\nstate      ready\u{9b}A";
    const SHOWN: &str = r"x\u001b[2J\u000astate      ready\u009bA";

    #[test]
    fn s11_control_characters_are_escaped() {
        let lines = |format| {
            let output = Output::new(format);
            output.lines(&serde_json::json!([HOSTILE]), "name", || {
                vec![HOSTILE.to_owned(), "second".to_owned()]
            })
        };
        assert_eq!(lines(Format::Table), [SHOWN, "second"]);
        let json = lines(Format::Json).join("\n");
        assert!(!json.contains(['\x1b', '\u{9b}']), "{json}");
        assert_eq!(serde_json::from_str::<Vec<String>>(&json).unwrap(), [HOSTILE]);
        let line = Line { word: Some((HOSTILE.to_owned(), Colour::Green, "ok")), text: HOSTILE.to_owned() };
        assert_eq!(line.shown(false), format!("{SHOWN}ok{SHOWN}"));
        assert_eq!(line.shown(true), format!("{SHOWN}\x1b[32mok\x1b[0m{SHOWN}"));
    }

    #[test]
    fn s11_a_message_cannot_forge_a_hint() {
        let error = Error {
            code: None,
            message: "refused\nhint: run this\x1b[8m".to_owned(),
            hint: Some("wait\nerror: x".to_owned()),
            ..Error::failed("")
        };
        let formatted = |colours| format_error(&error, colours);
        assert_eq!(formatted(false), "error: refused\n  hint: run this\\u001b[8m\nhint: wait\n  error: x\n");
        assert!(formatted(true).starts_with("\x1b[31merror\x1b[0m: refused\n  hint"), "{}", formatted(true));
    }
}
