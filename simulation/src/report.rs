//! HTML reports: a single file with charts as inline SVG.

pub mod chart;
pub mod lanes;
mod style;

use std::fmt::Write as _;
use std::fs;
use std::path::Path;

use anyhow::Context as _;
use percent_encoding::{NON_ALPHANUMERIC, percent_encode};

use crate::trace::Fingerprint;

/// The commit that this program was built from.
pub const COMMIT: &str = env!("SIMULATION_COMMIT");

/// A longer cell of a table may wrap.
const PROSE_BYTES_MIN: usize = 60;

/// A hash of this program. A seed gives the same run only with the same binary.
pub fn binary_hash() -> String {
    let bytes = std::env::current_exe().and_then(fs::read);
    bytes.map_or("unknown".into(), |bytes| {
        let mut hash = Fingerprint::default();
        hash.add(&bytes);
        format!("{:016x}", hash.0)
    })
}

/// An HTML report.
pub struct Page {
    title: String,
    body: String,
}

impl Page {
    /// Creates a report with a title and the command that reproduces the run.
    pub fn new(title: &str, command: &str) -> Page {
        let mut body = format!("<h1>{}</h1>\n<p class=\"how\">", escape(title));
        for (name, value) in [("command", command), ("commit", COMMIT), ("binary", &binary_hash())] {
            let _ = write!(body, "{name} <code>{}</code> ", escape(value));
        }
        body.push_str("</p>\n");
        Page { title: title.to_owned(), body }
    }

    /// Adds the most important figures in large type, each with a label.
    pub fn headlines(&mut self, headlines: &[(String, String)]) {
        self.body.push_str("<div class=\"headlines\">");
        for (figure, label) in headlines {
            let _ = write!(self.body, "<div><b>{}</b><span>{}</span></div>", escape(figure), escape(label));
        }
        self.body.push_str("</div>\n");
    }

    /// Starts a section with an introduction.
    pub fn section(&mut self, heading: &str, text: &str) {
        let _ = write!(self.body, "<h2>{}</h2>\n<p>{}</p>\n", escape(heading), escape(text));
    }

    /// Adds a link to a file in the same directory.
    pub fn link(&mut self, text: &str, file: &Path) {
        let target =
            percent_encode(file.file_name().unwrap_or_default().as_encoded_bytes(), NON_ALPHANUMERIC);
        let _ = writeln!(self.body, "<p><a href=\"{target}\">{}</a></p>", escape(text));
    }

    /// Adds an error.
    pub fn error(&mut self, text: &str) {
        let _ = writeln!(self.body, "<pre class=\"error\">{}</pre>", escape(text));
    }

    /// Adds charts next to each other.
    pub fn charts(&mut self, charts: impl IntoIterator<Item = chart::Chart>) {
        self.body.push_str("<div class=\"charts\">");
        for chart in charts {
            self.body.push_str(&chart.svg());
        }
        self.body.push_str("</div>\n");
    }

    /// Adds rows of bars.
    pub fn lanes(&mut self, lanes: &lanes::Lanes) {
        self.body.push_str(&lanes.html());
    }

    /// Adds a table. Cells that start with a digit are aligned as numbers.
    pub fn table(&mut self, columns: &[&str], rows: impl IntoIterator<Item = Vec<String>>) {
        self.body.push_str("<table><thead><tr>");
        for column in columns {
            let _ = write!(self.body, "<th>{}</th>", escape(column));
        }
        self.body.push_str("</tr></thead><tbody>\n");
        for row in rows {
            self.body.push_str("<tr>");
            for cell in row {
                let class = if cell.len() > PROSE_BYTES_MIN {
                    " class=\"prose\""
                } else if cell.starts_with(|c: char| c.is_ascii_digit()) {
                    " class=\"number\""
                } else {
                    ""
                };
                let _ = write!(self.body, "<td{class}>{}</td>", escape(&cell));
            }
            self.body.push_str("</tr>\n");
        }
        self.body.push_str("</tbody></table>\n");
    }

    /// Adds a list of events with a filter.
    pub fn timeline(&mut self, events: &[String]) {
        self.body.push_str(style::FILTER);
        self.body.push_str("<ol class=\"timeline\">\n");
        for event in events {
            let (at, text) = event.trim().split_once(" s  ").unwrap_or(("", event));
            let _ = writeln!(
                self.body,
                "<li class=\"{}\"><time>{}</time>{}</li>",
                kind(text),
                escape(at.trim()),
                escape(text)
            );
        }
        self.body.push_str("</ol>\n");
    }

    /// Writes the report.
    ///
    /// # Errors
    /// The file cannot be written.
    pub fn write(&self, file: &Path) -> anyhow::Result<()> {
        let Page { title, body } = self;
        let page = format!(
            "<!doctype html>\n<html lang=\"en\">\n<meta charset=\"utf-8\">\n<title>{}</title>\n<style>{}</style>\n\
             <main>\n{body}</main>\n<script>{}</script>\n</html>\n",
            escape(title),
            style::CSS,
            style::SCRIPT
        );
        fs::write(file, page).with_context(|| format!("cannot write {}", file.display()))
    }
}

/// The CSS class of an event.
fn kind(event: &str) -> &'static str {
    let has = |words: &[&str]| words.iter().any(|word| event.contains(word));
    if has(&["operation ", "crash", "reboots", "stops", "destroyed", " starts"]) {
        "operation"
    } else if has(&[" sees "]) {
        "view"
    } else {
        "other"
    }
}

/// Escapes text for HTML.
pub fn escape(text: &str) -> String {
    text.replace('&', "&amp;").replace('<', "&lt;").replace('>', "&gt;").replace('"', "&quot;")
}

/// Formats a number of bytes.
pub fn human_bytes(bytes: f64) -> String {
    match bytes {
        bytes if bytes >= 1e6 => format!("{:.1} MB", bytes / 1e6),
        bytes if bytes >= 1e4 => format!("{:.0} kB", bytes / 1e3),
        bytes if bytes >= 1e3 => format!("{:.1} kB", bytes / 1e3),
        bytes => format!("{bytes:.0} B"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_report_escapes_text_and_loads_nothing() {
        let mut page = Page::new("<seed> & all", "simulation --seed 1");
        page.table(&["a"], [vec!["<b>".to_owned()]]);
        page.timeline(&["    1.000000 s  host-1 <crashes>".to_owned()]);
        let file = tempfile::NamedTempFile::new().unwrap();
        page.write(file.path()).unwrap();
        let text = fs::read_to_string(file.path()).unwrap();
        for outside in ["http://", "https://", "src=", "@import", "url("] {
            assert!(!text.replace("http://www.w3.org/2000/svg", "").contains(outside), "{outside}");
        }
        for shown in ["&lt;seed&gt; &amp; all", "&lt;b&gt;", "<time>1.000000</time>host-1 &lt;crashes&gt;"] {
            assert!(text.contains(shown), "{shown}");
        }
    }

    #[test]
    fn figures_have_readable_units() {
        assert_eq!([12.0, 2345.0, 24_200.0, 3e6].map(human_bytes), ["12 B", "2.3 kB", "24 kB", "3.0 MB"]);
    }
}
