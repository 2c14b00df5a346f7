//! The text of a scenario file, and the mistakes in it.

use std::fmt::Display;
use std::fs::File;
use std::io::Read as _;
use std::ops::Range;
use std::path::Path;

use anyhow::{Context as _, anyhow, ensure};
use serde::de::DeserializeOwned;

const BYTES_MAX: u64 = 1 << 20;
/// How much of a line or a message an error shows, in characters.
const SHOWN_MAX: usize = 300;

/// A scenario file.
pub struct Source {
    /// Its path, or the name of a built-in scenario.
    pub name: String,
    /// Its content.
    pub text: String,
}

/// What is wrong at one place in a file.
#[derive(Debug)]
pub struct Mistake {
    span: Range<usize>,
    what: String,
    hint: String,
}

impl Mistake {
    /// A mistake in these bytes of the file.
    pub fn new(span: Range<usize>, what: impl Display, hint: impl Display) -> Mistake {
        Mistake { span, what: what.to_string(), hint: hint.to_string() }
    }
}

impl Source {
    /// Reads a file.
    pub fn read(path: &Path) -> anyhow::Result<Source> {
        let name = path.display().to_string();
        let mut bytes = Vec::new();
        File::open(path)
            .and_then(|file| file.take(BYTES_MAX + 1).read_to_end(&mut bytes))
            .with_context(|| format!("cannot read {name}"))?;
        ensure!(bytes.len() as u64 <= BYTES_MAX, "{name} is larger than 1 MB, the limit for a scenario");

        let text =
            String::from_utf8(bytes).map_err(|_| anyhow!("{name} is not UTF-8\nhint: save it as UTF-8"))?;
        Ok(Source { name, text })
    }

    /// Parses the TOML.
    pub fn parse<T: DeserializeOwned>(&self) -> Result<T, Mistake> {
        toml::from_str(&self.text).map_err(|error| {
            let hint = match error.message() {
                "duplicate key" => r#"write each key once; several events at one time are a list: 30s = ["kill a-1", "kill b-1"]"#,
                message if message.starts_with("unknown") || message.starts_with("missing") => {
                    "check the spelling; `warren-sim --print zone-outage` shows a whole file"
                }
                "invalid type: map, expected a sequence" => "each expectation begins with [[expect]], in double brackets",
                _ => r#"texts and times need quotes, as in "30s"; `warren-sim --print zone-outage` shows a whole file"#,
            };
            Mistake::new(error.span().unwrap_or_default(), error.message(), hint)
        })
    }

    /// The error for a mistake, with its line.
    pub fn explain(&self, mistake: &Mistake) -> anyhow::Error {
        let index = self.text.bytes().take(mistake.span.start).filter(|byte| *byte == b'\n').count();
        let line = printable(self.text.lines().nth(index).unwrap_or_default().trim());
        anyhow!(
            "{}:{}: {}\n    {line}\nhint: {}",
            self.name,
            index + 1,
            printable(&mistake.what),
            printable(&mistake.hint)
        )
    }
}

/// Text from a file, short and safe for a terminal.
pub fn printable(text: &str) -> String {
    text.chars().take(SHOWN_MAX).map(|letter| if letter.is_control() { ' ' } else { letter }).collect()
}
