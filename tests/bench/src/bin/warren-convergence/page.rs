//! The HTML convergence report.

use serde_json::Value;
use simulation::report::chart::{Axis, Chart, LineStyle, Scale, Series};
use simulation::report::{Page, human_bytes, human_ms};

use super::change::{self, TrackedChange};
use super::model::{MODELS, Model};
use super::networkdb::{self, is_faster};
use super::samples::SampleSet;
use super::statistics::percentile;
use super::targets::RegionResult;

/// Number of hosts in the charts.
const HOSTS: usize = 25;

const SHARE: Axis = Axis { label: "% of runs", scale: Scale::Linear, number: |share| format!("{share:.0}") };
const TIME: Axis = Axis { label: "time to reach all hosts (log scale)", scale: Scale::Log, number: human_ms };

/// Creates the report.
///
/// # Errors
/// NetworkDB's file is invalid.
pub fn page(samples: &SampleSet, regions: &[RegionResult], command: &str) -> anyhow::Result<Page> {
    let mut page = Page::new("How fast a change reaches all hosts", command);
    let taken: Vec<TrackedChange> = change::ALL.into_iter().filter(|p| samples.has(*p)).collect();
    page.headlines(&headlines(samples, &taken, regions)?);
    page.section(
        "Changes in a region of 25 hosts",
        "Each curve shows the share of runs in which the change reached all hosts within a given time. All times are virtual. NetworkDB \
         was measured with zero-delay links, and warren with the same links and with delays of 0.3 to 1.5 ms. Times below \
         1 ms are drawn at 1 ms.",
    );
    page.charts(taken.iter().map(|change| curves(samples, *change)).collect::<anyhow::Result<Vec<_>>>()?);
    page.section(
        "From 2 to 25 hosts",
        "The 90th percentile of all runs. NetworkDB needs more gossip rounds in larger regions. With eager push, a change reaches \
         all hosts in two or three hops.",
    );
    page.charts(
        taken
            .iter()
            .filter(|change| change.sizes().len() > 3)
            .map(|change| growth(samples, *change))
            .collect::<anyhow::Result<Vec<_>>>()?,
    );
    rows(&mut page, samples, &taken)?;
    if !regions.is_empty() {
        large(&mut page, regions);
    }
    Ok(page)
}

fn headlines(
    samples: &SampleSet,
    taken: &[TrackedChange],
    regions: &[RegionResult],
) -> anyhow::Result<Vec<(String, String)>> {
    let mut headlines = Vec::new();
    for &change in taken
        .iter()
        .filter(|change| matches!(change, TrackedChange::CreateEntry | TrackedChange::CreateEntryUnderChurn))
    {
        let [ours, metro] =
            [MODELS[0], MODELS[1]].map(|model| percentile(&samples.row(change, HOSTS, model), 90));
        let peer = percentile(&networkdb::row(change, HOSTS)?, 90);
        let text = format!(
            "{}, 25 hosts, 90 % of runs; {} over links of 0.3–1.5 ms; NetworkDB {}",
            change.name(),
            human_ms(metro),
            human_ms(peer)
        );
        headlines.push((human_ms(ours), text));
    }
    let (mut faster, mut all) = (0, 0);
    for &change in taken {
        for &nodes in change.sizes() {
            all += 1;
            faster += usize::from(is_faster(
                &samples.row(change, nodes, MODELS[0]),
                &networkdb::row(change, nodes)?,
            ));
        }
    }
    headlines.push((
        format!("{faster} of {all}"),
        "measurements in which warren is faster than NetworkDB, or both take 0 ms".into(),
    ));
    if let Some(largest) = regions.iter().filter(|region| region.eager_push).max_by_key(|region| region.hosts)
    {
        let at = |metric, which: &str| {
            largest.metric(metric).and_then(|result| result[which].as_f64()).unwrap_or(f64::NAN)
        };
        let found = human_ms(at("dead host removed from DNS", "p50"));
        headlines
            .push((found, format!("until a dead host is removed from DNS, {} hosts, median", largest.hosts)));
        let traffic = human_bytes(at("traffic of an idle host", "p50"));
        headlines.push((
            format!("{traffic}/s"),
            format!("sent by each of {} idle hosts, excluding QUIC overhead", largest.hosts),
        ));
    }
    Ok(headlines)
}

fn curves(samples: &SampleSet, change: TrackedChange) -> anyhow::Result<Chart> {
    let ours = |model: Model| samples.row(change, HOSTS, model);
    let gossip_only = Model { eager_push: false, ..MODELS[0] };
    let series = vec![
        Series::distribution("NetworkDB", LineStyle::Peer, &networkdb::row(change, HOSTS)?),
        Series::distribution("no eager push", LineStyle::Baseline, &ours(gossip_only)),
        Series::distribution("warren, 0.3–1.5 ms", LineStyle::Alternative, &ours(MODELS[1])),
        Series::distribution("warren", LineStyle::Main, &ours(MODELS[0])),
    ];
    Ok(Chart { title: format!("{}: {}", change.name(), change.about()), x: TIME, y: SHARE, series })
}

fn growth(samples: &SampleSet, change: TrackedChange) -> anyhow::Result<Chart> {
    let line = |name, style, at: &dyn Fn(usize) -> anyhow::Result<Vec<f64>>| {
        let points = change.sizes().iter().map(|&nodes| Ok((nodes as f64, percentile(&at(nodes)?, 90))));
        Ok::<_, anyhow::Error>(Series::line(name, style, points.collect::<anyhow::Result<Vec<_>>>()?))
    };
    let ours = |model: Model| move |nodes| Ok(samples.row(change, nodes, model));
    let gossip_only = Model { eager_push: false, ..MODELS[0] };
    let series = vec![
        line("NetworkDB", LineStyle::Peer, &|nodes| networkdb::row(change, nodes))?,
        line("no eager push", LineStyle::Baseline, &ours(gossip_only))?,
        line("warren, 0.3–1.5 ms", LineStyle::Alternative, &ours(MODELS[1]))?,
        line("warren", LineStyle::Main, &ours(MODELS[0]))?,
    ];
    let x = Axis { label: "hosts", scale: Scale::Linear, number: |hosts| format!("{hosts:.0}") };
    let y = Axis { label: "90th percentile", scale: Scale::Log, number: human_ms };
    Ok(Chart { title: change.name().to_owned(), x, y, series })
}

fn rows(page: &mut Page, samples: &SampleSet, taken: &[TrackedChange]) -> anyhow::Result<()> {
    page.section(
        "All measurements",
        "p50 / p90 / max. Bytes: the average sent per host while the change spread, excluding QUIC overhead.",
    );
    let columns = [
        "change",
        "hosts",
        "NetworkDB",
        "warren",
        "warren, 0.3–1.5 ms",
        "no eager push",
        "bytes per host",
        "bytes, no eager push",
        "",
    ];
    let three = |row: &[f64]| [50, 90, 100].map(|at| human_ms(percentile(row, at))).join(" / ");
    let gossip_only = Model { eager_push: false, ..MODELS[0] };
    let mut lines = Vec::new();
    for &change in taken {
        for &nodes in change.sizes() {
            let [ours, metro, plain] =
                [MODELS[0], MODELS[1], gossip_only].map(|model| samples.row(change, nodes, model));
            let bytes = |model| human_bytes(samples.bytes_per_host(change, nodes, model));
            let peer = networkdb::row(change, nodes)?;
            lines.push(vec![
                change.name().to_owned(),
                nodes.to_string(),
                three(&peer),
                three(&ours),
                three(&metro),
                three(&plain),
                bytes(MODELS[0]),
                bytes(gossip_only),
                if is_faster(&ours, &peer) { "✓".into() } else { "slower".to_owned() },
            ]);
        }
    }
    page.table(&columns, lines);
    Ok(())
}

/// The charts of each large region: title, label and metrics.
const CHARTS: [(&str, &str, &[&str]); 2] = [
    (
        "time for a new member to reach other hosts",
        "% of hosts",
        &["write", "write, 10 % loss repaired after 30 ms", "write, 10 % loss"],
    ),
    ("time to remove a crashed host from DNS", "% of hosts", &["dead host removed from DNS"]),
];

fn large(page: &mut Page, regions: &[RegionResult]) {
    page.section(
        "Larger regions",
        "5 members per host, 1 Gbit/s links with 0.3 to 1.5 ms delay, gossip every 500 ms (1 s above 500 hosts). Each curve \
         shows the share of hosts that received a change within a given time.",
    );
    let mut charts = Vec::new();
    for region in regions {
        let how = if region.eager_push { "" } else { ", no eager push" };
        for (title, label, metrics) in CHARTS {
            let styles = [LineStyle::Main, LineStyle::Alternative, LineStyle::Bad];
            let drawn = metrics.iter().zip(styles).filter_map(|(metric, style)| {
                let name =
                    metric.trim_start_matches("write, ").replace(" repaired after 30 ms", ", repaired");
                Some(Series::distribution(name, style, &values(region.metric(metric)?)))
            });
            let (series, y) = (drawn.collect(), Axis { label, ..SHARE });
            let x = Axis { label: "elapsed time (log scale)", ..TIME };
            charts.push(Chart { title: format!("{} hosts{how}: {title}", region.hosts), x, y, series });
        }
    }
    page.charts(charts);
    let lines = regions.iter().flat_map(|region| {
        region.metrics.iter().map(|metric| {
            let unit = metric["unit"].as_str().unwrap_or_default();
            let at = |which: &str| match (metric[which].as_f64().unwrap_or(f64::NAN), unit) {
                (value, "ms") => human_ms(value),
                (value, "B/s") => format!("{}/s", human_bytes(value)),
                (value, "s") => format!("{value:.1} s"),
                (value, unit) => format!("{value:.0} {unit}"),
            };
            let how = if region.eager_push { "" } else { ", no eager push" };
            vec![
                format!("{} hosts{how}", region.hosts),
                metric["metric"].as_str().unwrap_or_default().to_owned(),
                at("p50"),
                at("p99"),
                at("max"),
            ]
        })
    });
    page.table(&["region", "metric", "p50", "p99", "max"], lines.collect::<Vec<_>>());
}

fn values(metric: &Value) -> Vec<f64> {
    metric["quantiles"].as_array().into_iter().flatten().filter_map(Value::as_f64).collect()
}
