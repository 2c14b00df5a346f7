//! Reads and checks the file of a rehearsal.

mod timeline;
mod words;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use gossip::id::{HostId, Name};
use humantime::format_duration;
use serde::Deserialize;
use toml::{Spanned, Value};

use self::words::Words;
use super::plan::{Action, App, Bound, Cache, Event, Expectation, HostSet, Plan, PlannedHost};
use crate::source::{Mistake, Source, printable};

const HOSTS_MAX: usize = 100;
const REPLICAS_MAX: usize = 300;
const EVENTS_MAX: usize = 200;
/// Of all faults together.
const REPETITIONS_MAX: u32 = 5000;
const CALLS_MAX: f64 = 2e6;
pub const DURATION_MAX: Duration = Duration::from_secs(2 * 3600);
/// The shortest fault, timeout, and time between two calls.
const SHORTEST: Duration = Duration::from_millis(100);
const MINUTE: Duration = Duration::from_secs(60);
const SECOND: Duration = Duration::from_secs(1);
/// The round trip within a zone, and the default between zones.
const ROUND_TRIP: Duration = Duration::from_millis(2);
const KEYWORDS: [&str; 5] = ["all", "from", "for", "on", "every"];

type Field = Spanned<Value>;
type Named<T> = BTreeMap<Spanned<String>, T>;

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct RehearsalFile {
    #[serde(default)]
    about: String,
    duration: Option<Field>,
    seeds: Option<Field>,
    zones: Named<ZoneTable>,
    apps: Named<AppTable>,
    #[serde(default)]
    timeline: Named<Field>,
    #[serde(default)]
    expect: Vec<ExpectTable>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, expecting = "a table such as { hosts = 3 }")]
struct ZoneTable {
    hosts: Field,
    #[serde(default)]
    round_trips: Named<Field>,
    #[serde(default)]
    nat: bool,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, expecting = "a table such as { replicas = 2 }")]
struct AppTable {
    replicas: Option<Field>,
    on: Option<Field>,
    #[serde(default)]
    stable_address: bool,
    startup: Option<Field>,
    calls: Option<Field>,
    every: Option<Field>,
    timeout: Option<Field>,
    cache: Option<Cache>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, expecting = "a table that begins with [[expect]]")]
struct ExpectTable {
    app: Field,
    caller: Option<Field>,
    from: Option<Field>,
    max_failed: Option<Field>,
    max_outage: Option<Field>,
}

/// Reads a rehearsal that lasts at least `shortest`.
pub fn parse(source: &Source, shortest: Duration) -> Result<Plan, Mistake> {
    let file: RehearsalFile = source.parse()?;
    let mut plan = Plan { about: printable(&file.about), ..Plan::default() };

    add_hosts(&mut plan, &file.zones)?;
    add_round_trips(&mut plan, &file.zones)?;
    plan.seeds = seeds(&plan, file.seeds.as_ref())?;

    for (name, table) in &file.apps {
        plan.apps.push(app(&plan, name, table)?);
    }
    add_timeline(&mut plan, &file)?;
    plan.duration = plan.duration.max(shortest);
    add_calls(&mut plan, &file.apps)?;

    for table in &file.expect {
        add_expectations(&mut plan, table)?;
    }
    Ok(plan)
}

fn invalid_name(name: &Spanned<String>) -> Mistake {
    let hint = format!(
        "use up to 50 lower-case letters, digits and '-', and none of the words {}",
        KEYWORDS.join(", ")
    );
    Mistake::new(name.span(), format!("{:?} cannot be a name", name.get_ref()), hint)
}

fn check_name(name: &Spanned<String>) -> Result<(), Mistake> {
    let text = name.get_ref().as_str();
    let is_label = text.parse::<Name>().is_ok_and(|label| label.as_str() == text);
    if is_label && text.len() <= 50 && !KEYWORDS.contains(&text) { Ok(()) } else { Err(invalid_name(name)) }
}

/// A number of hosts or replicas, which `before` others precede.
fn count(words: &Words, what: &str, before: usize, limit: usize) -> Result<usize, Mistake> {
    let Some(count) = words.text.parse::<usize>().ok().filter(|count| *count > 0) else {
        return Err(words.mistake(format!("{:?} is not a number of {what}", words.text), "use 1 or more"));
    };
    if count > limit - before {
        let hint = "rehearse a smaller region of the same shape";
        return Err(words.mistake(format!("a rehearsal has at most {limit} {what} in all"), hint));
    }
    Ok(count)
}

fn add_hosts(plan: &mut Plan, zones: &Named<ZoneTable>) -> Result<(), Mistake> {
    for (name, table) in zones {
        check_name(name)?;
        let zone = name.get_ref();
        if plan.hosts.iter().any(|host| host.id.as_str() == zone) {
            return Err(Mistake::new(
                name.span(),
                format!("{zone} is also the name of a host"),
                "rename the zone",
            ));
        }

        for number in 1..=count(&Words::of(&table.hosts), "hosts", plan.hosts.len(), HOSTS_MAX)? {
            let id: HostId = format!("{zone}-{number}").parse().map_err(|_| invalid_name(name))?;
            plan.hosts.push(PlannedHost { id, zone: zone.clone(), is_remote: table.nat });
        }
    }

    if plan.hosts.iter().all(|host| host.is_remote) {
        let span = zones.keys().next().map(Spanned::span).unwrap_or_default();
        return Err(Mistake::new(
            span,
            "no host can be dialled",
            "add a zone without `nat`: cloud = { hosts = 1 }",
        ));
    }
    Ok(())
}

fn add_round_trips(plan: &mut Plan, zones: &Named<ZoneTable>) -> Result<(), Mistake> {
    for (name, table) in zones {
        let here = Words::of_key(name).hosts(plan)?;
        for (other, time) in &table.round_trips {
            let words = Words::of(time);
            let time = words.time(Duration::ZERO..=SECOND)?.max(ROUND_TRIP);
            for b in Words::of_key(other).hosts(plan)? {
                for &a in &here {
                    plan.round_trips.insert((a, b), time);
                    if plan.round_trips.insert((b, a), time).is_some_and(|before| before != time) {
                        return Err(
                            words.mistake("these zones have two round trips", "one zone's entry is enough")
                        );
                    }
                }
            }
        }
    }

    for a in plan.all_hosts() {
        for b in plan.all_hosts() {
            plan.round_trips.entry((a, b)).or_insert(ROUND_TRIP);
        }
    }
    Ok(())
}

/// By default two hosts, in different zones if possible.
fn seeds(plan: &Plan, field: Option<&Field>) -> Result<HostSet, Mistake> {
    let mut dialled = plan.all_hosts();
    dialled.retain(|host| !plan.hosts[*host].is_remote);
    let Some(words) = field.map(Words::of) else {
        let first = plan.place(&dialled, &[]);
        return Ok(first.into_iter().chain(plan.place(&dialled, first.as_slice())).collect());
    };

    let seeds = words.hosts(plan)?;
    if !seeds.is_subset(&dialled) {
        return Err(words.mistake("a seed cannot be behind NAT", "name hosts of a zone without `nat`"));
    }
    Ok(seeds)
}

fn hosts_or_all(plan: &Plan, field: Option<&Field>) -> Result<HostSet, Mistake> {
    field.map_or(Ok(plan.all_hosts()), |field| Words::of(field).hosts(plan))
}

fn time_or(field: Option<&Field>, default: Duration) -> Result<Duration, Mistake> {
    field.map_or(Ok(default), |field| Words::of(field).time(SHORTEST.min(default)..=5 * MINUTE))
}

/// An app without its calls, which need the names of all apps.
fn app(plan: &Plan, name: &Spanned<String>, table: &AppTable) -> Result<App, Mistake> {
    check_name(name)?;
    if table.calls.is_none() && (table.every.is_some() || table.timeout.is_some() || table.cache.is_some()) {
        let hint = "`every`, `timeout` and `cache` belong to the app that makes the calls";
        return Err(Mistake::new(name.span(), format!("{} calls no app", name.get_ref()), hint));
    }

    let allowed = hosts_or_all(plan, table.on.as_ref())?;
    let replicas = table.replicas.as_ref().map_or_else(|| Words::of_key(name).with("1"), Words::of);
    let placed = plan.apps.iter().map(|app| app.hosts.len()).sum();
    let mut hosts = Vec::new();
    for _ in 0..count(&replicas, "replicas", placed, REPLICAS_MAX)? {
        hosts.extend(plan.place(&allowed, &hosts));
    }

    Ok(App {
        name: name.get_ref().clone(),
        hosts,
        allowed,
        has_stable_address: table.stable_address,
        startup: time_or(table.startup.as_ref(), Duration::ZERO)?,
        calls: BTreeSet::new(),
        every: time_or(table.every.as_ref(), SECOND / 2)?,
        timeout: time_or(table.timeout.as_ref(), 5 * SECOND)?,
        cache: table.cache.unwrap_or_default(),
    })
}

fn add_calls(plan: &mut Plan, apps: &Named<AppTable>) -> Result<(), Mistake> {
    let mut total = 0.0;
    for (index, table) in apps.values().enumerate() {
        let Some(words) = table.calls.as_ref().map(Words::of) else { continue };
        plan.apps[index].calls = words.each().map(|name| name.app(plan)).collect::<Result<_, _>>()?;

        let app = &plan.apps[index];
        total +=
            (plan.peak_replicas(index) * app.calls.len()) as f64 * plan.duration.div_duration_f64(app.every);
        if total > CALLS_MAX {
            let what = format!("a rehearsal has at most {CALLS_MAX} calls");
            return Err(words.mistake(what, r#"call less often, with every = "5s", or shorten the timeline"#));
        }
    }

    if total == 0.0 {
        let span = apps.keys().next().map(Spanned::span).unwrap_or_default();
        return Err(Mistake::new(
            span,
            "no app makes calls, so none could fail",
            r#"add calls = ["NAME"] to an app"#,
        ));
    }
    Ok(())
}

fn add_timeline(plan: &mut Plan, file: &RehearsalFile) -> Result<(), Mistake> {
    let duration =
        file.duration.as_ref().map(|field| Words::of(field).time(SECOND..=DURATION_MAX)).transpose()?;
    plan.duration = duration.unwrap_or(MINUTE);

    let mut entries = BTreeMap::<Duration, Vec<Words>>::new();
    for (key, field) in &file.timeline {
        let items = field.get_ref().as_array().map_or(std::slice::from_ref(field.get_ref()), Vec::as_slice);
        let key = Words::of_key(key);
        if ["about", "duration", "seeds"].contains(&key.text.as_str()) {
            return Err(key.mistake(
                format!("`{}` is not a part of the timeline", key.text),
                "move it to the top of the file",
            ));
        }

        for item in items {
            let text = item.as_str().ok_or_else(|| {
                key.mistake(
                    "this is no time with an event",
                    r#"write 1m30s = "kill a-1", without a dot in the time"#,
                )
            })?;
            entries.entry(key.time(Duration::ZERO..=DURATION_MAX)?).or_default().push(key.with(text));
        }
    }

    for (at, texts) in entries {
        for words in texts {
            let event = timeline::event(plan, at, &words)?;
            let end = event.until.unwrap_or(at + SHORTEST) + event.repeat.span();
            let limit = duration.unwrap_or(DURATION_MAX);
            if end > limit {
                let what = format!("this event does not fit into a rehearsal of {}", format_duration(limit));
                return Err(words.mistake(what, "move or shorten it, or raise `duration` to at most 2h"));
            }

            let last = event.until.unwrap_or(at) + event.repeat.span();
            plan.duration = plan.duration.max(last + MINUTE).min(limit);
            add_event(plan, event, &words)?;
        }
    }
    plan.events.sort_by_key(|event| event.at);
    Ok(())
}

fn add_event(plan: &mut Plan, event: Event, words: &Words) -> Result<(), Mistake> {
    // These have a course of their own each time, while a fault is only on or off.
    if matches!(event.action, Action::Deploy { .. } | Action::Scale { .. } | Action::Upgrade { .. }) {
        plan.events.extend(event.occurrences());
    } else {
        plan.events.push(event);
    }

    if plan.events.len() > EVENTS_MAX {
        let hint = "split the file; each repetition of `deploy`, `scale` or `upgrade` counts";
        return Err(words.mistake(format!("a rehearsal has at most {EVENTS_MAX} events"), hint));
    }

    let repetitions = plan.events.iter().map(|event| event.repeat.times).filter(|times| *times > 1);
    if repetitions.sum::<u32>() > REPETITIONS_MAX {
        let what = format!("a rehearsal has at most {REPETITIONS_MAX} repetitions in all");
        return Err(words.mistake(what, "split the file"));
    }

    let replicas = (0..plan.apps.len()).map(|app| plan.peak_replicas(app));
    if replicas.fold(0, usize::saturating_add) > REPLICAS_MAX {
        let what = format!("a rehearsal has at most {REPLICAS_MAX} replicas in all");
        return Err(words.mistake(what, "each app counts with its largest number"));
    }
    Ok(())
}

fn add_expectations(plan: &mut Plan, table: &ExpectTable) -> Result<(), Mistake> {
    let name = Words::of(&table.app);
    let app = name.app(plan)?;
    if !plan.apps.iter().any(|caller| caller.calls.contains(&app)) {
        return Err(
            name.mistake(format!("no app calls {}", name.text), "`app` is the app that gets the calls")
        );
    }

    let mut bounds = Vec::new();
    if let Some(words) = table.max_failed.as_ref().map(Words::of) {
        bounds.push(
            words.text.parse().map(Bound::FailedCalls).or_else(|_| words.share().map(Bound::FailedShare))?,
        );
    }
    if let Some(words) = table.max_outage.as_ref().map(Words::of) {
        bounds.push(Bound::Outage(words.time(Duration::ZERO..=DURATION_MAX)?));
    }
    if bounds.is_empty() {
        return Err(name.mistake("this expects nothing", r#"add max_failed = 0 or max_outage = "10s""#));
    }

    let from = hosts_or_all(plan, table.from.as_ref())?;
    let caller = table.caller.as_ref().map(|field| Words::of(field).app(plan)).transpose()?;
    let mut subject = format!("calls to {}", name.text);
    if let Some(caller) = caller {
        subject += &format!(" by {}", plan.apps[caller].name);
    }
    if let Some(field) = &table.from {
        subject += &format!(" from {}", printable(&Words::of(field).text));
    }

    for bound in bounds {
        plan.expectations.push(Expectation {
            subject: subject.clone(),
            app,
            caller,
            from: from.clone(),
            bound,
        });
    }
    Ok(())
}
