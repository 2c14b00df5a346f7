//! Replaces backends under load, and counts the failed requests. The control is the same client in a network without
//! stable addresses.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::time::Duration;
use std::{env, fs, io};

use tests::load::{Backend, Load, LoadReport};
use tests::process::{self, Background};
use tests::wait::{eventually, pause, seconds, want};
use tests::{Container, Host, Lab, lab};

use crate::report::{Row, ms};

const PORT: u16 = 3000;
const PER_S: u32 = 1000;
/// The time from a backend's attach until it listens, and from a drain until it stops.
const STARTUP: Duration = Duration::from_millis(300);
const GRACE: Duration = Duration::from_millis(100);

/// Sends a request every 20 ms until the file `stop` exists, and prints how many it has sent and how many have failed.
const JAVA: &str = r#"
public class Client {
    public static void main(String[] args) throws Exception {
        java.security.Security.setProperty("networkaddress.cache.ttl", "-1");
        System.setProperty("http.keepAlive", "false");
        int sent = 0, failed = 0;
        for (; !new java.io.File(args[0], "stop").exists(); sent++, Thread.sleep(20)) {
            var connection = java.net.URI.create("http://api:3000/").toURL().openConnection();
            connection.setConnectTimeout(5000);
            try (var body = connection.getInputStream()) { body.readAllBytes(); } catch (java.io.IOException e) { failed++; }
            new java.io.File(args[0], "started").createNewFile();
        }
        System.out.println(sent + " " + failed);
    }
}"#;

/// Two backends on two hosts, and their clients on a third.
struct Scene {
    backends: VecDeque<(usize, Backend, Container)>,
    started: usize,
    client: Container,
    hosts: [Host; 3],
    lab: Lab,
}

impl Scene {
    fn new(switch: &str) -> Scene {
        let lab = Lab::new("bench-deploy");
        let hosts = ["a", "b", "c"].map(|name| lab.host(name));
        hosts.iter().for_each(|host| _ = host.set("gossip.interval_ms", "500"));
        lab::start(&hosts);
        hosts[0].warren(&["network", "create", "shop", "--balance", switch]).ok();
        let client = hosts[0].container("client");
        client.join("shop", "client", "web");
        let mut scene = Scene { backends: VecDeque::new(), started: 0, client, hosts, lab };
        (0..2).for_each(|_| scene.start_backend());
        scene
    }

    fn start_backend(&mut self) {
        self.started += 1;
        let at = 1 + self.started % 2;
        let container = self.hosts[at].bare_container(&format!("api-{}", self.started));
        container.join("shop", "api", "web");
        pause(STARTUP);
        self.backends.push_back((at, Backend::start(container.netns(), PORT), container));
    }

    /// Starts a new backend and stops the oldest, this many times.
    fn deploy(&mut self, times: usize, drains: bool) {
        for done in 0..times {
            eprint!("\rdeploy {} of {times}  ", done + 1);
            self.start_backend();
            let Some((at, server, container)) = self.backends.pop_front() else { return };
            if drains {
                self.hosts[at].warren(&["drain", container.name()]).ok();
                pause(GRACE);
            }
            drop(server);
            container.detach("shop").ok();
        }
        eprintln!();
    }

    /// Runs `work` while a client that has resolved the app once sends requests.
    fn under_load(&mut self, keep_alive: bool, work: impl FnOnce(&mut Scene)) -> LoadReport {
        let load = Load::start(
            self.client.netns(),
            SocketAddr::new(self.client.addresses("api")[0], PORT),
            PER_S,
            keep_alive,
        );
        pause(seconds(1));
        work(self);
        load.stop()
    }

    /// A command in a member of its own, with warren's name server in resolv.conf.
    fn run(&self, line: &str) -> std::process::Command {
        let mut command = self.hosts[0].netns().command(&process::warren().display().to_string());
        command
            .arg("--socket")
            .arg(self.hosts[0].socket())
            .args(["run", "--network", "shop", "--app", "proxy"])
            .args(line.split(' '));
        command
    }

    fn through_nginx(&mut self, deploys: usize) -> io::Result<LoadReport> {
        let dir = self.lab.dir().to_owned();
        let paths = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"]
            .map(|kind| format!("{kind}_temp_path .;"))
            .concat();
        let server = format!(
            "server {{ listen 80; location / {{ proxy_pass http://api:{PORT}; proxy_connect_timeout 5s; }} }}"
        );
        let main =
            "daemon off; master_process off; user root; pid nginx.pid; events { worker_connections 9000; }";
        fs::write(dir.join("nginx.conf"), format!("{main} http {{ access_log off; {paths} {server} }}"))?;
        let _nginx = Background::start(
            self.run("--type web nginx -e /dev/null -c nginx.conf -p"),
            &dir.display().to_string(),
        );
        let proxy = eventually(seconds(10), "nginx is listening", || {
            let address = SocketAddr::new(
                *self.client.addresses("web.proxy.shop.internal").first().ok_or("no address")?,
                80,
            );
            self.client
                .netns()
                .enter(|| std::net::TcpStream::connect(address))
                .map(|_| address)
                .map_err(|error| error.to_string())
        });
        let load = Load::start(self.client.netns(), proxy, PER_S, false);
        self.deploy(deploys, true);
        Ok(load.stop())
    }

    fn with_jvm(&mut self, deploys: usize) -> io::Result<[f64; 2]> {
        let dir = self.lab.dir().to_owned();
        fs::write(dir.join("Client.java"), JAVA)?;
        let mut command = self.run(&format!("java {0}/Client.java {0}", dir.display()));
        command.stdout(std::process::Stdio::piped());
        let java = process::spawn(command)?;
        eventually(seconds(60), "the JVM has sent a request", || want(dir.join("started").exists(), ()));
        self.deploy(deploys, true);
        fs::write(dir.join("stop"), "")?;
        let printed = String::from_utf8_lossy(&java.wait_with_output()?.stdout).into_owned();
        let numbers: Vec<f64> = printed.split_whitespace().filter_map(|number| number.parse().ok()).collect();
        numbers.try_into().map_err(|_| io::Error::other(format!("the JVM printed {printed:?}")))
    }
}

fn rows(what: &str, report: &LoadReport) -> [Row; 3] {
    report.failed.first().inspect(|error| eprintln!("{what}: first failure: {error}"));
    let failed =
        Row::figure(format!("{what}: failed, of {}", report.sent), "requests", report.failed.len() as f64);
    let waited = Row::figure(format!("{what}: waited a second or more"), "requests", report.waited as f64);
    [failed, waited, Row::millis(format!("{what}: slowest request"), ms(report.slowest))]
}

/// `DEPLOYS` sets the number of deploys.
pub fn measure() -> io::Result<Vec<Row>> {
    process::need(&["nginx", "javac"]);
    let deploys = env::var("DEPLOYS").map_or(Ok(100), |text| text.parse()).map_err(io::Error::other)?;
    let (mut all, mut scene) = (Vec::new(), Scene::new("on"));
    let [failed, waited, slowest] = rows(
        &format!("{deploys} deploys with drain"),
        &scene.under_load(false, |scene| scene.deploy(deploys, true)),
    );
    all.extend([failed.at_most(0.0), waited, slowest]);
    all.extend(rows(
        &format!("{deploys} deploys without drain"),
        &scene.under_load(false, |scene| scene.deploy(deploys, false)),
    ));
    all.extend(rows(
        &format!("{deploys} deploys with drain, keep-alive"),
        &scene.under_load(true, |scene| scene.deploy(deploys, true)),
    ));
    drop(scene);
    for switch in ["on", "off"] {
        let mut scene = Scene::new(switch);
        all.extend(rows(&format!("balance {switch}, nginx, 10 deploys"), &scene.through_nginx(10)?));
        let [sent, failed] = scene.with_jvm(10)?;
        all.push(Row::figure(
            format!("balance {switch}, JVM, 10 deploys: failed, of {sent}"),
            "requests",
            failed,
        ));
    }
    let cut = |scene: &mut Scene| {
        scene.hosts[2].cut();
        pause(seconds(15));
    };
    all.extend(rows("one of two hosts cut off", &Scene::new("on").under_load(false, cut)));
    Ok(all)
}
