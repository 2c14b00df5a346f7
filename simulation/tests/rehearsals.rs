//! Uses `warren-sim` as an operator does, outside of the checkout.

#![allow(clippy::unwrap_used, reason = "test helpers panic too")]

use std::fs;
use std::process::Command;

use serde_json::{Value, json};
use tempfile::TempDir;

/// Its last line is number 9.
const REGION: &str = r#"[zones]
a = { hosts = 2 }
b = { hosts = 1 }
[apps]
web = { on = "a-1", calls = ["api", "db"], cache = "none" }
api = { on = "a-2 b", replicas = 2 }
db = { on = "b" }

[timeline]
"#;

struct Run {
    directory: TempDir,
    code: i32,
    out: String,
    err: String,
}

/// Runs the command in a new directory, which has `file` as `my.toml`.
fn run(file: impl AsRef<[u8]>, arguments: &[&str]) -> Run {
    let directory = TempDir::new().unwrap();
    fs::write(directory.path().join("my.toml"), file).unwrap();
    let output = Command::new(env!("CARGO_BIN_EXE_warren-sim"))
        .current_dir(&directory)
        .args(arguments)
        .output()
        .unwrap();
    Run {
        directory,
        code: output.status.code().unwrap(),
        out: String::from_utf8(output.stdout).unwrap(),
        err: String::from_utf8(output.stderr).unwrap(),
    }
}

impl Run {
    fn file(&self, name: &str) -> String {
        fs::read_to_string(self.directory.path().join(name)).unwrap()
    }

    #[track_caller]
    fn ends(&self, code: i32, words: &[&str]) {
        let text = format!("{}{}", self.out, self.err);
        assert!(self.code == code && words.iter().all(|word| text.contains(word)), "{}: {text}", self.code);
    }
}

#[track_caller]
fn result_of(file: &str) -> Value {
    let run = run(file, &["my.toml", "--json"]);
    run.ends(0, &[]);
    serde_json::from_str(&run.out).unwrap()
}

#[track_caller]
fn rehearse(timeline: &str) -> Value {
    result_of(&format!("{REGION}{timeline}"))
}

/// The share of the calls to an app that failed or were slow.
fn suffering(result: &Value, app: &str) -> f64 {
    let tally = &result["apps"][app];
    (tally["failed"].as_f64().unwrap() + tally["slow"].as_f64().unwrap()) / tally["calls"].as_f64().unwrap()
}

fn last_failure_s(result: &Value, app: &str) -> f64 {
    result["apps"][app]["outages"].as_array().unwrap().last().unwrap()["to_s"].as_f64().unwrap()
}

#[test]
fn the_smaller_built_in_rehearsals_meet_their_expectations() {
    for name in ["split-zones", "rolling-upgrade", "frozen-agent", "dead-relay", "power-cut"] {
        run(run("", &["--print", name]).out, &["my.toml"]).ends(0, &["\nmet: ", "report: my.report.html"]);
    }
}

#[test]
fn calls_avoid_a_bad_line_in_the_built_in_rehearsals() {
    for name in ["brown-out", "flapping-link"] {
        run("", &[name]).ends(0, &["\nmet: ", "warren status: line-bad"]);
    }
}

#[test]
fn the_outage_of_a_zone_meets_its_expectations() {
    run("", &["zone-outage"]).ends(0, &["30 hosts", "on the other side of a cut", "host-dead"]);
}

fn block_of_the_guide(language: &str) -> &'static str {
    let guide = include_str!("../../docs/guides/rehearse.md");
    let (_, rest) = guide.split_once(&format!("```{language}\n")).unwrap();
    rest.split_once("```").unwrap().0
}

#[test]
fn the_file_in_the_guide_prints_what_the_guide_says() {
    let run = run(block_of_the_guide("toml"), &["my.toml", "--report", "shop.report.html"]);
    run.ends(0, &["\nmet: "]);
    assert!(
        run.out == block_of_the_guide("text"),
        "docs/guides/rehearse.md should show this result:\n{}",
        run.out
    );
}

#[test]
fn without_faults_no_call_fails_and_no_agent_has_a_finding() {
    for file in [REGION.to_owned(), REGION.replace("hosts = 1", "hosts = 1, nat = true")] {
        let result = result_of(&file);
        assert_eq!(result["findings"], json!([]));
        assert!(
            result["apps"]["db"]["calls"].as_u64() > Some(100) && result["apps"]["db"]["failed"] == 0,
            "{result}"
        );
    }
}

#[test]
fn each_fault_has_its_cause() {
    let cases = [
        ["power-off b", "host-off"],
        ["cut b", "cut"],
        ["lose 100%", "loss"],
        ["lose 100% on b", "loss"],
        ["delay 1s on b", "delay"],
        ["scale db to 0", "no-name"],
        ["drain b", "no-name"],
        ["crash db", "no-name"],
        ["unhealthy db", "unhealthy"],
    ];
    for [fault, cause] in cases {
        let result = rehearse(&format!("5s = '{fault} for 15s'"));
        assert!(result["apps"]["db"]["causes"][cause].is_number(), "{fault}: {result}");
        // chaos-mesh#2434: a fault stayed after its end.
        assert!(last_failure_s(&result, "db") < 30.0, "{fault}: {result}");
    }
}

#[test]
fn loss_and_delay_hit_only_the_packets_that_they_name() {
    let region = REGION.replace(r#"on = "a-2 b", replicas = 2"#, r#"on = "a-2""#);
    for fault in ["lose 30%", "delay 200ms"] {
        for [place, hit] in [
            ["", "api db"],
            ["on a", "api db"],
            ["on b-1", "db"],
            ["between b and a", "db"],
            ["between a-1 and a-2", "api"],
            ["between a-2 and b", ""],
        ] {
            let result = result_of(&format!("duration = '15s'\n{region}0s = '{fault} {place}'"));
            for app in ["api", "db"] {
                assert_eq!(suffering(&result, app) > 0.0, hit.contains(app), "{fault} {place}: {result}");
            }
        }
    }
}

#[test]
fn loss_and_delay_reach_the_agents_too() {
    let findings = rehearse("1s = 'lose 100% on b for 20s'")["findings"].to_string();
    assert!(findings.contains("host-dead"), "{findings}");

    // Gossip goes around one pair, but its probes do not.
    let findings = rehearse("1s = 'lose 100% between a-1 and b for 20s'")["findings"].to_string();
    assert!(findings.contains("host-blocked") && !findings.contains("host-dead"), "{findings}");

    let findings = rehearse("1s = 'delay 10s on b for 20s'")["findings"].to_string();
    assert!(findings.contains("host-dead"), "{findings}");
}

#[test]
fn the_line_of_a_relay_matters_behind_nat() {
    let region = format!("seeds = 'a-2'\nduration = '15s'\n{REGION}0s = 'delay 200ms on a-2'");
    assert_eq!(suffering(&result_of(&region), "db"), 0.0);
    assert_eq!(suffering(&result_of(&region.replace("hosts = 1", "hosts = 1, nat = true")), "db"), 1.0);
}

/// With real agents, about 24 of 80 calls to the bad host suffered at 10 %, and 80 of 120 at 30 %.
#[test]
fn calls_suffer_from_loss_as_real_ones_do() {
    let region = REGION.replace(r#"cache = "none""#, r#"cache = "forever", every = "100ms""#);
    for [percent, real] in [[10.0, 24.0 / 80.0], [30.0, 80.0 / 120.0]] {
        let result = result_of(&format!("{region}0s = 'lose {percent}% on b'"));
        assert!((suffering(&result, "db") / real - 1.0).abs() < 0.2, "{percent} %: {result}");
    }
}

#[test]
fn a_fault_repeats_as_often_as_it_says() {
    let file = format!("{REGION}5s = 'unhealthy db for 2s every 10s, 3 times'");
    let result = result_of(&file);
    let outages = result["apps"]["db"]["outages"].as_array().unwrap();
    let starts = Vec::from_iter(outages.iter().map(|outage| outage["from_s"].as_f64().unwrap().floor()));
    assert_eq!(starts, [5.0, 15.0, 25.0]);
    assert_eq!(result["apps"]["db"]["failed"], 12);

    let run = run(file, &["my.toml"]);
    run.ends(0, &["for 1:27"]);
    assert!(run.file("my.report.html").contains(r#"var(--ours)" title="0:25–0:27""#));
}

#[test]
fn deploys_upgrades_and_scaling_repeat_too() {
    let result = rehearse(
        "1s = ['scale db to 0 for 5s every 20s, 2 times', 'deploy api every 10s, 2 times']\n\
         10s = 'upgrade a every 2s every 20s, 2 times'",
    );
    assert_eq!(result["apps"]["db"]["outages"].as_array().unwrap().len(), 2, "{result}");
    assert_eq!(result["serving_at_end"], json!({ "api": 2, "db": 1, "web": 1 }));
    assert!(!result["notes"].to_string().contains("not finished"), "{result}");
}

#[test]
fn scaling_adds_and_removes_servers_and_callers() {
    let result = rehearse("5s = 'scale api to 5'\n20s = 'scale api to 1'");
    assert!(result["serving_at_end"]["api"] == 1 && result["apps"]["api"]["failed"] == 0, "{result}");

    // One caller makes 120 calls in a minute.
    let result = result_of(&format!("duration = '1m'\n{REGION}0s = 'scale web to 3'"));
    assert!((330..=360).contains(&result["apps"]["db"]["calls"].as_u64().unwrap()), "{result}");
}

#[test]
fn scaling_overlaps_with_a_deploy_and_avoids_dead_hosts() {
    let region = REGION.replace("replicas = 2", "replicas = 2, startup = '3s'");
    for replicas in [0, 1, 4] {
        let result = result_of(&format!("{region}1s = 'deploy api'\n2s = 'scale api to {replicas}'"));
        assert_eq!(result["serving_at_end"]["api"], replicas, "{result}");
        assert!(!result["notes"].to_string().contains("not finished"), "{result}");
    }

    let result = rehearse("1s = 'power-off b'\n20s = 'scale api to 4'");
    assert!(result["notes"].to_string().contains("only 3 of 4 replicas of api"), "{result}");
}

#[test]
fn the_words_of_events_can_be_names() {
    let region = "[zones]\ntimes = { hosts = 1 }\nbetween = { hosts = 1 }\n\
                  [apps]\nto = { calls = ['to'] }\n[timeline]\n";
    let events = "1s = ['scale to to 2', 'lose 1% on between']\n15s = 'cut between from times'";
    assert_eq!(result_of(&format!("duration = '20s'\n{region}{events}"))["serving_at_end"]["to"], 2);
}

#[test]
fn no_call_fails_without_the_callers_agent_or_without_any() {
    for verb in ["freeze", "kill", "stop"] {
        for events in [format!("'{verb} a-1 for 15s'"), format!("['{verb} a for 15s', '{verb} b for 20s']")] {
            let result = rehearse(&format!("5s = {events}"));
            let db = &result["apps"]["db"];
            assert!(db["calls"].as_u64() > Some(100) && db["failed"] == 0, "{events}: {result}");
        }
    }
}

#[test]
fn a_client_suffers_from_a_move_for_as_long_as_it_caches() {
    let file = format!("{REGION}5s = 'deploy db on a'");
    assert_eq!(result_of(&file)["apps"]["db"]["failed"], 0);
    assert!(last_failure_s(&result_of(&file.replace("none", "ttl")), "db") < 37.0);

    let file = file.replace("none", "forever");
    assert!(last_failure_s(&result_of(&file), "db") > 64.0);
    assert_eq!(
        result_of(&file.replace("db = {", "db = { stable_address = true,"))["apps"]["db"]["failed"],
        0
    );
}

#[test]
fn a_server_outlives_its_agent_beyond_the_short_timers() {
    assert_eq!(rehearse("1s = 'kill b for 3m'")["apps"]["db"]["failed"], 0);
}

#[test]
fn a_new_client_cannot_reach_a_host_without_an_agent() {
    let result = rehearse("1s = 'stop b'\n5s = 'deploy web'");
    assert!(result["apps"]["db"]["causes"]["no-tunnel"].is_number(), "{result}");
}

#[test]
fn the_status_names_a_stopped_agent_whose_link_is_missed_until_it_starts() {
    let file = REGION.replace("hosts = 1", "hosts = 1, nat = true") + "1s = 'stop b for 29s'";
    let run = run(file, &["my.toml"]);
    let line = run.out.lines().find(|line| line.contains("host-blocked")).expect(&run.out);
    assert!(line.contains("–0:3"), "{line}");
    assert!(run.file("my.report.html").contains("start the agent on b-1"));
}

/// litmus#5395, chaos-mesh#1446 and #4476: faults in parallel, and on targets that have ended.
#[test]
fn faults_overlap_and_each_lasts_for_its_own_time() {
    let result = rehearse(
        "1s = ['cut b for 10s', 'freeze b for 20s', 'deploy api']\n3s = ['stop b for 2s', 'cut b for 47s']\n\
         4s = ['power-off b for 4s', 'kill b for 6s', 'crash db for 9s', 'upgrade b', 'drain b for 2s']",
    );
    assert!((46.0..58.0).contains(&last_failure_s(&result, "db")), "{result}");
    assert!(!result["notes"].to_string().contains("not finished"), "{result}");
}

/// chaos-mesh#5092
#[test]
fn a_host_can_be_on_both_sides_of_a_cut() {
    let result = rehearse("5s = 'cut a from a-1 b'");
    assert!(last_failure_s(&result, "api") > 60.0 && last_failure_s(&result, "db") > 60.0, "{result}");
}

/// k6#1526 and #1263: the exit code was 0 in spite of a threshold, and of requests that outlasted the test.
#[test]
fn a_call_that_hangs_at_the_end_fails_its_expectation() {
    let file = format!(
        "duration = '10s'\n{REGION}9s = 'cut b'\n[[expect]]\napp = 'db'\ncaller = 'web'\nmax_failed = 0"
    );
    let run = run(file, &["my.toml"]);
    run.ends(1, &["NOT MET: calls to db by web", "from web in a; not recovered"]);
    assert!(run.file("my.report.html").contains("Not met"));
}

/// k6#1346
#[test]
fn an_expectation_without_calls_is_not_met() {
    let file = format!("{REGION}0s = 'power-off a-1'\n[[expect]]\napp = 'db'\nmax_failed = '1%'");
    run(file, &["my.toml"]).ends(1, &["none was made", "no replica of web served"]);
}

/// madsim#201 and foundationdb#11766: randomness was used before it was seeded.
#[test]
fn a_seed_gives_the_same_result_alone_and_among_others() {
    let file = format!("{REGION}5s = 'lose 40% for 30s'");
    let alone = run(&file, &["my.toml", "--seed", "2"]).out;
    let batch = run(&file, &["my.toml", "--seeds", "1..2"]);

    let (_, lines) = alone.split_once("report:").unwrap().0.split_once('\n').unwrap();
    assert_eq!(batch.out.matches(lines).count(), 1, "{alone}{}", batch.out);
    assert!(batch.file("my.report.html").contains("Seed 2 passed"));
    assert!(batch.file("my.report-2.html").contains("--seed 2"));
}

#[test]
fn a_mistake_in_the_timeline_gets_its_line_and_a_hint() {
    let cases = [
        ["5s = 'cut c'", "a (a-1 to a-2), b (b-1)"],
        ["5s = 'cut all'", "separates no hosts"],
        ["5s = 'kill'", "hosts are missing"],
        ["5s = 'reboot a'", "power-off"],
        ["5 = 'cut a'", "\"30s\""],
        ["5s = 'cut a for 2'", "not a time"],
        ["5s = 'cut a for 9999999years'", "out of range"],
        ["2h = 'cut a for 1m'", "does not fit"],
        ["5s = cut a", "quotes"],
        ["5s = 'lose 0.1'", "5%"],
        ["5s = 'lose 5% b'", "`lose 5% on a`"],
        ["5s = 'lose 5% on c'", "no zone or host"],
        ["5s = 'lose 5% from a to b'", "`lose 5% between a and b`"],
        ["5s = 'lose 5% between a b'", "`lose 5% between a and b`"],
        ["5s = 'lose 5% between b and b-1'", "the same host"],
        ["5s = 'delay b'", "`delay 200ms on a`"],
        ["5s = 'delay 1m on b'", "1ms to 10s"],
        ["5s = 'cut b for 3s every 5s'", "how many times"],
        ["5s = 'cut b for 3s, 9 times'", "how often"],
        ["5s = 'cut b every 5s, 9 times'", "never ends"],
        ["5s = 'cut b for 5s every 5s, 9 times'", "without a pause"],
        ["5s = 'cut b for 3s every 5s, 0 times'", "1 to 5000"],
        ["5s = 'cut b for 3s every 5s, 99999999999999999999 times'", "1 to 5000"],
        ["5s = 'cut b for 3s every 1h, 5000 times'", "does not fit"],
        [
            "5s = ['cut b for 1s every 2s, 3000 times', 'kill b for 1s every 2s, 3000 times']",
            "5000 repetitions",
        ],
        ["5s = 'deploy api every 1s, 201 times'", "200 events"],
        ["5s = 'scale api 3'", "`scale web to 5`"],
        ["5s = 'scale api to 3 on b'", "the app's `on`"],
        ["5s = 'scale api to -1'", "0 or more"],
        ["5s = 'scale api to 299'", "300 replicas"],
        ["5s = 'scale api to 18446744073709551615'", "300 replicas"],
        ["5s = 'deploy shop'", "api, db, web"],
        ["5s = 'kill db'", "`crash db`"],
        ["5s = 'crash a-1'", "is for apps"],
        ["5s = 'cut a to b'", "`cut a b from c`"],
        ["1.5m = 'cut a'", "1m30s"],
        ["duration = '2m'", "top of the file"],
        ["[expect]", "[[expect]]"],
        // openraft#1919: a fault without a target counted as injected.
        ["5s = 'crash db on a'", "it runs on b-1"],
    ];
    for [line, words] in cases {
        run(format!("{REGION}{line}"), &["my.toml"]).ends(2, &["my.toml:10: ", line, "hint: ", words]);
    }
}

#[test]
fn a_mistake_in_the_region_gets_its_line_and_a_hint() {
    let cases = [
        ["hosts = 1", "hosts = 5000", ":3: a rehearsal has at most 100 hosts"],
        ["hosts = 1", "hosts = 0", ":3: \"0\" is not a number of hosts"],
        ["replicas = 2", "replicas = 99999999999", ":6: a rehearsal has at most 300 replicas"],
        ["replicas", "replica", ":6: unknown field `replica`"],
        ["replicas = 2", "cache = 'none'", ":6: api calls no app"],
        ["db = {", "\"d b\" = {", ":7: \"d b\" cannot be a name"],
        ["\"api\",", "\"apu\",", ":5: there is no app \"apu\""],
    ];
    for [right, wrong, words] in cases {
        run(REGION.replace(right, wrong), &["my.toml"]).ends(2, &[words, "hint: "]);
    }
    run([0xff, 0xfe, b'a', 0], &["my.toml"]).ends(2, &["save it as UTF-8"]);
    run("", &["/dev/zero"]).ends(2, &["1 MB"]);
}

#[test]
fn a_file_from_windows_works_and_its_text_stays_text() {
    let run = run(format!("\u{feff}about = '<b>x</b>'\n{REGION}").replace('\n', "\r\n"), &["my.toml"]);
    run.ends(0, &[]);
    assert!(run.file("my.report.html").contains("<h1>&lt;b&gt;x"));
}

#[test]
fn no_option_is_ignored() {
    run(REGION, &["my.toml", "--virtual-seconds", "70"]).ends(0, &["for 1:10"]);
    run(REGION, &["my.toml", "--hosts", "5"]).ends(2, &["--hosts does not apply"]);
    run(REGION, &["my.toml", "--report", "my.toml"]).ends(2, &["would overwrite"]);
    run(REGION, &["my.toml", "--report", "no/page.html"]).ends(2, &["directory does not exist"]);
    run("", &["--json"]).ends(2, &["--json is for rehearsals"]);

    let old_command =
        ["--scenario", "cold-start", "--hosts", "2", "--members", "5", "--virtual-seconds", "90"];
    run("", &old_command).ends(0, &["90.0 virtual s", "--members has no effect"]);
    run("", &["--scenario", "lost-seeds", "--hosts", "3"]).ends(2, &["--hosts 5 or more"]);
    run("", &["--scenario", "crash-loop", "--hosts", "3"]).ends(2, &["no host 3", "--hosts 8"]);
    run("", &["--seeds", "1..1", "--hosts", "3", "--virtual-seconds", "0"])
        .ends(0, &["never drawn: attach, "]);
}

#[test]
fn a_failure_is_shrunk_into_a_file_that_repeats_it() {
    // A region cannot settle while it is partitioned.
    let steps = "{ start = 0 }, { start = 1 }, { wait = '5s' }, { jump-clock = [0, 9] }, { partition = 'halves' }, { wait = '9s' }, 'settle'";
    let failed = run(format!("hosts = 2\nsteps = [{steps}]"), &["my.toml", "--save", "saved"]);
    failed.ends(1, &["violated invariant 13", "of 7 steps as saved/seed-1.toml"]);

    let saved = failed.file("saved/seed-1.toml");
    assert!(saved.contains("partition") && !saved.contains("jump-clock"), "{saved}");
    run(saved, &["my.toml"]).ends(1, &["violated invariant 13"]);
}

#[test]
fn the_steps_of_a_random_run_repeat_it_exactly() {
    let random = run("", &["--seed", "5", "--hosts", "4", "--virtual-seconds", "20", "--record", "steps"]);
    random.ends(0, &["trace"]);

    let mut file = "hosts = 4\ntimers = 'short'\nseed = 5\nsteps = [\n".to_owned();
    for step in random.file("steps").lines() {
        file += &format!("{},\n", serde_json::from_str::<toml::Value>(step).unwrap());
    }
    assert_eq!(run(file + "]", &["my.toml"]).out, random.out);
}
