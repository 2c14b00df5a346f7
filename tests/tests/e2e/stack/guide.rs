//! Runs `docs/guides/stack.md` on a public server and one behind NAT. Traefik, Prometheus and Compose are real.

use std::fs;

use tests::checks::guide::{self, steps};
use tests::machines::rack::{Firewall, Server};
use tests::programs::catalog::stack_program;
use tests::programs::docker::image_of;
use tests::underlay::internet::Internet;
use tests::underlay::topology::Nat;
use tests::{Lab, eventually, process, seconds, want};

const GUIDE: &str = include_str!("../../../../docs/guides/stack.md");

/// The app and the database are stand-ins, which listen on the ports of the real ones.
const IMPORT_STAND_INS: &str = r#"
docker import -c 'EXPOSE 8080' -c 'CMD trap exit TERM; echo orders 1 >/www/metrics; httpd -f -h /www -p 8080 & wait' /image.tar your-app
docker import -c 'CMD trap exit TERM; httpd -f -p 5432 & wait' /image.tar postgres
docker tag web busybox"#;

pub(super) fn server(lab: &Lab, number: u8, firewall: Option<Firewall>) -> Server {
    let server = Server::rent(lab, number, firewall);
    server.install(&process::warren());
    server.write("/root/shop/prometheus.yml", guide::file(GUIDE, "prometheus.yml"));
    let plugins = server.file("/usr/local/lib/docker/cli-plugins");
    fs::create_dir_all(&plugins).unwrap();
    fs::copy(stack_program("docker-compose"), plugins.join("docker-compose")).unwrap();

    server.run("ln -s /usr/bin/busybox /usr/local/bin/wget").ok();
    server.run(IMPORT_STAND_INS).ok();
    import(&server, "traefik:v3.7", 0, &[&stack_program("traefik").display().to_string()]);
    server
}

/// Creates an image with the program that starts `entrypoint`.
fn import(server: &Server, image: &str, user: u32, entrypoint: &[&str]) {
    // `true` brings the dynamic loader, which Traefik needs although ldd does not list it.
    image_of(&server.file("/root/build"), &[entrypoint[0], "/usr/bin/true"], |_| Ok(()));
    server.run(&format!("docker import -c 'USER {user}' -c 'ENTRYPOINT {entrypoint:?}' build/image.tar {image} && rm -r build")).ok();
}

/// One side of the guide's diff.
fn compose_file(omitted_mark: char) -> String {
    let lines =
        guide::file(GUIDE, "compose.yaml").lines().skip(1).filter(|line| !line.starts_with(omitted_mark));
    Vec::from_iter(lines.map(|line| line.get(1..).unwrap_or_default())).join("\n")
}

#[track_caller]
pub(super) fn prints(server: &Server, command: &str, expected: &str) {
    eventually(seconds(90), &format!("`{command}` prints {expected:?}"), || {
        let outcome = server.run(&format!("cd shop; {command}"));
        want(outcome.stdout.contains(expected), outcome)
    });
}

#[test]
fn the_guide_takes_a_stack_to_two_hosts_and_it_survives_reboots() {
    const FRONT_PAGE: &str = "wget -T 3 -qO- --header 'Host: shop.example.com' http://127.0.0.1";
    process::need(&["prometheus", "busybox"]);
    let lab = Lab::new("stack");
    let internet = Internet::new(&lab);
    let site = internet.site(Nat::Masquerade, false);
    let mut vps = server(&lab, 1, None);
    let mut home = server(&lab, 2, None);
    home.move_to(&site);
    let prometheus = [
        "/usr/bin/prometheus",
        "--config.file=/etc/prometheus/prometheus.yml",
        "--storage.tsdb.path=/dev/shm",
    ];
    import(&home, "prom/prometheus", 65534, &prometheus);

    // The control: one host, and no warren.
    home.write("/root/shop/compose.yaml", &compose_file('+'));
    home.run("cd shop; docker compose up -d && docker compose exec db touch /var/lib/postgresql/orders").ok();
    prints(&home, FRONT_PAGE, "Welcome");

    home.run(&format!("warren up {}", vps.run("warren up").token())).ok();
    for step in steps(GUIDE) {
        let server = if step.host == "host-a" { &vps } else { &home };
        if step.command.contains("COMPOSE_PROFILES") {
            server.write("/root/shop/compose.yaml", &compose_file('-'));
            prints(server, "docker network ls", " back ");
        }
        if step.output.is_empty() {
            server.run(&format!("cd shop; {}", step.command)).ok();
        }
        for line in &step.output {
            prints(server, &step.command, line);
        }
    }
    home.run("docker exec shop-db-1 ls /var/lib/postgresql/orders").ok();
    // The host's name server is silent, so this answer is the agent's own.
    prints(&home, "docker exec shop-db-1 nslookup example.com 127.240.0.53 2>&1", "NXDOMAIN");
    assert!(vps.run("warren network create open --internal").ok().stderr.contains("--forward off"));
    vps.run("cd shop; docker compose up -d app && docker compose exec app nc db 5432 -e true").ok();
    assert_eq!(vps.run("docker ps -aq -f name=db").ok().stdout, "", "`depends_on` starts no second database");

    // prometheus#8831: the app is in two networks, and has one target on each host.
    let query = "wget -qO- http://127.0.0.1:9090/api/v1/query?query=";
    prints(&home, &format!("{query}'sum(up)'"), r#","2"]"#);
    vps.run("docker exec shop-app-1 rm /www/metrics").ok();
    prints(&vps, "warren catalog app", "its health check is failing");
    prints(&home, &format!("{query}'up==0'"), r#""host":"host-a""#);
    vps.run("docker rm -f shop-app-1").ok();

    vps.shut_down();
    home.cut_power();
    home.boot();
    vps.boot();
    prints(&vps, FRONT_PAGE, "Welcome");
    assert!(!home.run("docker exec shop-db-1 ip route").ok().stdout.contains("default"));

    // The running proxy's mount outlasts warren.
    vps.run("warren down --yes && warren up && warren network create front && docker network connect front shop-proxy-1").ok();
    prints(&vps, "warren catalog", "listed for shop-proxy-1");
    vps.run("docker rm -f shop-proxy-1 && warren down --yes && ! ls -R /run/warren").ok();
}
