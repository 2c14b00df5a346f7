//! Text in the Markdown of the reference pages.

/// Adds the final full stop that help texts omit.
pub fn sentences(parts: impl IntoIterator<Item = String>) -> String {
    let parts = parts.into_iter().filter(|part| !part.is_empty());
    let ended = parts.map(|part| if part.ends_with(['.', '!', '?', ':']) { part } else { part + "." });
    ended.collect::<Vec<_>>().join(" ")
}

/// Formats text for a table cell.
pub fn cell(text: &str) -> String {
    escaped(&text.split_whitespace().collect::<Vec<_>>().join(" ")).replace('|', "\\|")
}

/// Escapes text outside backticks that Markdown would parse as HTML.
pub fn escaped(text: &str) -> String {
    let parts = text.split('`').enumerate();
    let parts = parts.map(|(n, part)| if n % 2 == 0 { part.replace('<', "\\<") } else { part.to_owned() });
    parts.collect::<Vec<_>>().join("`")
}
