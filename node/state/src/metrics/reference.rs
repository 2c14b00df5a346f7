//! Generates `docs/reference/metrics.md`.

use std::fmt::Write as _;

use super::families::FAMILIES;
use crate::text::deprecated;
use crate::text::markdown::sentences;

const INTRODUCTION: &str = "\
# Metrics

The agent serves metrics in OpenMetrics format, for Prometheus and compatible systems, at `http.listen`:

```sh
curl http://127.0.0.1:9479/metrics
```

`warren metrics` prints them too. The [monitoring guide](../guides/monitoring.md) has alert rules.

`promtool check metrics` reads only Prometheus's older text format. For that, run `warren metrics --prometheus`, or send
`Accept: text/plain; version=0.0.4`.

| metric | type | |
|---|---|---|
";

pub fn page() -> String {
    let mut page = INTRODUCTION.to_owned();
    for family in FAMILIES {
        let labels = family.labels.join(", ");
        let labels = if labels.is_empty() { labels } else { format!("{{{labels}}}") };
        let kind = format!("{:?}", family.kind).to_lowercase();
        let help = sentences([family.help.to_owned()]);
        let _ = writeln!(page, "| `warren_{}{labels}` | {kind} | {help} |", family.name);
    }
    page +=
        "\n## Deprecated\n\nThese names of release 0.1.0 are served too.\n\n| metric | use |\n|---|---|\n";
    for (new, old) in deprecated::METRICS {
        let family = FAMILIES.iter().find(|family| family.name == new).expect("a current metric");
        let labels = if family.labels.is_empty() {
            String::new()
        } else {
            format!("{{{}}}", family.labels.join(", "))
        };
        let _ = writeln!(page, "| `warren_{old}{labels}` | `warren_{new}` |");
    }
    for (metric, new, old) in deprecated::LABELS {
        let _ = writeln!(page, "| `warren_{metric}{{{old}}}` | the label `{new}` |");
    }
    page
}
