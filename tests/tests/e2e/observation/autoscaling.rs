//! Tests the autoscaling guide's script, alert rules and dashboard against Docker and Prometheus.

use std::fs;
use std::io::Write as _;
use std::net::TcpStream;
use std::path::Path;
use std::process::Command;

use serde_json::{Value, json};
use tests::checks::guide;
use tests::process::{self, Background};
use tests::programs::docker::{Docker, IMAGE, compose_program};
use tests::wait::pause;
use tests::{Container, Host, Lab, eventually, seconds, want};

use crate::tables::shop::App;

const GUIDE: &str = include_str!("../../../../docs/guides/autoscaling.md");
const MONITORING: &str = include_str!("../../../../docs/guides/monitoring.md");
const EXAMPLES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/examples");
/// A shell script that serves `/`, and a slow 500 response at `/cgi-bin/fail`.
const SERVER: &str = r#"mkdir /tmp/cgi-bin; cd /tmp; echo ok > index.html
printf '#!/bin/sh\nsleep 2; echo "Status: 500 Failed"; echo' > cgi-bin/fail
busybox chmod +x cgi-bin/fail; exec busybox httpd -f"#;

fn example(name: &str) -> String {
    fs::read_to_string(Path::new(EXAMPLES).join(name)).unwrap()
}

/// Starts Prometheus with the guide's configuration, scraping every second.
fn start_prometheus(host: &Host) -> Background {
    fs::write(
        host.dir().join("prometheus.yml"),
        guide::file(MONITORING, "prometheus.yml").replace("15s", "1s"),
    )
    .unwrap();
    fs::write(host.dir().join("alerts.yml"), example("alerts.yml")).unwrap();
    let dir = host.dir().display();
    host.netns().run(&format!("promtool check config {dir}/prometheus.yml"));
    let args = format!("--config.file={dir}/prometheus.yml --storage.tsdb.path={dir}/tsdb --log.level=warn");
    Background::start(host.netns().command("prometheus"), &args)
}

/// Waits until a query has a result.
#[track_caller]
fn holds(host: &Host, query: &str) {
    eventually(seconds(90), query, || {
        let mut curl = host.netns().command("curl");
        curl.args([
            "-s",
            "http://127.0.0.1:9090/api/v1/query",
            "--data-urlencode",
            &format!("query={query}"),
        ]);
        let response: Value = serde_json::from_slice(&curl.output().unwrap().stdout).unwrap_or_default();
        want(response["data"]["result"][0].is_object(), response).inspect_err(|_| pause(seconds(1)))
    });
}

fn beside_compose_file(host: &Host, docker: &Docker, program: &str) -> Command {
    let mut command = host.netns().command(program);
    command.env("DOCKER_HOST", format!("unix://{}", docker.socket().display())).current_dir(host.dir());
    command
}

fn start_app(host: &Host, docker: &Docker) {
    for step in guide::steps(GUIDE) {
        host.warren(&step.command.split(' ').skip(1).collect::<Vec<_>>()).ok();
    }
    let server = format!("{IMAGE}\n    stop_signal: SIGKILL\n    command: {}", json!(["sh", "-c", SERVER]));
    let file = guide::file(GUIDE, "compose.yaml").replace("nginx:alpine", &server);
    fs::write(host.dir().join("compose.yaml"), file).unwrap();
    eventually(seconds(30), "Compose starts the app", || {
        let output =
            beside_compose_file(host, docker, &compose_program()).args(["up", "-d"]).output().unwrap();
        want(output.status.success(), output)
    });
}

/// Sends `rate` requests per second. Resolves the name through warren's name server for each request.
fn load(host: &Host, client: &Container, rate: u32, url: &str) -> Background {
    let status = host.warren(&["status", "-o", "json"]).json();
    let file = host.dir().join(format!("resolv-{}.conf", client.name()));
    fs::write(&file, format!("nameserver {}\n", status["nameserver"].as_str().unwrap())).unwrap();
    let hey = format!("hey -z 15m -c {rate} -q 1 -t 5 -disable-keepalive {url}");
    let mut command = client.netns().command("unshare");
    command.args([
        "-m",
        "sh",
        "-c",
        &format!("mount --bind {} /etc/resolv.conf && exec {hey}", file.display()),
    ]);
    Background::start(command, "")
}

#[test]
#[ignore = "needs Prometheus, and takes minutes: make monitoring"]
fn a_private_app_scales_up_and_down_with_its_load() {
    process::need(&["prometheus", "promtool", "hey", "jq", "curl"]);
    let lab = Lab::new("scale");
    let hosts = ["a", "b"].map(|name| lab.host(name));
    let ([a, b], docker) = (&hosts, Docker::start(&hosts[1]));
    hosts.iter().for_each(|host| _ = host.set("http.listen", "0.0.0.0:9479"));
    tests::lab::start(&hosts);
    start_app(b, &docker);
    let [web, worker] = ["web", "worker"].map(|app| {
        let client = a.container(app);
        client.join("shop", app, "web");
        client
    });
    let _prometheus = start_prometheus(b);
    let mut script = beside_compose_file(b, &docker, "bash");
    script.envs([("TARGET", "20"), ("MAX", "3"), ("WINDOW", "10s"), ("INTERVAL", "2"), ("DELAY", "5")]);
    script.env("COMPOSE", compose_program()).arg(format!("{EXAMPLES}/autoscale.sh"));
    let _script = Background::start(script, "shop api");
    let members = |count: u32| holds(b, &format!("sum(warren_app_members{{app='api'}}) == {count}"));
    let rate = "sum(rate(warren_app_requests_total{app='api'}[10s]))";

    holds(b, &format!("{rate} == 0"));
    let _base = load(a, &web, 5, "http://api/");
    holds(b, &format!("{rate} > 4.5 < 5.5"));
    members(1);
    holds(b, "absent(ALERTS)");
    let first = (web.addresses("api").into_iter().next().unwrap(), 80);
    let peak = load(a, &web, 50, "http://api/");
    members(3);
    holds(b, &format!("{rate} > 52 < 58"));
    eventually(seconds(20), "clients resolve all three containers", || {
        want(web.addresses("api").len() == 3, "")
    });

    // While an agent's metrics are missing, the script does not scale down, even long after its delay has passed.
    a.stop_agent();
    holds(b, "ALERTS{alertname='WarrenAgentDown'}");
    drop(peak);
    holds(b, &format!("max_over_time({rate}[12s:1s]) < 20"));
    members(3);
    let mut pipelined = web.netns().enter(|| TcpStream::connect(first)).unwrap();
    pipelined.write_all(&b"GET / HTTP/1.1\r\n\r\n".repeat(2)).unwrap();
    holds(b, "ALERTS{alertname='WarrenTrafficApproximate',app='api'}");
    a.start_agent();
    a.wait_ready();
    // HTTP pipelining makes one container's metrics approximate for a minute. The script still scales down, but keeps
    // one extra container until the metrics are exact again.
    members(2);
    members(1);

    let _faults =
        [(20, "http://api/cgi-bin/fail"), (2, "http://api:81/")].map(|(n, url)| load(a, &worker, n, url));
    for alert in ["ConnectionsRefused", "RequestsFail", "RequestsSlow"] {
        holds(b, &format!("ALERTS{{alertname='Warren{alert}',network='shop',app='api'}}"));
    }
    the_examples_use_metrics_that_exist(b);
    a.kill_agent();
    holds(b, "ALERTS{alertname='WarrenHostDead'}");
    holds(b, "ALERTS{alertname='WarrenFinding'}");
}

#[test]
#[ignore = "needs Prometheus: make monitoring"]
fn promtool_accepts_the_metrics_and_a_denied_client_raises_one_alert() {
    process::need(&["prometheus", "promtool", "hey", "curl"]);
    let lab = Lab::new("alerts");
    let hosts = ["a", "b"].map(|name| lab.host(name));
    let [a, b] = &hosts;
    a.make_issuer();
    for host in &hosts {
        host.set("http.listen", "0.0.0.0:9479");
    }
    tests::lab::start(&hosts);
    a.shell("warren network create shop --rules enforce && warren network update shop --requests on").ok();
    let web = App::start(a, "web", "web", "");
    let _db = App::start(b, "db", "db", "");
    let _prometheus = start_prometheus(b);

    let _denied = load(a, &web.container, 1, "http://db:3000/");
    holds(b, "count(count_over_time(warren_findings{code='connections-denied'}[1m]) > 3) == 2");
    holds(b, "ALERTS{alertname='WarrenTrafficDenied'} and on () count(ALERTS) == 1");

    for host in &hosts {
        host.shell("warren metrics --prometheus | promtool check metrics").ok();
        host.shell(
            "curl -sH 'Accept: text/plain; version=0.0.4' 127.0.0.1:9479/metrics | promtool check metrics",
        )
        .ok();
        host.shell("curl -sH 'Accept: text/plain' 127.0.0.1:9479/metrics | grep -x '# EOF'").ok();
    }
    a.shell("warren metrics | grep -x '# TYPE warren_dns_queries counter'").ok();
    let known = b.shell("curl -s 127.0.0.1:9090/api/v1/metadata").json();
    assert_eq!(known["data"]["warren_rules_denied"][0]["type"], "counter");

    // The denied client hides no other fault of the same app.
    a.shell("warren allow web db:81").ok();
    let _faults = ["http://db:81/", "http://cache/"].map(|url| load(a, &web.container, 1, url));
    holds(b, "ALERTS{alertname='WarrenFinding',code='connections-refused',instance!=''}");
    holds(b, "ALERTS{alertname='WarrenAppFinding',code='name-missing'}");
}

#[test]
#[ignore = "needs Prometheus: make monitoring"]
fn a_bad_line_raises_one_alert_and_fills_its_panels() {
    process::need(&["prometheus", "promtool", "curl"]);
    let lab = Lab::new("line-alert");
    let hosts = ["a", "b"].map(|name| lab.host(name));
    let [a, b] = &hosts;
    for host in &hosts {
        host.set("http.listen", "0.0.0.0:9479");
    }
    tests::lab::start(&hosts);
    let _members = [a.web(), b.web()];
    let _prometheus = start_prometheus(b);
    holds(b, "sum(warren_lines{state='good'}) == 2");

    // Only UDP, because the scrapes cross the same cable.
    a.drop_on_cable("meta l4proto udp numgen random mod 100 < 20");
    holds(b, "sum(warren_lines{state='bad'}) == 2");
    holds(b, "ALERTS{alertname='WarrenLineBad'} and on () count(ALERTS) == 1");
    a.shell("warren metrics --prometheus | promtool check metrics").ok();

    let dashboard: Value = serde_json::from_str(&example("dashboard.json")).unwrap();
    let queries = dashboard["panels"]
        .as_array()
        .unwrap()
        .iter()
        .filter_map(|panel| panel["targets"][0]["expr"].as_str());
    let about_lines = Vec::from_iter(queries.filter(|query| query.contains("warren_line")));
    assert_eq!(about_lines.len(), 3);
    for query in about_lines {
        holds(b, &format!("{query} > 0"));
    }
}

fn the_examples_use_metrics_that_exist(host: &Host) {
    let reference = include_str!("../../../../docs/reference/metrics.md");
    let text = example("alerts.yml") + &example("autoscale.sh");
    for name in
        text.split(|c: char| !c.is_alphanumeric() && c != '_').filter(|word| word.starts_with("warren_"))
    {
        assert!(reference.contains(name.trim_end_matches("_bucket")), "no metric {name}");
    }
    let dashboard: Value = serde_json::from_str(&example("dashboard.json")).unwrap();
    for variable in &dashboard["templating"]["list"].as_array().unwrap()[1..] {
        let arguments = variable["query"].as_str().unwrap().strip_prefix("label_values(").unwrap();
        let (series, label) = arguments.trim_end_matches(')').split_once(", ").unwrap();
        let labelled = format!("count by ({label}) ({series}) unless vector(0)");
        holds(host, &labelled.replace("$network", "shop"));
    }
    let panels = dashboard["panels"].as_array().unwrap();
    for target in panels.iter().flat_map(|panel| panel["targets"].as_array().unwrap()) {
        let query = target["expr"].as_str().unwrap().replace("$__rate_interval", "1m");
        holds(host, &query.replace("$network", "shop").replace("$app", ".*"));
    }
}
