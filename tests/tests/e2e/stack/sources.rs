//! Traefik takes its settings from one source: a file, or else its flags, or else its environment. Each source here names another
//! port, which shows what Traefik has taken, and other constraints, which show what the agent has taken.

use std::fs;
use std::os::unix::fs::symlink;

use serde_json::json;
use tests::checks::findings::findings;
use tests::programs::catalog::{socket, stack_program};
use tests::programs::docker::IMAGE;
use tests::{Lab, eventually, seconds, want};

use super::collisions::site;
use super::two_stacks::{SiteRequest, TwoStacks};
use crate::runtimes::shop::words;

/// Without constraints, the routers of both hosts collide.
const FILE: &str = "
entryPoints: { web: { address: ':81' } }
global: { checkNewVersion: false }
providers: { docker: { endpoint: 'unix:///catalog/docker.sock', exposedByDefault: false } }";
const FLAGS: &str = "--entrypoints.web.address=:82 --global.checknewversion=false \
    --providers.docker.endpoint=unix:///catalog/docker.sock --providers.docker.exposedbydefault=false \
    --providers.docker.constraints=Label(`warren.host`,`a`)&&!Label(`of-flags`,`x`)";
const ENVIRONMENT: &str = "-e TRAEFIK_ENTRYPOINTS_WEB_ADDRESS=:83 -e TRAEFIK_GLOBAL_CHECKNEWVERSION=false \
    -e TRAEFIK_PROVIDERS_DOCKER_ENDPOINT=unix:///catalog/docker.sock -e TRAEFIK_PROVIDERS_DOCKER_EXPOSEDBYDEFAULT=false \
    -e TRAEFIK_PROVIDERS_DOCKER_CONSTRAINTS=Label(`warren.host`,`a`)&&!Label(`of-environment`,`x`)";

#[derive(Debug, Clone, Copy)]
enum SettingsSource {
    File,
    Flags,
    Environment,
}

/// Starts a Traefik with the environment above, and checks that it and the agent use this source.
#[track_caller]
fn assert_source(stacks: &TwoStacks, program: &str, options: &str, flags: &str, source: SettingsSource) {
    let host = &stacks.hosts[0];
    let line = format!(
        "run -d --name proxy --network shop -v /lib:/lib:ro -v /lib64:/lib64:ro -v {}:/proxy:ro -v {}:/catalog:ro \
         -v {}:/config:ro {ENVIRONMENT} {options} {IMAGE} /proxy {flags}",
        stack_program(program).display(),
        socket(host).with_file_name("").display(),
        host.dir().join("config").display(),
    );
    host.shell("docker rm -f proxy").ok();
    eventually(seconds(15), "the last proxy's findings are gone", || {
        let found = catalog_findings(stacks);
        want(found.is_empty(), found)
    });
    stacks.dockers[0].run(&words(&line)).ok();

    let (port, finding) = match source {
        SettingsSource::File => (81, "catalog-conflict"),
        SettingsSource::Flags => (82, "catalog-label-unshared of-flags"),
        SettingsSource::Environment => (83, "catalog-label-unshared of-environment"),
    };
    let proxy = stacks.dockers[0].container("proxy");
    let request = SiteRequest { port, ..SiteRequest::to("plain") };
    eventually(seconds(60), &format!("Traefik uses its {source:?} with `{options} {flags}`"), || {
        let answers = request.answers(&proxy);
        want(answers.contains("200 plain"), (answers, stacks.dockers[0].run(&["logs", "proxy"])))
    });
    eventually(seconds(15), &format!("the agent uses the {source:?} with `{options} {flags}`"), || {
        let found = catalog_findings(stacks);
        want(found.len() == 1 && found[0].starts_with(finding), found)
    });
}

fn catalog_findings(stacks: &TwoStacks) -> Vec<String> {
    let mut all = findings(&stacks.hosts[0]);
    all.retain(|finding| finding.code.starts_with("catalog-"));
    all.iter().map(|finding| format!("{} {}", finding.code, finding.subject)).collect()
}

fn take_one_source(program: &str) {
    let lab = Lab::new(&format!("sources-{program}"));
    let stacks = &TwoStacks::start(&lab, program, |_| ());
    let plain = site("plain", "plain", "plain", &[]);
    stacks.deploy(0, "docker", &json!({ "admin": site("a", "admin", "a", &[]), "plain": plain }));
    stacks.deploy(1, "docker", &json!({ "admin": site("b", "admin", "b", &[]) }));

    let config = stacks.hosts[0].dir().join("config");
    fs::create_dir_all(config.join("home/.config")).unwrap();
    fs::write(config.join("traefik.yml"), FILE).unwrap();
    symlink("/config/traefik.yml", config.join("home/.config/traefik.yaml")).unwrap();

    let usual_place = format!("-v {}:/etc/traefik:ro", config.display());
    for options in [&usual_place, "-w /config", "-e XDG_CONFIG_HOME=/config", "-e HOME=/config/home"] {
        assert_source(stacks, program, options, FLAGS, SettingsSource::File);
    }
    assert_source(stacks, program, &usual_place, "", SettingsSource::File);

    let named = format!("--configFile=/config/traefik.yml {FLAGS}");
    assert_source(stacks, program, "", &named, SettingsSource::File);
    assert_source(stacks, program, "", &named.replace("traefik.yml", "missing.yml"), SettingsSource::Flags);

    // A variable cannot name the file.
    assert_source(
        stacks,
        program,
        "-e TRAEFIK_CONFIGFILE=/config/traefik.yml",
        "",
        SettingsSource::Environment,
    );
}

#[test]
fn the_agent_takes_the_same_source_of_settings_as_traefik() {
    take_one_source("traefik");
}

#[test]
fn it_does_with_traefik_2_too() {
    take_one_source("traefik-2");
}
