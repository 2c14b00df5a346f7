//! Traefik's constraints, such as ``Label(`warren.host`,`a`) && !LabelRegex(`zone`,`^lan`)``. Pure.

use std::collections::BTreeMap;

use regex_lite::{Regex, RegexBuilder};

/// Any container can have such an option, so the work and the depth of the recursion are limited.
const TEXT_BYTES_MAX: usize = 4096;
const DEPTH_MAX: usize = 32;
const PATTERN_BYTES_MAX: usize = 16 * 1024;

/// Which containers a proxy uses.
pub(in crate::catalog) enum Constraint {
    Label { key: String, value: String },
    LabelRegex { key: String, pattern: Regex },
    Not(Box<Constraint>),
    All(Vec<Constraint>),
    Any(Vec<Constraint>),
}

impl Constraint {
    /// None if the text is not understood.
    pub(in crate::catalog) fn parse(text: &str) -> Option<Constraint> {
        if text.is_empty() {
            return Some(Constraint::All(Vec::new()));
        }
        if text.len() > TEXT_BYTES_MAX {
            return None;
        }

        let mut parser = ConstraintParser { rest: text };
        let constraint = parser.disjunction(0)?;
        parser.rest.trim().is_empty().then_some(constraint)
    }

    /// As in Traefik, a missing label is empty.
    pub(in crate::catalog) fn admits(&self, labels: &BTreeMap<&str, &str>) -> bool {
        match self {
            Constraint::Label { key, value } => labels.get(key.as_str()).unwrap_or(&"") == value,
            Constraint::LabelRegex { key, pattern } => {
                pattern.is_match(labels.get(key.as_str()).unwrap_or(&""))
            }
            Constraint::Not(inner) => !inner.admits(labels),
            Constraint::All(parts) => parts.iter().all(|part| part.admits(labels)),
            Constraint::Any(parts) => parts.iter().any(|part| part.admits(labels)),
        }
    }
}

struct ConstraintParser<'a> {
    rest: &'a str,
}

impl ConstraintParser<'_> {
    fn disjunction(&mut self, depth: usize) -> Option<Constraint> {
        let mut parts = vec![self.conjunction(depth)?];
        while self.take("||").is_some() {
            parts.push(self.conjunction(depth)?);
        }
        Some(Constraint::Any(parts))
    }

    fn conjunction(&mut self, depth: usize) -> Option<Constraint> {
        let mut parts = vec![self.operand(depth)?];
        while self.take("&&").is_some() {
            parts.push(self.operand(depth)?);
        }
        Some(Constraint::All(parts))
    }

    fn operand(&mut self, depth: usize) -> Option<Constraint> {
        if depth > DEPTH_MAX {
            return None;
        }
        if self.take("!").is_some() {
            return Some(Constraint::Not(Box::new(self.operand(depth + 1)?)));
        }
        if self.take("(").is_some() {
            let inner = self.disjunction(depth + 1)?;
            self.take(")")?;
            return Some(inner);
        }
        self.call()
    }

    fn call(&mut self) -> Option<Constraint> {
        self.take("Label")?;
        let is_regex = self.take("Regex").is_some();
        self.take("(")?;
        let key = self.string()?;
        self.take(",")?;
        let value = self.string()?;
        self.take(")")?;

        if !is_regex {
            return Some(Constraint::Label { key, value });
        }
        let pattern = RegexBuilder::new(&value).size_limit(PATTERN_BYTES_MAX).build().ok()?;
        Some(Constraint::LabelRegex { key, pattern })
    }

    /// A string of Go. Between double quotes, its common escapes are those of JSON.
    fn string(&mut self) -> Option<String> {
        if self.take("`").is_some() {
            let (text, rest) = self.rest.split_once('`')?;
            self.rest = rest;
            return Some(text.to_owned());
        }

        let mut strings = serde_json::Deserializer::from_str(self.rest).into_iter::<String>();
        let text = strings.next()?.ok()?;
        self.rest = &self.rest[strings.byte_offset()..];
        Some(text)
    }

    /// Skips a token. None if something else comes next.
    fn take(&mut self, token: &str) -> Option<()> {
        self.rest = self.rest.trim_start().strip_prefix(token)?;
        Some(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn constraints_have_the_syntax_of_go() {
        let labels = BTreeMap::from([("host", "a.1")]);
        for (text, expected) in [
            ("", Some(true)),
            ("Label(`host`,`a.1`)", Some(true)),
            ("Label(`host`,`a`)", Some(false)),
            (" ! Label( \"zone\" , `` )\n", Some(false)),
            (r#"LabelRegex("host", "^a\\.")"#, Some(true)),
            ("Label(`x`,``) || Label(`x`,`y`) && Label(`x`,`y`)", Some(true)),
            ("(Label(`x`,``) || Label(`x`,`y`)) && Label(`x`,`y`)", Some(false)),
            ("Label(`x`,``))", None),
            ("LabelRegex(`x`,`(a{999}){999}`)", None),
            (&"(".repeat(4000), None),
        ] {
            assert_eq!(Constraint::parse(text).map(|parsed| parsed.admits(&labels)), expected, "{text}");
        }
    }
}
