//! Reads an event of the timeline, such as `cut a from b for 2m`.

use std::ops::RangeInclusive;
use std::time::Duration;

use humantime::format_duration;

use super::words::Words;
use super::{DURATION_MAX, REPETITIONS_MAX, SHORTEST};
use crate::cluster::underlay::Impairment;
use crate::rehearsal::plan::{Action, Downtime, Event, Plan, Repeat, UPGRADE_TIME};
use crate::source::{Mistake, printable};

const VERBS: &str =
    "power-off, cut, lose, delay, freeze, kill, stop, upgrade, drain, crash, unhealthy, deploy or scale";
/// The default time from one host's upgrade to the next.
const UPGRADE_EVERY: Duration = Duration::from_secs(10);
const DELAY_RANGE: RangeInclusive<Duration> = Duration::from_millis(1)..=Duration::from_secs(10);

pub fn event(plan: &Plan, at: Duration, words: &Words) -> Result<Event, Mistake> {
    let text = Vec::from_iter(words.text.split_whitespace()).join(" ");
    let (verb, rest) = text.split_once(' ').unwrap_or((&text, ""));
    let mut rest = words.with(rest);
    let repeat = take_repeat(verb, &mut rest)?;

    let mut until = None;
    if let Some(length) = rest.take_after("for") {
        if ["upgrade", "deploy"].contains(&verb) {
            return Err(words.mistake(format!("`{verb}` ends by itself"), "leave out `for`"));
        }
        until = Some(at + length.time(SHORTEST..=DURATION_MAX)?);
    }

    let mut event =
        Event { text: printable(&text), at, until, repeat, hosts: plan.all_hosts(), action: Action::Drain };
    match verb {
        "lose" | "delay" => read_impairment(plan, verb, rest, &mut event)?,
        "cut" => read_cut(plan, rest, &mut event)?,
        "upgrade" => read_upgrade(plan, rest, &mut event)?,
        "scale" => read_scale(plan, &rest, &mut event)?,
        "crash" | "unhealthy" | "deploy" => read_app_event(plan, verb, rest, &mut event)?,
        _ => {
            event.action = match verb {
                "power-off" => Action::Down(Downtime::PoweredOff),
                "kill" => Action::Down(Downtime::Killed),
                "stop" => Action::Down(Downtime::Stopped),
                "freeze" => Action::Down(Downtime::Frozen),
                "drain" => Action::Drain,
                _ => {
                    return Err(words.mistake(
                        format!("{verb:?} is no event"),
                        format!("begin with {VERBS}; `for 2m` at the end undoes a fault"),
                    ));
                }
            };
            event.hosts = rest.hosts(plan)?;
        }
    }

    check_repeat(&event, words)?;
    Ok(event)
}

/// Removes an end such as `every 5s, 12 times`.
fn take_repeat(verb: &str, words: &mut Words) -> Result<Repeat, Mistake> {
    let text = words.text.clone();
    let parts = Vec::from_iter(text.split([' ', ',']).filter(|part| !part.is_empty()));
    let hint = "end it like `cut a for 3s every 5s, 12 times`";

    let Some(every) = parts.iter().rposition(|part| *part == "every") else {
        // Without `for`, these could be the names of zones.
        if parts.contains(&"for") && parts.ends_with(&["times"]) {
            return Err(words.mistake("this does not say how often it repeats", hint));
        }
        return Ok(Repeat::ONCE);
    };
    let [period @ .., times, "times"] = &parts[every + 1..] else {
        // An upgrade has an `every` of its own.
        if verb == "upgrade" {
            return Ok(Repeat::ONCE);
        }
        return Err(words.mistake("this does not say how many times it happens", hint));
    };

    let Some(times) = times.parse().ok().filter(|times| (1..=REPETITIONS_MAX).contains(times)) else {
        let hint = format!("use 1 to {REPETITIONS_MAX}");
        return Err(words.mistake(format!("an event cannot happen {times} times"), hint));
    };
    words.text = parts[..every].join(" ");
    Ok(Repeat { every: words.with(&period.join(" ")).time(SHORTEST..=DURATION_MAX)?, times })
}

fn check_repeat(event: &Event, words: &Words) -> Result<(), Mistake> {
    if event.repeat.times == 1 || matches!(event.action, Action::Deploy { .. }) {
        return Ok(());
    }

    let Some(until) = event.until else {
        return Err(words.mistake("this never ends, so it cannot repeat", "add `for 3s` before `every`"));
    };
    let shortest = until - event.at + SHORTEST;
    if event.repeat.every < shortest {
        let hint = format!("repeat it every {} or less often", format_duration(shortest));
        return Err(words.mistake("this repeats without a pause", hint));
    }
    Ok(())
}

fn read_scale(plan: &Plan, words: &Words, event: &mut Event) -> Result<(), Mistake> {
    let parts = Vec::from_iter(words.text.split(' '));
    let [app, "to", replicas] = parts[..] else {
        let hint = "write `scale web to 5`; the app's `on` says where its replicas run";
        return Err(words.mistake("`scale` needs an app and a number, and no more", hint));
    };
    let Ok(replicas) = replicas.parse() else {
        return Err(words.mistake(format!("{replicas:?} is not a number of replicas"), "use 0 or more"));
    };

    event.action = Action::Scale { app: words.with(app).app(plan)?, replicas };
    Ok(())
}

fn read_cut(plan: &Plan, mut words: Words, event: &mut Event) -> Result<(), Mistake> {
    if words.each().any(|word| ["to", "and"].contains(&word.text.as_str()) && word.hosts(plan).is_err()) {
        return Err(words.mistake("the sides of this cut are unclear", "write `cut a b from c`"));
    }

    let other_side = words.take_after("from");
    event.hosts = words.hosts(plan)?;
    let from = match other_side {
        Some(other_side) => other_side.hosts(plan)?,
        None => &plan.all_hosts() - &event.hosts,
    };

    if from.is_empty() || (&from | &event.hosts).len() == 1 {
        return Err(
            words.mistake("this cut separates no hosts", "write `cut all from all` to isolate every host")
        );
    }
    event.action = Action::Cut { from };
    Ok(())
}

fn read_impairment(plan: &Plan, verb: &str, mut words: Words, event: &mut Event) -> Result<(), Mistake> {
    let example = if verb == "lose" { "lose 5%" } else { "delay 200ms" };
    let hint = format!("write `{example}`, `{example} on a` or `{example} between a and b`");
    let unclear = words.mistake("it is unclear which packets this concerns", &hint);
    if words.each().any(|word| ["from", "to"].contains(&word.text.as_str()) && word.hosts(plan).is_err()) {
        return Err(unclear);
    }

    let mut peers = plan.all_hosts();
    if let Some(hosts) = words.take_after("on") {
        event.hosts = hosts.hosts(plan)?;
    } else if let Some(mut sides) = words.take_after("between") {
        peers = sides.take_after("and").ok_or(unclear)?.hosts(plan)?;
        event.hosts = sides.hosts(plan)?;
        if (&peers | &event.hosts).len() == 1 {
            return Err(words.mistake("both sides are the same host", hint));
        }
    }

    let amount = match verb {
        "lose" => words.share().map(|loss| Impairment { loss, ..Impairment::default() }),
        _ => words.time(DELAY_RANGE).map(|delay| Impairment { delay, ..Impairment::default() }),
    };
    if amount.is_err() && words.each().any(|word| word.hosts(plan).is_ok()) {
        return Err(words.mistake(format!("`{verb}` needs an amount, and `on` before its hosts"), hint));
    }
    event.action = Action::Impair { peers, impairment: amount? };
    Ok(())
}

fn read_upgrade(plan: &Plan, mut words: Words, event: &mut Event) -> Result<(), Mistake> {
    let every = match words.take_after("every") {
        Some(every) => every.time(Duration::ZERO..=DURATION_MAX)?,
        None => UPGRADE_EVERY,
    };

    event.hosts = words.hosts(plan)?;
    event.until = Some(event.at + every * (event.hosts.len() as u32 - 1) + UPGRADE_TIME);
    event.action = Action::Upgrade { every };
    Ok(())
}

fn read_app_event(plan: &Plan, verb: &str, mut words: Words, event: &mut Event) -> Result<(), Mistake> {
    if let Some(hosts) = words.take_after("on") {
        event.hosts = hosts.hosts(plan)?;
    }
    if words.app(plan).is_err() && words.hosts(plan).is_ok() {
        return Err(
            words.mistake(format!("`{verb}` is for apps"), "hosts have `power-off`, `kill` and `upgrade`")
        );
    }

    let app = words.app(plan)?;
    event.action = match verb {
        "crash" => Action::Crash { app },
        "unhealthy" => Action::Unhealthy { app },
        _ => Action::Deploy { app },
    };

    let replicas = &plan.apps[app].hosts;
    let may_move = plan.events.iter().chain([&*event]).any(|event| event.action == Action::Deploy { app })
        || plan.peak_replicas(app) > replicas.len();
    if !may_move && !replicas.iter().any(|host| event.hosts.contains(host)) {
        let hosts = Vec::from_iter(replicas.iter().map(|host| plan.hosts[*host].id.as_str())).join(", ");
        return Err(
            words.mistake(format!("{} has no replica there", words.text), format!("it runs on {hosts}"))
        );
    }
    Ok(())
}
