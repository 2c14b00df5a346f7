//! Small pieces of HTML. Pure.

use std::fmt::Display;

use node_state::text::printable;

/// A health level. Each value has a symbol, so that nothing depends on colour alone.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Tone {
    Bad,
    Warn,
    Ok,
}

impl Tone {
    pub(super) fn class(self) -> &'static str {
        match self {
            Tone::Bad => "bad",
            Tone::Warn => "warn",
            Tone::Ok => "ok",
        }
    }

    pub(super) fn symbol(self) -> char {
        match self {
            Tone::Bad => '✕',
            Tone::Warn => '▲',
            Tone::Ok => '✓',
        }
    }

    /// The symbol, followed by `text`.
    pub(super) fn mark(self, text: impl Display) -> String {
        format!(
            "<span class='mark {}' aria-hidden=true>{}</span> {}",
            self.class(),
            self.symbol(),
            escape(text)
        )
    }

    pub(super) fn badge(self, text: impl Display) -> String {
        format!("<span class='badge {}'>{}</span>", self.class(), self.mark(text))
    }
}

/// Escapes text for use in an HTML element or a quoted attribute.
pub(super) fn escape(text: impl Display) -> String {
    let text = printable(&text.to_string()).replace('&', "&amp;");
    text.replace('<', "&lt;").replace('>', "&gt;").replace('"', "&quot;").replace('\'', "&#39;")
}

/// Escapes a message, and renders text between backticks as code.
pub(super) fn prose(text: &str) -> String {
    let parts = text.split('`').map(escape).enumerate();
    parts.map(|(i, part)| if i % 2 == 1 { format!("<code>{part}</code>") } else { part }).collect()
}

/// A card. `title` is text; `beside` and `body` are markup.
pub(super) fn section(id: &str, title: &str, beside: &str, body: &str) -> String {
    let title = escape(title);
    format!(
        "<section id={id} aria-label='{title}'><div class=head><h2>{title}</h2>{beside}</div>{body}</section>"
    )
}

/// A table. `rows` is markup.
pub(super) fn table(class: &str, heads: &[&str], rows: &str) -> String {
    let heads: String = heads.iter().map(|head| format!("<th scope=col>{head}")).collect();
    format!("<table class={class}><thead><tr>{heads}<tbody>{rows}</table>")
}

/// Formats a number with one decimal place if it is between 0 and 10, and with none otherwise.
pub(super) fn number(value: f64) -> String {
    format!("{value:.*}", usize::from(value > 0.0 && value < 9.95))
}
