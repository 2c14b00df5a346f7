//! Prometheus's text format, which is older than OpenMetrics, and the only one that `promtool` reads. Pure.

/// Rewrites OpenMetrics. The older format describes a counter by its name with `_total`; the samples are the same.
pub fn from_openmetrics(text: &str) -> String {
    let mut rewritten = String::with_capacity(text.len());
    let mut lines = text.split_inclusive('\n').peekable();
    while let Some(line) = lines.next() {
        let counter = lines.peek().and_then(|next| next.strip_prefix("# TYPE ")?.strip_suffix(" counter\n"));
        if let Some(name) = counter {
            rewritten += &line.replacen(name, &format!("{name}_total"), 1);
            rewritten += &format!("# TYPE {name}_total counter\n");
            lines.next();
        } else {
            rewritten += line;
        }
    }
    rewritten
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_description_of_a_counter_is_rewritten() {
        let rest = "a_total 1\n# HELP b Of b.\n# TYPE b gauge\nb 2\n# EOF\n";
        let text = format!("# HELP a Of a.\n# TYPE a counter\n{rest}");
        assert_eq!(from_openmetrics(&text), format!("# HELP a_total Of a.\n# TYPE a_total counter\n{rest}"));
    }
}
