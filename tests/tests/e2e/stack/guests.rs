//! The internal site of `docs/guides/guests.md`, on a server with ufw. Traefik, Compose and the laptop's programs are real.

use std::fs;

use tests::checks::guide::{self, steps};
use tests::machines::laptop::laptop;
use tests::machines::rack::Firewall;
use tests::underlay::internet::Internet;
use tests::underlay::topology::Nat;
use tests::{Lab, process};

use super::guide::{prints, server};
use crate::guests::GUIDE;

/// Grafana is a stand-in, which listens on the port of the real one.
const IMPORT_STAND_IN: &str = "docker import -c 'EXPOSE 3000' -c 'CMD trap exit TERM; httpd -f -h /www -p 3000 & wait' /image.tar grafana/grafana";

const CERTIFY: &str = "cd shop/certs; openssl req -x509 -newkey ed25519 -nodes -keyout site.key -out site.pem -subj /CN=site \
    -addext subjectAltName=DNS:grafana.example.com";

#[test]
fn a_guest_opens_an_internal_site_through_traefik() {
    let lab = Lab::new("guest-site");
    let internet = Internet::new(&lab);
    let laptop = laptop(&lab, &internet.site(Nat::Masquerade, false));
    let mut vps = server(&lab, 1, Some(Firewall::Ufw));
    for name in ["compose.yaml", "certs/tls.yaml"] {
        vps.write(&format!("/root/shop/{name}"), guide::file(GUIDE, name));
    }
    for line in [IMPORT_STAND_IN, CERTIFY, "warren up && warren network create shop --rules enforce"] {
        vps.run(line).ok();
    }

    assert!(vps.run("warren guest add early --network shop").ok().stderr.contains("ufw blocks 51900/udp"));
    assert!(vps.run("warren doctor").stdout.contains("the port for guests"));
    laptop.install(&process::warren());
    let foreign_token = laptop.run("warren up").token();
    vps.run(&format!("warren up {foreign_token}")).refused(6, &["belongs to another region"]);
    laptop.run("warren down --yes --uninstall").ok();

    let [add, install, switch_on, ..] = &steps(GUIDE)[..] else { panic!("the guide starts with these") };
    vps.run(&add.command).ok();
    assert!(!vps.run("warren doctor").stdout.contains("the port for guests"));

    fs::copy(vps.file("/root/shop.conf"), laptop.file("/root/shop.conf")).unwrap();
    fs::copy(vps.file("/root/shop/certs/site.pem"), laptop.file("/root/site.pem")).unwrap();
    laptop.write("/root/.curlrc", "cacert /root/site.pem\nmax-time 5\n");
    laptop.run(&install.command).ok();
    laptop.run(&switch_on.command).ok();

    let mut site_steps =
        steps(GUIDE.split("\n## ").find(|section| section.starts_with("An internal site")).unwrap());
    let visit = site_steps.pop().unwrap().command;
    for step in site_steps {
        vps.run(&format!("cd shop; {}", step.command)).ok();
    }
    prints(&laptop, &visit, "Welcome");

    vps.run("warren down --keep-state --yes && ! ufw status | grep 51900").ok();
    vps.run("warren up --open-firewall").ok();
    vps.cut_power();
    vps.boot();
    vps.run("cd shop; docker compose up -d").ok();
    prints(&laptop, &visit, "Welcome");

    vps.run("warren down </dev/null").refused(6, &["2 guests (alice", "2 containers"]);
    vps.run("(cd shop; docker compose down) && warren down --yes && ! ls -R /run/warren && ! ufw status | grep 51900").ok();
}
