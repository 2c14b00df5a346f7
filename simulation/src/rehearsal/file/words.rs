//! Reads the values in a file that TOML has no type for: times, shares, hosts and apps.

use std::fmt::Display;
use std::ops::{Range, RangeInclusive};
use std::time::Duration;

use humantime::format_duration;
use toml::{Spanned, Value};

use crate::rehearsal::plan::{HostSet, Plan};
use crate::source::Mistake;

/// A part of a value, and where that value is.
#[derive(Clone)]
pub struct Words {
    pub text: String,
    pub span: Range<usize>,
}

impl Words {
    /// A list counts as its items, with spaces between them.
    pub fn of(value: &Spanned<Value>) -> Words {
        Words { text: text_of(value.get_ref()), span: value.span() }
    }

    pub fn of_key(key: &Spanned<String>) -> Words {
        Words { text: key.get_ref().clone(), span: key.span() }
    }

    pub fn mistake(&self, what: impl Display, hint: impl Display) -> Mistake {
        Mistake::new(self.span.clone(), what, hint)
    }

    pub fn each(&self) -> impl Iterator<Item = Words> {
        let words = self.text.split(|letter: char| letter.is_whitespace() || letter == ',');
        words.filter(|word| !word.is_empty()).map(|word| self.with(word))
    }

    pub fn with(&self, text: &str) -> Words {
        Words { text: text.to_owned(), span: self.span.clone() }
    }

    /// Removes a keyword and all after it, and returns the latter.
    pub fn take_after(&mut self, keyword: &str) -> Option<Words> {
        let spaced = format!(" {} ", self.text);
        let (before, after) = spaced.split_once(&format!(" {keyword} "))?;
        self.text = before.trim().to_owned();
        Some(self.with(after.trim()))
    }

    pub fn time(&self, range: RangeInclusive<Duration>) -> Result<Duration, Mistake> {
        let Ok(time) = humantime::parse_duration(&self.text) else {
            return Err(self.mistake(
                format!("{:?} is not a time", self.text),
                r#"write it as "500ms", "30s" or "2m30s""#,
            ));
        };
        if !range.contains(&time) {
            let hint =
                format!("use {} to {}", format_duration(*range.start()), format_duration(*range.end()));
            return Err(self.mistake(format!("{} is out of range", self.text), hint));
        }
        Ok(time)
    }

    pub fn share(&self) -> Result<f64, Mistake> {
        let percent = self.text.strip_suffix('%').and_then(|number| number.trim().parse::<f64>().ok());
        match percent.filter(|percent| (0.0..=100.0).contains(percent)) {
            Some(percent) => Ok(percent / 100.0),
            None => Err(self
                .mistake(format!("{:?} is not a share", self.text), r#"write it as "5%", from 0% to 100%"#)),
        }
    }

    pub fn hosts(&self, plan: &Plan) -> Result<HostSet, Mistake> {
        let mut hosts = HostSet::new();
        for Words { text, .. } in self.each() {
            let mut named = plan.all_hosts();
            named.retain(|host| {
                ["all", &plan.hosts[*host].zone, plan.hosts[*host].id.as_str()].contains(&&*text)
            });
            if named.is_empty() && self.with(&text).app(plan).is_ok() {
                let hint = format!("`crash {text}` stops its containers; here, {}", hosts_hint(plan));
                return Err(self.mistake(format!("{text} is an app, and not a zone or host"), hint));
            }
            if named.is_empty() {
                return Err(self.mistake(format!("there is no zone or host {text:?}"), hosts_hint(plan)));
            }
            hosts.extend(named);
        }

        if hosts.is_empty() {
            return Err(self.mistake("the hosts are missing", hosts_hint(plan)));
        }
        Ok(hosts)
    }

    pub fn app(&self, plan: &Plan) -> Result<usize, Mistake> {
        let names = Vec::from_iter(plan.apps.iter().map(|app| app.name.as_str()));
        names.iter().position(|name| *name == self.text).ok_or_else(|| {
            self.mistake(
                format!("there is no app {:?}", self.text),
                format!("the apps are {}", names.join(", ")),
            )
        })
    }
}

fn text_of(value: &Value) -> String {
    match value {
        Value::String(text) => text.trim().to_owned(),
        Value::Array(items) => Vec::from_iter(items.iter().map(text_of)).join(" "),
        other => other.to_string(),
    }
}

fn hosts_hint(plan: &Plan) -> String {
    let mut zones = Vec::new();
    for hosts in plan.hosts.chunk_by(|one, other| one.zone == other.zone) {
        match hosts {
            [first, .., last] => zones.push(format!("{} ({} to {})", first.zone, first.id, last.id)),
            _ => zones.push(format!("{} ({})", hosts[0].zone, hosts[0].id)),
        }
    }
    format!("write all, or some of these zones and hosts: {}", zones.join(", "))
}
