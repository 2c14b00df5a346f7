//! Replaces Docker containers under load, with the commands of docs/guides/deploy.md and no pause between them. The
//! control is the same load while another app is deployed.

mod watching;

use std::collections::{BTreeMap, VecDeque};
use std::net::IpAddr;
use std::time::Duration;
use std::{env, fs, io};

use tests::process::{self, Background};
use tests::programs::docker::Docker;
use tests::programs::servers::{PORT, ServerFiles, ServerKind, wait_until_listening};
use tests::wait::{eventually, pause, seconds, want};
use tests::workloads::load::{Load, LoadReport};
use tests::{Container, Host, Lab, lab};

use crate::report::{Row, Samples, ms};

const PER_S: u32 = 1000;
/// A request counts as slow if it takes this much longer than the control's 99th percentile.
const SLOW: Duration = Duration::from_millis(100);

/// Sends a request every 10 ms until the file `stop` exists, and prints how many it has sent and how many have failed.
const JAVA: &str = r#"
public class Client {
    public static void main(String[] args) throws Exception {
        java.security.Security.setProperty("networkaddress.cache.ttl", "-1");
        System.setProperty("http.keepAlive", "false");
        int sent = 0, failed = 0;
        for (; !new java.io.File(args[0], "stop").exists(); sent++, Thread.sleep(10)) {
            var connection = java.net.URI.create("http://api:3000/").toURL().openConnection();
            connection.setConnectTimeout(1000);
            try (var body = connection.getInputStream()) { body.readAllBytes(); } catch (java.io.IOException e) { failed++; }
            new java.io.File(args[0], "started").createNewFile();
        }
        System.out.println(sent + " " + failed);
    }
}"#;

/// The apps `api` and `other`, each with a container on both Docker hosts, and their clients on a third host.
struct Scene {
    kind: ServerKind,
    /// The value of the label `warren.balance`.
    balance: &'static str,
    /// The numbers of each app's containers, the oldest first. A number's parity says where it runs.
    running: BTreeMap<&'static str, VecDeque<usize>>,
    client: Container,
    files: ServerFiles,
    dockers: [Docker; 2],
    hosts: [Host; 3],
    lab: Lab,
}

impl Scene {
    fn new(kind: ServerKind, balance: &'static str) -> Scene {
        let lab = Lab::new("bench-deploy");
        let hosts = ["b", "c", "a"].map(|name| lab.host(name));
        hosts.iter().for_each(|host| _ = host.set("gossip.interval_ms", "500"));
        let (dockers, files) = ([0, 1].map(|at| Docker::start(&hosts[at])), ServerFiles::build(lab.dir()));
        files.import(&dockers.each_ref());
        lab::start(&hosts);
        hosts[2].warren(&["network", "create", "shop"]).ok();
        let client = hosts[2].container("client");
        client.join("shop", "client", "web");
        for docker in &dockers {
            eventually(seconds(20), "Docker has the network", || {
                want(docker.run(&["network", "inspect", "shop"]).code == 0, ())
            });
        }
        let mut scene = Scene { kind, balance, running: BTreeMap::new(), client, files, dockers, hosts, lab };
        ["api", "api", "other", "other"].into_iter().for_each(|app| scene.start(app));
        scene.wait_for_servers();
        scene
    }

    fn start(&mut self, app: &'static str) {
        let running = self.running.entry(app).or_default();
        let number = running.back().map_or(0, |last| last + 1);
        running.push_back(number);
        let labels = format!("--label warren.app={app} --label warren.balance={}", self.balance);
        self.files.run(
            self.kind,
            &self.dockers[number % 2],
            &format!("--network shop --name {app}-{number} {labels}"),
        );
    }

    fn wait_for_servers(&self) {
        let servers = eventually(seconds(20), "api has two containers", || {
            let found = self.client.addresses("web.api.shop.internal");
            want(found.len() == 2, &found).map(|()| found)
        });
        servers
            .into_iter()
            .for_each(|server| wait_until_listening(self.client.netns(), (server, PORT).into()));
    }

    /// Starts a new container and removes the oldest, this many times.
    fn deploy(&mut self, app: &'static str, times: usize, drains: bool) {
        for done in 0..times {
            eprint!("\rdeploy {} of {times}  ", done + 1);
            self.start(app);
            let Some(number) = self.running.entry(app).or_default().pop_front() else { return };
            let (at, old) = (number % 2, format!("{app}-{number}"));
            if drains {
                self.hosts[at].warren(&["drain", &old]).ok();
            }
            self.dockers[at].run(&["stop", &old]).ok();
            self.dockers[at].run(&["rm", &old]).ok();
        }
        eprintln!();
    }

    /// The address of `api`, once both of its containers listen.
    fn resolve(&self) -> IpAddr {
        self.wait_for_servers();
        self.client.addresses("api")[0]
    }

    /// Runs `work` while a client that has resolved `api` once sends requests.
    fn under_load(&mut self, work: impl FnOnce(&mut Scene)) -> LoadReport {
        let load = Load::start(self.client.netns(), (self.resolve(), PORT).into(), PER_S, false);
        work(self);
        load.stop()
    }

    /// Deploys an app while the requests pass through an nginx in the client's container.
    fn through_nginx(&mut self, app: &'static str, deploys: usize) -> io::Result<LoadReport> {
        let (arguments, proxy) =
            (self.files.proxy_arguments(&self.resolve().to_string())?, ([127, 0, 0, 1], PORT).into());
        let _nginx = Background::start(self.client.netns().command("nginx"), &arguments);
        wait_until_listening(self.client.netns(), proxy);
        let load = Load::start(self.client.netns(), proxy, PER_S, false);
        self.deploy(app, deploys, true);
        Ok(load.stop())
    }

    /// How many requests it has sent, and how many have failed.
    fn with_jvm(&mut self, deploys: usize) -> io::Result<[f64; 2]> {
        let dir = self.lab.dir().to_owned();
        fs::write(dir.join("Client.java"), JAVA)?;
        // `warren run` puts warren's name server into resolv.conf.
        let mut command = self.hosts[2].netns().command(&process::warren().display().to_string());
        command.arg("--socket").arg(self.hosts[2].socket()).args([
            "run",
            "--network",
            "shop",
            "--app",
            "jvm",
            "java",
        ]);
        command.arg(dir.join("Client.java")).arg(&dir);
        command.stdout(std::process::Stdio::piped());
        let java = process::spawn(command)?;
        eventually(seconds(60), "the JVM has sent a request", || want(dir.join("started").exists(), ()));
        self.deploy("api", deploys, true);
        fs::write(dir.join("stop"), "")?;
        let printed = String::from_utf8_lossy(&java.wait_with_output()?.stdout).into_owned();
        let numbers: Vec<f64> = printed.split_whitespace().filter_map(|number| number.parse().ok()).collect();
        numbers.try_into().map_err(|_| io::Error::other(format!("the JVM printed {printed:?}")))
    }
}

fn failed(what: &str, report: &LoadReport) -> Row {
    // A reset or an early end means that a server had accepted the connection. A refusal or a timeout does not.
    let mut errors = BTreeMap::<&str, usize>::new();
    for (_when, error) in report.failed.iter().filter_map(|failure| failure.split_once(": ")) {
        *errors.entry(error).or_default() += 1;
    }
    errors.iter().for_each(|(error, count)| eprintln!("{what}: {count} × {error}"));
    Row::figure(format!("{what}: failed, of {}", report.sent), "requests", report.failed.len() as f64)
}

/// The share of slow requests, the 99th percentile and the slowest request.
fn latencies(what: &str, report: &LoadReport, control: &LoadReport) -> [Row; 3] {
    let [own, usual] = [report, control].map(|of| Samples::new(of.took.clone()));
    let slow = |of: &LoadReport| {
        100.0 * of.took.iter().filter(|took| ms(**took) > usual.p99() + ms(SLOW)).count() as f64
            / of.sent as f64
    };
    [
        Row::figure(format!("{what}: slow"), "%", slow(report)),
        Row::millis(format!("{what}: p99"), own.p99()),
        Row::millis(format!("{what}: slowest"), own.percentile(100)),
    ]
}

fn of_server(kind: ServerKind, deploys: usize) -> io::Result<Vec<Row>> {
    let (mut scene, fewer) = (Scene::new(kind, "always"), deploys.div_ceil(5));
    let control = scene.under_load(|scene| scene.deploy("other", fewer, true));
    let mut rows = vec![failed(&format!("{kind:?}, control"), &control)];
    rows.extend(latencies(&format!("{kind:?}, control"), &control, &control));

    let (what, drained) = (
        format!("{kind:?}, {deploys} deploys with drain"),
        scene.under_load(|scene| scene.deploy("api", deploys, true)),
    );
    let [slow, p99, slowest] = latencies(&what, &drained, &control);
    rows.extend([failed(&what, &drained).at_most(0.0), slow.at_most(0.1), p99, slowest]);

    rows.push(failed(
        &format!("{kind:?}, control through nginx"),
        &scene.through_nginx("other", fewer.div_ceil(2))?,
    ));
    rows.push(
        failed(&format!("{kind:?}, {fewer} deploys through nginx"), &scene.through_nginx("api", fewer)?)
            .at_most(0.0),
    );
    let [sent, lost] = scene.with_jvm(fewer)?;
    rows.push(
        Row::figure(format!("{kind:?}, {fewer} deploys, JVM: failed, of {sent}"), "requests", lost)
            .at_most(0.0),
    );

    let (what, stopped) = (
        format!("{kind:?}, {fewer} deploys without drain"),
        scene.under_load(|scene| scene.deploy("api", fewer, false)),
    );
    rows.push(failed(&what, &stopped).at_most(2.0 * fewer as f64));
    rows.extend(latencies(&what, &stopped, &control));

    if kind == ServerKind::Nginx {
        let cut = scene.under_load(|scene| {
            scene.hosts[1].cut();
            pause(seconds(15));
            scene.hosts[1].heal();
        });
        rows.push(failed("one of two hosts cut off", &cut));
        rows.extend(latencies("one of two hosts cut off", &cut, &control));
    }
    Ok(rows)
}

/// `DEPLOYS` sets the number of deploys with `drain`. The other cases have a fifth of them. With 0, only the cost of
/// watching is measured.
pub fn measure() -> io::Result<Vec<Row>> {
    process::need(&["javac"]);
    let deploys = env::var("DEPLOYS").map_or(Ok(100), |text| text.parse()).map_err(io::Error::other)?;
    let mut rows = watching::measure();
    if deploys == 0 {
        return Ok(rows);
    }
    rows.extend(of_server(ServerKind::Nginx, deploys)?);
    rows.extend(of_server(ServerKind::Plain, deploys)?);
    let [sent, lost] = Scene::new(ServerKind::Nginx, "off").with_jvm(4)?;
    rows.push(Row::figure(format!("plain addresses, 4 deploys, JVM: failed, of {sent}"), "requests", lost));
    Ok(rows)
}
