//! Docker's own client asks the catalog and a real dockerd the same questions about the same containers.

use serde_json::{Value, json};
use tests::programs::catalog::socket;
use tests::{Lab, Outcome, eventually, seconds, want};

use super::{reader, serve};
use crate::runtimes::shop::{Shop, words};

fn ask_catalog(shop: &Shop, line: &str) -> Outcome {
    let mut docker = shop.client.netns().command("docker");
    docker.env("DOCKER_HOST", format!("unix://{}", socket(&shop.other).display())).args(words(line));
    Outcome::of(line.to_owned(), &docker.output().unwrap())
}

/// The fields of `ours` that differ in `theirs`. Only three are meant to.
fn differences(path: &str, ours: &Value, theirs: &Value) -> Vec<String> {
    let Some(fields) = ours.as_object() else {
        return Vec::from_iter((ours != theirs).then(|| format!("{path}: {ours}, but Docker has {theirs}")));
    };

    let mut found = Vec::new();
    for (name, value) in fields {
        let is_uptime = path.is_empty() && name == "Status";
        if name != "NetworkID" && name != "warren.host" && !is_uptime {
            found.extend(differences(
                &format!("{path}/{name}"),
                value,
                theirs.get(name).unwrap_or(&json!("nothing")),
            ));
        }
    }
    found
}

fn sorted_lines(outcome: &Outcome) -> Vec<&str> {
    let mut lines = Vec::from_iter(outcome.stdout.lines());
    lines.sort_unstable();
    lines
}

#[test]
fn the_catalog_agrees_with_dockerd() {
    let lab = Lab::new("catalog-differential");
    let shop = Shop::start(&lab, &[]);
    let check = "--health-interval 500ms --health-retries 1 --health-cmd";
    serve(
        &shop.docker,
        "blog",
        "--network shop --expose 80 -l traefik.enable=true -l traefik.rule=Host(`bü\"cher`)",
    );
    serve(
        &shop.docker,
        "blog-db",
        &format!("--network shop --expose 53/udp -l prometheus.io/scrape {check} true"),
    );
    serve(&shop.docker, "sick", &format!("--network shop -l traefik.enable=false {check} false"));
    serve(&shop.docker, "slow", "--network shop --health-interval 1h --health-cmd true");
    serve(&shop.docker, "gone", "--network shop");
    shop.run("stop gone").ok();

    let catalog = reader(&shop);
    catalog.wait_for(&["blog", "blog-db", "sick", "slow"]);
    eventually(seconds(20), "the health checks have run", || {
        let list = catalog.call("GET /containers/json").body;
        want(list.contains("(healthy)") && list.contains("(unhealthy)"), list)
    });

    let summaries = shop.docker.get("/containers/json").unwrap();
    for ours in catalog.list() {
        let theirs = summaries.as_array().unwrap().iter().find(|theirs| theirs["Id"] == ours["Id"]).unwrap();
        assert_eq!(differences("", &ours, theirs), [""; 0]);

        let question = format!("container inspect {:.12}", ours["Id"].as_str().unwrap());
        assert_eq!(
            differences("", &ask_catalog(&shop, &question).json()[0], &shop.run(&question).json()[0]),
            [""; 0]
        );
    }

    let mut questions = vec![
        "ps --no-trunc --format {{.ID}},{{.Names}},{{.Ports}},{{.State}},{{.Networks}}".to_owned(),
        "network inspect shop --format {{.Name}},{{.Scope}},{{.Internal}},{{.Ingress}}".to_owned(),
        "network ls -f name=sho --format {{.Name}}".to_owned(),
        "info --format {{.Swarm.LocalNodeState}}".to_owned(),
        "container inspect nobody".to_owned(),
        "network inspect nowhere".to_owned(),
    ];
    for filter in [
        "label=traefik.enable",
        "label=traefik.enable=true",
        "label=traefik.enable -f label=traefik.rule",
        "label=prometheus.io/scrape=",
        "name=blog",
        "name=^blog$",
        "name=^/s",
        "name=sick -f name=db",
        "health=none",
        "health=starting -f health=unhealthy",
        "network=shop -f status=running",
        "network=none",
        "colour=red",
    ] {
        questions.push(format!("ps -q -f {filter}"));
    }
    for question in &questions {
        let ours = ask_catalog(&shop, question);
        let theirs = shop.run(question);
        assert_eq!((ours.code, sorted_lines(&ours)), (theirs.code, sorted_lines(&theirs)), "{ours:?}");
    }
}
