//! Generates `docs/reference/metrics.md`.

use std::fmt::Write as _;

use super::families::FAMILIES;
use crate::reference::sentences;

const INTRODUCTION: &str = "\
# Metrics

The agent serves metrics in OpenMetrics format, for Prometheus and compatible systems, at `http.listen`:

```sh
curl http://127.0.0.1:9479/metrics
```

`warren metrics` prints them too. [Operations](../operations.md#monitoring) says which ones to alert on.

| metric | type | |
|---|---|---|
";

pub(crate) fn page() -> String {
    let mut page = INTRODUCTION.to_owned();
    for family in FAMILIES {
        let labels = family.labels.join(", ");
        let labels = if labels.is_empty() { labels } else { format!("{{{labels}}}") };
        let kind = format!("{:?}", family.kind).to_lowercase();
        let help = sentences([family.help.to_owned()]);
        let _ = writeln!(page, "| `warren_{}{labels}` | {kind} | {help} |", family.name);
    }
    page
}
