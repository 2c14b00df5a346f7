//! Random stacks on two hosts. One Traefik on the catalog has to answer each request as their own Traefiks do, unless a problem
//! names the cause. Even then, no request may reach a container that it does not reach in the control.

mod generator;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use node::finding::Severity;
use tests::checks::findings::findings;
use tests::wait::pause;
use tests::{Lab, eventually, seconds, want};

use self::generator::{ContainerKind, GeneratedSite, GeneratedStack};
use super::two_stacks::{LOGINS, SiteAnswers, SiteRequest, TwoStacks};

/// Longer than these Traefiks delay a change.
const SETTLING: Duration = Duration::from_millis(500);

#[test]
fn one_traefik_answers_like_one_on_each_host() {
    let lab = Lab::new("stacks");
    let stacks = TwoStacks::start(&lab, "traefik", |host| {
        _ = host.set("catalog.labels", "traefik.*,prometheus*,zone")
    });

    for seed in tests::seeds::seeds("1") {
        let generated = generator::stacks(seed);
        std::thread::scope(|scope| {
            scope.spawn(|| replace_stack(&stacks, 0, &generated[0]));
            replace_stack(&stacks, 1, &generated[1]);
        });

        let sites: Vec<_> = generated.iter().flat_map(GeneratedStack::sites).collect();
        let expected = settled_control(&stacks, &sites);
        let context = format!("seed {seed} holds: {generated:?}");
        let explained = eventually(seconds(20), &context, || compare(&stacks, &sites, &expected, &context));

        let routed = expected.values().filter(|answers| !answers.is_empty()).count();
        eprintln!(
            "seed {seed}: {} requests, {routed} routed in the control, {explained} explained by a problem",
            expected.len()
        );
    }
}

fn replace_stack(stacks: &TwoStacks, place: usize, stack: &GeneratedStack) {
    stacks.hosts[place].shell("docker ps -aqf label=com.docker.compose.project | xargs -r docker rm -f").ok();
    stacks.deploy(place, stack.project, &stack.services());
    for app in stack.apps.iter().filter(|app| app.kind == ContainerKind::OneOff) {
        stacks.compose(place, &format!("run -d {}", app.name));
    }

    eventually(seconds(30), "the health checks have run", || {
        let list = stacks.dockers[place].get("/containers/json").unwrap().to_string();
        want(!list.contains("health: starting"), list)
    });
}

fn settled_control(stacks: &TwoStacks, sites: &[GeneratedSite]) -> BTreeMap<SiteRequest, SiteAnswers> {
    let mut before = BTreeMap::new();
    eventually(seconds(60), "the control has settled", || {
        pause(SETTLING);
        let mut answers = BTreeMap::new();
        for site in sites {
            for login in LOGINS {
                let request = SiteRequest { login, ..site.request.clone() };
                answers.entry(request).or_insert_with_key(|request| stacks.control_answers(request));
            }
        }

        let works = answers.values().flatten().all(|answer| answer.starts_with("200") || answer == "401");
        let is_same = answers == before;
        before = answers;
        want(works && is_same, &before)
    });
    before
}

/// Returns how many requests have other answers than in the control, for a reason that a problem names.
fn compare(
    stacks: &TwoStacks,
    sites: &[GeneratedSite],
    expected: &BTreeMap<SiteRequest, SiteAnswers>,
    context: &str,
) -> Result<usize, String> {
    let problems =
        findings(&stacks.hosts[0]).into_iter().filter(|finding| finding.severity == Severity::Problem);
    let subjects: BTreeSet<String> = problems.map(|finding| finding.subject).collect();

    let mut explained = 0;
    for (request, control) in expected {
        let ours = request.answers(&stacks.proxy);
        let difference =
            format!("{request:?} gets {ours:?}, and {control:?} in the control; problems: {subjects:?}");
        assert!(!ours.difference(control).any(|answer| answer.starts_with("200")), "{context}: {difference}");

        if ours != *control {
            let mut causes = sites
                .iter()
                .filter(|site| site.request.domain == request.domain)
                .flat_map(|site| &site.subjects);
            want(causes.any(|cause| subjects.contains(cause)), difference)?;
            explained += 1;
        }
    }
    Ok(explained)
}
