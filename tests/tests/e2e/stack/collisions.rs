//! What two stacks do to each other in one Traefik, and the advice for it.

use serde_json::{Value, json};
use tests::checks::findings::{wait_for_finding, wait_for_no_finding};
use tests::programs::catalog::{Traefik, socket};
use tests::{Lab, Netns, eventually, seconds, want};

use super::two_stacks::{LOGINS, SiteRequest, TwoStacks, USERS, label_carrier, run_proxy, web_service};

/// A service that answers `name` for a domain. The keys of `labels` lack their `traefik.http.`.
pub fn site(name: &str, router: &str, domain: &str, labels: &[&str]) -> Value {
    let mut all = vec![format!("traefik.http.routers.{router}.rule=Host(`{domain}`)")];
    all.extend(labels.iter().map(|label| format!("traefik.http.{label}")));
    web_service(name, 80, &all)
}

/// Each request has the password of the user `a`.
#[track_caller]
fn reaches(stacks: &TwoStacks, domain: &str, containers: &[&str]) {
    proxy_reaches(&stacks.proxy, domain, containers);
}

#[track_caller]
fn proxy_reaches(proxy: &Netns, domain: &str, containers: &[&str]) {
    let request = SiteRequest { login: LOGINS[1], ..SiteRequest::to(domain) };
    eventually(seconds(15), &format!("{domain} reaches {containers:?}"), || {
        let answers = request.answers(proxy);
        want(answers == containers.iter().map(|name| format!("200 {name}")).collect(), answers)
    });
}

fn keep_names_apart(program: &str) {
    const WEB: &str = "services.web.loadbalancer.server.port=80";
    let lab = Lab::new(&format!("apart-{program}"));
    let stacks = &TwoStacks::start(&lab, program, |_| ());
    let a = &stacks.hosts[0];

    stacks.deploy(
        0,
        "docker",
        &json!({ "files": site("secret", "private", "private", &["routers.private.middlewares=guard"]) }),
    );
    stacks.deploy(1, "docker", &json!({ "files": site("open", "public", "public", &[]) }));
    reaches(stacks, "private", &["secret"]);
    reaches(stacks, "public", &["open"]);
    wait_for_no_finding(a, "catalog-conflict", seconds(1));

    // traefik#6290, traefik#7738
    stacks.deploy(0, "docker", &json!({ "wiki": site("wiki", "public", "wiki", &[]) }));
    wait_for_finding(
        a,
        ("catalog-conflict", "docker-wiki-1 on a and docker-files-1 on b define the router public"),
        seconds(15),
    );
    reaches(stacks, "public", &[]);

    // traefik#7889
    stacks.deploy(0, "docker", &json!({ "wiki": site("wiki", "wiki", "wiki", &[WEB]) }));
    stacks.deploy(1, "docker", &json!({ "files": site("open", "public", "public", &[WEB]) }));
    wait_for_finding(a, ("catalog-conflict", "traefik.http.services.web.*"), seconds(15));
    reaches(stacks, "public", &["open"]);
    reaches(stacks, "wiki", &["wiki"]);

    // traefik#8694, traefik#9086: replicas with names of their own. mantrae#130, traefik#4807: a second router.
    stacks.deploy(
        1,
        "docker",
        &json!({ "next": site("next", "wiki", "wiki", &[WEB, "routers.beta.rule=Host(`beta`)"]) }),
    );
    reaches(stacks, "wiki", &["wiki", "next"]);
    reaches(stacks, "beta", &["next"]);
    wait_for_no_finding(a, "catalog-conflict", seconds(15));

    let sticky = "services.web.loadbalancer.sticky.cookie.name=id";
    stacks.deploy(1, "docker", &json!({ "next": site("next", "wiki", "wiki", &[WEB, sticky]) }));
    wait_for_finding(a, ("catalog-conflict", "define the service web differently"), seconds(15));
    reaches(stacks, "wiki", &[]);
}

#[test]
fn the_same_names_on_two_hosts_stay_apart_or_are_reported() {
    keep_names_apart("traefik");
}

#[test]
fn they_do_in_traefik_2_too() {
    keep_names_apart("traefik-2");
}

#[test]
fn constraints_shared_middlewares_and_the_hosts_network_work_as_advised() {
    let lab = Lab::new("shared-labels");
    let stacks = &TwoStacks::start(&lab, "traefik", |_| ());
    let [a, b] = &stacks.hosts;

    let lan = web_service("lan", 80, &["zone=lan".to_owned()]);
    let blog = site("blog", "blog", "blog", &["routers.blog.middlewares=guard,shared"]);
    let mut home = web_service("home", 8123, &[]);
    home["network_mode"] = json!("host");
    stacks.deploy(1, "docker", &json!({ "lan": lan, "blog": blog, "home": home }));

    reaches(stacks, "lan-docker", &["lan"]);
    assert!(stacks.control_answers(&SiteRequest::to("lan-docker")).is_empty());
    let finding = wait_for_finding(
        a,
        ("catalog-label-unshared", "label zone, but does not get it from a, b"),
        seconds(15),
    );
    let labels = finding.fix.split('`').nth(1).unwrap().strip_prefix("labels = ").unwrap();
    for host in [a, b] {
        host.stop_agent();
        host.set("catalog.labels", labels).restart_agent();
    }
    reaches(stacks, "lan-docker", &[]);
    wait_for_no_finding(a, "catalog-label-unshared", seconds(15));

    wait_for_finding(a, ("catalog-middleware-missing", "middleware shared"), seconds(15));
    stacks.deploy(0, "docker", &json!({ "labels": label_carrier("shared", USERS[0]), "local": site("local", "local", "local", &[]) }));
    reaches(stacks, "blog", &["blog"]);
    reaches(stacks, "local", &["local"]);
    a.shell("warren drain --host").ok();
    reaches(stacks, "local", &[]);
    reaches(stacks, "blog", &["blog"]);
    wait_for_no_finding(a, "catalog-middleware-missing", seconds(1));

    let guide = include_str!("../../../../docs/guides/expose.md");
    let command = guide.split("```sh").nth(1).unwrap().split("```").next().unwrap();
    b.shell(&command.trim().replace("front", "shop")).ok();
    reaches(stacks, "home.example.com", &["home"]);
}

#[test]
fn apps_without_routers_of_their_own_stay_apart_and_can_be_drained() {
    const WEB: &str = "services.web.loadbalancer.server.port=80";
    let lab = Lab::new("routerless");
    let stacks = &TwoStacks::start(&lab, "traefik", |_| ());
    let [a, b] = &stacks.hosts;

    let mut labels = vec![format!("traefik.http.{WEB}")];
    stacks.deploy(0, "docker", &json!({ "files": web_service("a", 80, &labels) }));
    stacks.deploy(1, "docker", &json!({ "wiki": web_service("b", 80, &labels) }));
    wait_for_finding(a, ("catalog-conflict", "are different apps"), seconds(15));

    stacks.deploy(1, "docker", &json!({ "files": site("b", "files", "files", &[WEB]) }));
    wait_for_finding(a, ("catalog-replica-unrouted", "give both the router's labels"), seconds(15));
    stacks.deploy(0, "docker", &json!({ "files": site("a", "files", "files", &[WEB]) }));
    reaches(stacks, "files", &["a", "b"]);
    wait_for_no_finding(a, "catalog-replica-unrouted", seconds(15));

    labels.push("traefik.http.middlewares.small.compress=true".to_owned());
    for (place, name) in ["a", "b"].into_iter().enumerate() {
        let router = site("", name, name, &[&format!("routers.{name}.service=web")]);
        stacks.deploy(place, "docker", &json!({ "files": web_service(name, 80, &labels), "router": router }));
    }
    reaches(stacks, "b", &["b"]);
    reaches(stacks, "a", &["a"]);

    stacks.compose(1, "rm -sf router");
    reaches(stacks, "a", &["a", "b"]);
    b.shell("warren drain --host").ok();
    reaches(stacks, "a", &["a"]);
}

#[test]
fn a_traefik_on_each_host_may_use_the_other_ones_names() {
    let lab = Lab::new("constrained");
    let stacks = &TwoStacks::start(&lab, "traefik", |_| ());
    let [a, b] = &stacks.hosts;
    a.shell("docker rm -f proxy").ok();
    for (place, name) in ["a", "b"].into_iter().enumerate() {
        stacks.deploy(place, "docker", &json!({ "admin": site(name, "admin", name, &[]) }));
    }

    let only_a = "--providers.docker.constraints=Label(`warren.host`,`a`)";
    let proxy = run_proxy(a, &stacks.dockers[0], "traefik", only_a);
    proxy_reaches(&proxy, "a", &["a"]);
    a.shell("warren status --check").ok();

    // Docker does not know this Traefik's options, as if they were in a file.
    let hidden = b.bare_container("hidden");
    hidden.join("shop", "hidden", "web");
    let _traefik = Traefik::start_with("traefik", hidden.netns(), &socket(b), &only_a.replace("`a`", "`b`"));
    proxy_reaches(hidden.netns(), "b", &["b"]);
    wait_for_finding(b, ("catalog-conflict-possible", "Give the router another name"), seconds(15));
    b.shell("warren status --check").ok();

    stacks.deploy(1, "docker", &json!({ "admin": site("b", "admin-b", "b", &[]) }));
    proxy_reaches(hidden.netns(), "b", &["b"]);
    wait_for_no_finding(b, "catalog-conflict-possible", seconds(15));
}

#[test]
fn replicas_with_an_app_label_need_only_one_router() {
    let lab = Lab::new("one-router");
    let stacks = &TwoStacks::start(&lab, "traefik", |_| ());
    let mut labels = vec![
        "warren.app=files".to_owned(),
        "traefik.http.services.web.loadbalancer.server.port=80".to_owned(),
    ];
    stacks.deploy(1, "home", &json!({ "second": web_service("b", 80, &labels) }));
    labels.push("traefik.http.routers.files.rule=Host(`files`)".to_owned());
    stacks.deploy(0, "docker", &json!({ "first": web_service("a", 80, &labels) }));

    reaches(stacks, "files", &["a", "b"]);
    for code in ["catalog-replica-unrouted", "catalog-conflict"] {
        wait_for_no_finding(&stacks.hosts[0], code, seconds(1));
    }

    // The router that Traefik adds to the second must not lead past the middlewares of the first.
    reaches(stacks, "second-home", &["b"]);
}

#[test]
fn a_constraint_keeps_requests_from_compose_run() {
    let lab = Lab::new("one-off");
    let stacks = &TwoStacks::start(&lab, "traefik", |_| ());
    let a = &stacks.hosts[0];
    a.shell("docker rm -f proxy").ok();
    stacks.deploy(1, "docker", &json!({ "blog": site("$${JOB:-server}", "blog", "blog", &[]) }));
    stacks.compose(1, "run -d -e JOB=job blog");
    let plain = run_proxy(a, &stacks.dockers[0], "traefik", "--log.level=error");
    proxy_reaches(&plain, "blog", &["server", "job"]);

    for constraint in
        ["!Label(`com.docker.compose.oneoff`,`True`)", "Label(`com.docker.compose.oneoff`,`False`)"]
    {
        a.shell("docker rm -f proxy").ok();
        let proxy = run_proxy(
            a,
            &stacks.dockers[0],
            "traefik",
            &format!("--providers.docker.constraints={constraint}"),
        );
        proxy_reaches(&proxy, "blog", &["server"]);
        a.shell("warren status --check").ok();
    }
}
