//! Compares the map, the request log and the metrics with what ApacheBench reports and nginx logs, on three hosts and
//! in two networks.

use std::io::{Read as _, Write as _};
use std::os::unix::net::UnixListener;
use std::path::{Path, PathBuf};
use std::process::{Child, Command};
use std::time::Duration;
use std::{fs, thread};

use node::traffic::Edge;
use tests::checks::guide;
use tests::checks::map::{edge, map, requests, wait_observed};
use tests::programs::docker::{Docker, IMAGE, image_of};
use tests::wait::{patience, pause};
use tests::{Host, Lab, Netns, Outcome, eventually, process, seconds, want};

/// Network, app and host of each container. The first three are servers.
const CONTAINERS: [(&str, &str, usize); 5] =
    [("shop", "api", 1), ("shop", "api", 2), ("blog", "api", 2), ("shop", "web", 0), ("blog", "web", 0)];
/// For each server: its client, the number of requests, and whether the client keeps connections alive.
const LOADS: [(usize, u64, bool); 3] = [(3, 120, true), (3, 100, false), (4, 80, true)];
const CONCURRENCY: u64 = 8;
const NGINX: &str = "daemon off; master_process off; user root; pid nginx.pid; events {}
    http {
        client_body_temp_path .; proxy_temp_path .; fastcgi_temp_path .; uwsgi_temp_path .; scgi_temp_path .;
        log_format timed '$status $request_time';
        access_log access.log timed;
        server { listen 80; location / { proxy_pass http://unix:DIR/app.sock; } }
    }";

/// Builds a command that runs a program in the container with the given index.
type Exec<'a> = &'a (dyn Fn(usize, &str) -> Command + Sync);

/// The app behind nginx: one request in 7 fails, and one in 25 is slow. warren's latency includes the time that a
/// request is queued before nginx reads it, and nginx's does not. The delays are long enough to make that difference
/// negligible, even on a busy machine.
fn serve_app(listener: &UnixListener, requests: u64) {
    for (number, stream) in (1..=requests).zip(listener.incoming()) {
        thread::spawn(move || {
            let mut stream = stream.unwrap();
            assert!(stream.read(&mut [0; 4096]).unwrap() > 0);
            pause(patience(Duration::from_millis(if number % 25 == 0 { 700 } else { 220 + number % 40 })));
            let status = if number % 7 == 0 { 503 } else { 200 };
            stream
                .write_all(format!("HTTP/1.0 {status} X\r\ncontent-length: 2\r\n\r\nok").as_bytes())
                .unwrap();
        });
    }
}

fn start_nginx(dir: &Path, server: usize, netns: &Netns, exec: Exec<'_>) -> Child {
    fs::create_dir_all(dir).unwrap();
    fs::write(dir.join("nginx.conf"), NGINX.replace("DIR", dir.to_str().unwrap())).unwrap();
    let listener = UnixListener::bind(dir.join("app.sock")).unwrap();
    thread::spawn(move || serve_app(&listener, LOADS[server].1));
    let mut nginx = exec(server, "nginx");
    nginx.args(["-e", "stderr", "-c", "nginx.conf", "-p"]).arg(dir);
    let nginx = process::spawn(nginx).unwrap();
    eventually(seconds(10), "nginx is listening", || want(netns.run("ss -Hltn").contains(":80 "), ()));
    nginx
}

/// Runs ApacheBench against a server, and returns the request and error counts that it reports.
fn load(server: usize, containers: &[Netns], exec: Exec<'_>) -> [u64; 2] {
    let (client, count, keeps_alive) = LOADS[server];
    let addresses = containers[server].run("ip -4 -brief address show wg0");
    let address = addresses.split_whitespace().nth(2).unwrap().split('/').next().unwrap();
    containers[client].run(&format!("ping -c 1 -w 20 {address}"));
    let arguments = format!("-n {count} -c {CONCURRENCY} http://{address}/{}?secret", CONTAINERS[server].0);
    let output =
        exec(client, "ab").args(keeps_alive.then_some("-k")).args(arguments.split(' ')).output().unwrap();
    let report = Outcome::of("ab".into(), &output).ok().stdout.clone();
    ["Complete requests:", "Non-2xx responses:"]
        .map(|name| report.lines().find_map(|line| line.strip_prefix(name)?.trim().parse().ok()).unwrap())
}

/// The duration in seconds and the status of each request in the access logs, fastest first.
fn access_logs(dirs: &[PathBuf]) -> Vec<(f64, u16)> {
    let text: String = dirs.iter().map(|dir| fs::read_to_string(dir.join("access.log")).unwrap()).collect();
    let fields = text.lines().map(|line| line.split_once(' ').unwrap());
    let mut logged: Vec<(f64, u16)> =
        fields.map(|(status, time)| (time.parse().unwrap(), status.parse().unwrap())).collect();
    logged.sort_by(|a, b| a.0.total_cmp(&b.0));
    logged
}

fn compare(hosts: &[Host], network: &str, dirs: &[PathBuf], reports: &[[u64; 2]]) {
    let [count, errors] = [0, 1].map(|column| reports.iter().map(|report| report[column]).sum::<u64>());
    let observed = |host| {
        let is_complete = |edge: &Edge| {
            edge.http.as_ref().is_some_and(|http| (http.requests, http.errors) == (count, errors))
        };
        edge(host, network, ["web", "api"], |edge| is_complete(edge) && !edge.approximate).http.unwrap()
    };
    // Check the percentiles first, because they cover only recent requests.
    let http = observed(&hosts[0]);
    hosts[1..].iter().for_each(|host| _ = observed(host));
    let listed = requests(&hosts[0], &format!("{network}/api"), count as usize);
    assert!(listed.iter().all(|request| request.path == Some(format!("/{network}"))));
    assert_eq!(listed.iter().filter(|request| request.status == Some(503)).count() as u64, errors);
    assert_eq!(map(&hosts[0], network).edges.len(), 1);
    let logged = access_logs(dirs);
    assert_eq!(
        [logged.len(), logged.iter().filter(|(_, status)| *status == 503).count()],
        [count as usize, errors as usize]
    );
    for (percent, ours) in [(50, http.p50_us), (99, http.p99_us)] {
        let (ours, theirs) =
            (ours.unwrap() as f64 / 1e6, logged[(logged.len() * percent).div_ceil(100) - 1].0);
        eprintln!("{network}: {count} requests, {errors} errors, p{percent} {ours} s; nginx: {theirs} s");
        assert!((ours / theirs - 1.0).abs() <= 0.1);
    }
    let label = format!("network=\"{network}\"");
    let sum = |name, more| hosts.iter().map(|host| host.metric(name, &[&label, more])).sum::<f64>();
    assert_eq!(sum("warren_app_requests_total", ""), count as f64);
    assert_eq!(sum("warren_app_requests_total", "5xx"), errors as f64);
    assert_eq!(sum("warren_app_request_duration_seconds_bucket", "+Inf"), count as f64);
    let total_s: f64 = logged.iter().map(|(time, _)| time).sum();
    assert!((sum("warren_app_request_duration_seconds_sum", "") / total_s - 1.0).abs() <= 0.1);
}

fn prove(dir: &Path, hosts: &[Host], containers: &[Netns], exec: Exec<'_>) {
    containers.iter().for_each(|container| wait_observed(container, 1, 1));
    let dirs = [0, 1, 2].map(|server| dir.join(server.to_string()));
    let servers = [0, 1, 2].map(|server| start_nginx(&dirs[server], server, &containers[server], exec));
    for (network, servers) in [("shop", 0..2), ("blog", 2..3)] {
        let reports: Vec<_> = thread::scope(|scope| {
            let loads: Vec<_> =
                servers.clone().map(|server| scope.spawn(move || load(server, containers, exec))).collect();
            loads.into_iter().map(|load| load.join().unwrap()).collect()
        });
        compare(hosts, network, &dirs[servers], &reports);
    }
    for mut server in servers {
        server.kill().unwrap();
        server.wait().unwrap();
    }
}

fn create_networks(host: &Host) {
    process::need(&["nginx", "ab"]);
    for network in ["shop", "blog"] {
        host.warren(&["network", "create", network]).ok();
        host.warren(&["network", "update", network, "--requests", "on"]).ok();
    }
}

#[test]
#[ignore = "starts three Docker daemons: make map-check"]
fn the_numbers_agree_with_nginx_and_ab_in_docker() {
    let lab = Lab::new("proof");
    let hosts = ["a", "b", "c"].map(|name| lab.host(name));
    let dockers = hosts.each_ref().map(Docker::start);
    tests::lab::start(&hosts);
    create_networks(&hosts[0]);
    let image =
        image_of(lab.dir(), &["/usr/sbin/nginx", "/usr/bin/ab", "/etc/passwd", "/etc/group"], |_| Ok(()));
    dockers.iter().for_each(|docker| _ = docker.run(&["import", image.to_str().unwrap(), "proof"]).ok());
    let dir = lab.dir().join("nginx");
    let containers = CONTAINERS.map(|(network, app, host)| {
        let (docker, dir) = (&dockers[host], dir.display());
        eventually(seconds(10), "Docker has the network", || want(docker.run(&["network", "inspect", network]).code == 0, ()));
        let run = format!("run -d --name {network} --network {network} --label warren.app={app} -v {dir}:{dir} proof sleep 600");
        docker.run(&run.split(' ').collect::<Vec<_>>()).ok();
        docker.container(network)
    });
    let sockets = dockers.each_ref().map(|docker| format!("unix://{}", docker.socket().display()));
    prove(&dir, &hosts, &containers, &|container, program| {
        let (name, _, host) = CONTAINERS[container];
        let mut command = Command::new("docker");
        command.args(["-H", &sockets[host], "exec", name, program]);
        command
    });
    CONTAINERS.iter().for_each(|(name, _, host)| _ = dockers[*host].run(&["rm", "-f", name]).ok());
}

#[test]
#[ignore = "saturates the machine for a minute: make map-check"]
fn floods_are_estimated_from_a_sample_in_bounded_memory() {
    let lab = Lab::new("flood");
    let hosts = lab.region(&["a"]);
    let host = &hosts[0];
    create_networks(host);
    let [web, api] = ["web", "api"].map(|app| host.container(app));
    web.join("shop", "web", "web");
    let address = api.join("shop", "api", "web").address;
    wait_observed(api.netns(), 1, 1);
    let config = NGINX.replace("proxy_pass http://unix:DIR/app.sock", "access_log off; return 200 ok");
    fs::write(lab.dir().join("nginx.conf"), config).unwrap();
    let arguments = format!("-e stderr -c nginx.conf -p {}", lab.dir().display());
    let _nginx = process::Background::start(api.netns().command("nginx"), &arguments);
    eventually(seconds(10), "nginx is listening", || want(api.netns().run("ss -Hltn").contains(":80 "), ()));
    let counted = |what| host.metric(&format!("warren_app_{what}_total"), &[]);
    let send = |flags, count: f64| {
        let before = counted("requests");
        web.netns().run(&format!("ab {flags} -n {count} http://{address}/"));
        // Wait until the cached reading has expired and the agent has stopped sampling.
        pause(seconds(1));
        let seen = counted("requests") - before;
        eprintln!(
            "ab {flags}: {count} requests, {seen} counted, {} connections in all",
            counted("connections")
        );
        seen / count
    };
    let resident_kb = || -> u64 {
        let status = fs::read_to_string(format!("/proc/{}/status", host.agent_pid())).unwrap();
        status.split_whitespace().skip_while(|word| *word != "RssAnon:").nth(1).unwrap().parse().unwrap()
    };
    let count = std::env::var("WARREN_FLOOD_REQUESTS").map_or(200_000.0, |count| count.parse().unwrap());
    let before_kb = resident_kb();
    assert!((send("-c 32", count) - 1.0).abs() < 0.05);
    assert!((counted("connections") / count - 1.0).abs() < 0.001);
    assert!((send("-k -c 32", count) - 1.0).abs() < 0.05);
    edge(host, "shop", ["web", "api"], |edge| edge.approximate);
    assert_eq!(send("-k", 501.0), 1.0, "counts are exact again");
    eprintln!("the agent used {before_kb} kB before the floods and {} kB after", resident_kb());
    assert!(resident_kb() < before_kb + 16_000);
}

#[test]
#[ignore = "starts a Docker daemon: make map-check"]
fn the_commands_of_the_guide_work() {
    let lab = Lab::new("traffic-guide");
    let hosts = [lab.host("a")];
    let docker = Docker::start(&hosts[0]);
    tests::lab::start(&hosts);
    let run = |line: &str| {
        let mut shell = hosts[0].netns().command("sh");
        shell
            .env("DOCKER_HOST", format!("unix://{}", docker.socket().display()))
            .env("WARREN_SOCKET", hosts[0].socket());
        let line = line
            .replace("warren", process::warren().to_str().unwrap())
            .replace("busybox", &format!("{IMAGE} busybox"));
        Outcome::of(line.clone(), &shell.args(["-c", &line]).output().unwrap()).ok().stdout.clone()
    };
    for step in guide::steps(include_str!("../../../../docs/guides/traffic.md")) {
        let words = step.output.iter().flat_map(|line| line.split(' '));
        let words = words.filter(|word| !word.starts_with(|first: char| first.is_ascii_digit()));
        eventually(seconds(10), &step.command, || {
            let output = run(&step.command);
            want(words.clone().all(|word| output.contains(word)), output)
        });
        if step.command.contains(" map ") {
            assert_eq!(run(&format!("{} --follow | grep -c -m 2 FROM", step.command)).trim(), "2");
        }
    }
}

#[test]
fn the_numbers_agree_with_nginx_and_ab_in_namespaces() {
    let lab = Lab::new("proof-ns");
    let hosts = ["a", "b", "c"].map(|name| lab.host(name));
    // Start the agents one at a time: on an emulated machine, three engines that start together time out.
    for host in &hosts {
        host.start_agent();
        host.wait_serving();
    }
    hosts.iter().for_each(Host::wait_ready);
    hosts.iter().for_each(|host| host.wait_hosts(hosts.len()));
    create_networks(&hosts[0]);
    let containers = CONTAINERS.map(|(network, app, host)| {
        let container = hosts[host].container(&format!("{network}{host}"));
        container.join(network, app, "web");
        container
    });
    let containers = containers.each_ref().map(|container| container.netns().clone());
    prove(lab.dir(), &hosts, &containers, &|container, program| containers[container].command(program));
}
