//! A Compose service with a named volume on two hosts.

use std::fs;

use tests::checks::findings::{findings, wait_for_finding, wait_for_no_finding};
use tests::programs::docker::{Docker, IMAGE};
use tests::{Lab, lab, seconds};

use super::shop::{has_network, words};

#[test]
fn a_database_that_runs_twice_is_a_finding() {
    let lab = Lab::new("volumes");
    let hosts = ["a", "b"].map(|name| lab.host(name));
    let dockers = hosts.each_ref().map(Docker::start);
    lab::start(&hosts);
    hosts[0].shell("warren network create shop").ok();
    let file = format!(
        "x-idle: &idle {{ image: '{IMAGE}', command: sleep 1000, stop_signal: SIGKILL }}
services:
  web: {{ <<: *idle, depends_on: [db, cache], volumes: ['assets:/assets:ro', /scratch] }}
  db: {{ <<: *idle, volumes: ['data:/data'] }}
  cache: {{ <<: *idle, volumes: ['cache:/cache'], labels: [warren.volumes=per-host] }}
volumes: {{ assets: {{}}, data: {{}}, cache: {{}} }}
networks: {{ default: {{ name: shop, external: true }} }}"
    );
    fs::write(lab.dir().join("compose.yaml"), file).unwrap();

    for docker in &dockers {
        has_network(docker);
        docker.compose(lab.dir(), &words("-p store up -d web")).ok();
    }
    for host in &hosts {
        wait_for_finding(
            host,
            ("volume-split", "db of project store has a separate volume on each of a, b"),
            seconds(20),
        );
        assert_eq!(findings(host).iter().filter(|finding| finding.code == "volume-split").count(), 1);
    }

    dockers[1].compose(lab.dir(), &words("-p store rm --stop --force db")).ok();
    wait_for_no_finding(&hosts[0], "volume-split", seconds(20));
    dockers[1].run(&words("volume inspect store_data")).ok();
}
