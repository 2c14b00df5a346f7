//! The status page, with real agents and real traffic.

use std::collections::BTreeMap;
use std::fs;
use std::net::Ipv4Addr;
use std::path::Path;
use std::process::Stdio;

use tests::checks::findings::wait_for_finding;
use tests::ids::PN;
use tests::process::{self, Background};
use tests::{Container, Host, Lab, eventually, seconds, want};

#[track_caller]
fn shows(host: &Host, path: &str, text: &str) {
    eventually(seconds(60), &format!("{path} shows {text}"), || {
        let page = host.get(path).map_err(|error| error.to_string())?.body;
        want(page.contains(text), page.split("main>").nth(1))
    });
}

#[test]
fn the_page_explains_only_edges_of_the_map_and_not_for_other_sites() {
    let lab = Lab::new("page");
    let hosts = lab.region(&["a", "b"]);
    let (web, db) = (hosts[0].container("web"), hosts[1].container("db"));
    web.join(PN, "web", "web");
    let _client = repeat(&web, db.join(PN, "db", "web").address, 5432, 1);
    shows(&hosts[0], "/", "Explain web to db: failing, refused");
    for (header, edge, expected) in [
        ("warren-page:1", "from=web&to=db", "db is refusing connections on port 5432"),
        ("warren-page:1", "from=db&to=web", "no such edge"),
        ("origin:http://evil.example", "from=web&to=db", "warren-page is missing"),
    ] {
        let url = format!("http://127.0.0.1:9479/explain?network={PN}&{edge}");
        let response = hosts[0].netns().run(&format!("curl -s --noproxy * -H {header} {url}"));
        assert!(response.contains(expected), "{header} {edge}: {response}");
    }
    let page = hosts[0].get("/?network=%3Cevil%3E&app=%3Cevil%3E").unwrap();
    assert_eq!(page.status, 404);
    assert!(page.body.contains("No network found") && !page.body.contains("evil"), "{page:?}");
    assert!(page.head.iter().any(|line| line.contains("frame-ancestors 'none'")), "{:?}", page.head);
}

#[test]
fn findings_on_the_page_name_no_target_and_no_invitation() {
    let lab = Lab::new("page-private");
    let hosts = ["a", "b"].map(|name| lab.host(name));
    let [a, b] = &hosts;
    a.make_issuer();
    tests::lab::start(&hosts);
    a.shell("warren network create shop && warren expose -d --network shop db 5432=127.0.0.77:15432").ok();
    let invitation =
        a.shell("warren invite --to 192.0.2.78 -o json").json()["id"].as_str().unwrap().to_owned();
    let secrets = ["127.0.0.77", "15432", "192.0.2.78", &invitation];

    wait_for_finding(a, ("target-down", "127.0.0.77"), seconds(30));
    wait_for_finding(a, ("invited-host-silent", "192.0.2.78"), seconds(30));
    assert_page_hides(a, "exposed service is down", &secrets);

    eventually(seconds(10), "b has a's access list", || {
        let lists = fs::read_to_string(b.dir().join("state/access.json")).unwrap_or_default();
        want(lists.contains(&invitation), lists)
    });
    a.stop_agent();
    for name in ["forwards.json", "invitations.json", "access.json"] {
        fs::remove_file(a.dir().join("state").join(name)).unwrap();
    }
    a.restart_agent();
    wait_for_finding(a, ("access-lost", "127.0.0.77:15432"), seconds(30));
    wait_for_finding(a, ("access-lost", &invitation), seconds(30));
    assert_page_hides(a, "this host has lost", &secrets);
}

#[track_caller]
fn assert_page_hides(host: &Host, shown: &str, secrets: &[&str]) {
    let page = host.get("/").unwrap().body;
    let content = page.split("main>").nth(1).unwrap();
    for secret in secrets {
        assert!(!content.contains(secret), "{secret}: {content}");
    }
    assert!(content.contains(shown), "{content}");
}

/// Connects twice a second, and sends `kilobytes` kB on each connection.
fn repeat(client: &Container, to: Ipv4Addr, port: u16, kilobytes: u32) -> Background {
    process::need(&["busybox"]);
    let send = format!("head -c {kilobytes}000 /dev/zero | busybox nc -w 5 {to} {port}");
    let mut shell = client.netns().command("sh");
    shell
        .args(["-c", &format!("for _ in $(seq 1800); do sleep 0.5; {send}; done")])
        .stdout(Stdio::null())
        .stderr(Stdio::null());
    Background::start(shell, "")
}

/// Runs a scenario from `page/visit.cjs` in Chromium, and saves the screenshots in `target/browser`.
#[track_caller]
fn visit(host: &Host, name: &str) {
    run_script(host, &["node"], "visit.cjs", name);
}

/// Uses the page with the screen reader Orca, and saves its speech in `target/browser/speech.txt`.
#[track_caller]
fn listen(host: &Host) {
    process::need(&["orca", "xdotool", "xvfb-run", "dbus-run-session"]);
    run_script(host, &["xvfb-run", "--auto-servernum", "dbus-run-session", "node"], "listen.cjs", "shop");
}

#[track_caller]
fn run_script(host: &Host, interpreter: &[&str], script: &str, argument: &str) {
    process::need(&["chromium", "node"]);
    let tests = Path::new(env!("CARGO_MANIFEST_DIR"));
    let dir = tests.join("../target/browser");
    assert!(dir.join("node_modules").exists(), "Puppeteer and axe-core are missing: run `make monitoring`");
    let mut node = host.netns().command(interpreter[0]);
    node.args(&interpreter[1..]).env("NODE_PATH", dir.join("node_modules")).current_dir(dir);
    let status = node.arg(tests.join("tests/e2e/observation/page").join(script)).arg(argument).status();
    assert!(status.is_ok_and(|status| status.success()), "`{script} {argument}` failed");
}

/// A network with its apps, and the servers and clients in them.
struct Apps<'a> {
    network: &'a str,
    hosts: &'a [Host],
    processes: Vec<Background>,
    /// The most recently added container of each app, with its address.
    containers: BTreeMap<String, (Container, Ipv4Addr)>,
}

impl<'a> Apps<'a> {
    fn new(network: &'a str, hosts: &'a [Host]) -> Apps<'a> {
        hosts[0].warren(&["network", "create", network]).ok();
        Apps { network, hosts, processes: Vec::new(), containers: BTreeMap::new() }
    }

    fn add(&mut self, app: &str, hosts: &[usize]) {
        for host in hosts {
            let container = self.hosts[*host].bare_container(&format!("{}-{app}", self.network));
            let address = container.join(self.network, app, "web").address;
            self.containers.insert(app.to_owned(), (container, address));
        }
    }

    fn run(&mut self, app: &str, program: &str, args: &str) {
        self.processes.push(Background::start(self.containers[app].0.netns().command(program), args));
    }

    fn serve_tcp(&mut self, app: &str, port: u16) {
        self.run(app, "busybox", &format!("nc -ll -p {port} -e cat"));
    }

    fn tcp(&mut self, from: &str, to: &str, port: u16, kilobytes: u32) {
        self.processes.push(repeat(&self.containers[from].0, self.containers[to].1, port, kilobytes));
    }

    /// Starts nginx in the app `to`, and sends it `rate` requests per second from the app `from`.
    fn http(&mut self, from: &str, to: &str, rate: u32) {
        let file = self.hosts[0].dir().join(format!("{to}.conf")).display().to_string();
        let server = format!("access_log off; server {{ listen 8080; return 200 {}; }}", "x".repeat(2000));
        let config =
            format!("daemon off; master_process off; pid {file}.pid; events {{}} http {{ {server} }}");
        fs::write(&file, config).unwrap();
        self.run(to, "nginx", &format!("-c {file}"));
        eventually(seconds(20), "nginx is listening", || {
            want(fs::exists(format!("{file}.pid")).unwrap(), &file)
        });
        self.run(from, "hey", &format!("-z 15m -c 2 -q {} http://{}:8080/", rate / 2, self.containers[to].1));
    }
}

/// This test writes `target/browser/map.png`, the screenshot in the README.
#[test]
#[ignore = "needs Chromium: make monitoring"]
fn a_browser_shows_traffic_and_explains_failures() {
    process::need(&["nginx", "hey", "busybox"]);
    let lab = Lab::new("browser");
    let hosts = lab.region_without_links(&["host-a", "host-b", "host-c"]);
    let mut blog = Apps::new("blog", &hosts);
    ["proxy", "ghost", "mysql"].iter().zip(0..).for_each(|(app, host)| blog.add(app, &[host]));
    blog.serve_tcp("mysql", 3306);
    blog.http("proxy", "ghost", 10);
    blog.tcp("ghost", "mysql", 3306, 2);

    let mut shop = Apps::new("shop", &hosts);
    hosts[0].warren(&["network", "update", "shop", "--requests", "on"]).ok();
    shop.add("api", &[0, 2, 1]);
    shop.add("storefront", &[1, 0]);
    for (app, host) in
        [("gateway", 0), ("worker", 0), ("search", 1), ("redis", 1), ("postgres", 2), ("mailer", 2)]
    {
        shop.add(app, &[host]);
    }
    shop.serve_tcp("postgres", 5432);
    shop.serve_tcp("redis", 6379);
    shop.http("gateway", "storefront", 84);
    shop.http("storefront", "api", 126);
    shop.http("storefront", "search", 18);
    shop.tcp("api", "postgres", 5432, 90);
    shop.tcp("api", "redis", 6379, 12);
    shop.tcp("worker", "postgres", 5432, 5);
    shop.tcp("worker", "mailer", 25, 1);
    shows(&hosts[0], "/", "failing, refused");
    visit(&hosts[0], "small");
    visit(&hosts[0], "shop");
    listen(&hosts[0]);

    let chain = "add table inet cut ; add chain inet cut in { type filter hook input priority 0 ; }";
    hosts[2].netns().run(&format!("nft {chain} ; add rule inet cut in udp dport 4789 drop"));
    visit(&hosts[0], "broken");
}

#[test]
#[ignore = "needs Chromium: make monitoring"]
fn a_browser_shows_a_bad_line() {
    let lab = Lab::new("brown-out");
    let hosts = lab.region(&["host-a", "host-b", "host-c"]);
    let mut shop = Apps::new("shop", &hosts);
    shop.add("proxy", &[0]);
    shop.add("web", &[2, 1]);
    shop.add("db", &[2]);
    // A child of `serve_tcp` would outlive the test if the line lost the end of its connection.
    let _servers = [shop.containers["web"].0.echo(80), shop.containers["db"].0.echo(5432)];
    shop.tcp("proxy", "web", 80, 2);
    shop.tcp("web", "db", 5432, 2);
    shows(&hosts[0], "/", "Explain web to db");

    hosts[2].lose_packets(30);
    shows(&hosts[0], "/", "1 of 2 on bad line");
    visit(&hosts[0], "lossy");
}

#[test]
#[ignore = "needs Chromium: make monitoring"]
fn a_browser_shows_200_apps() {
    let lab = Lab::new("apps");
    let hosts = lab.region(&["host-a", "host-b", "host-c"]);
    let mut apps = Apps::new("platform", &hosts);
    let teams = "ads auth billing cart catalog chat docs fraud geo mail media orders pricing recommendations \
                 reviews search shipping stock tax users";
    let parts = ["api", "db", "cache", "queue", "index", "store", "web", "cron", "admin", "worker"];
    for team in teams.split(' ') {
        parts.iter().zip(0..).for_each(|(part, n)| apps.add(&format!("{team}-{part}"), &[n % 3]));
    }
    let _servers: Vec<_> = apps.containers.values().map(|(container, _)| container.echo(80)).collect();
    for team in teams.split(' ') {
        let calls =
            parts[1..6].iter().map(|to| ("api", *to)).chain(parts[6..].iter().map(|from| (*from, "api")));
        for (from, to) in calls {
            let [from, to] = [from, to].map(|part| &apps.containers[&format!("{team}-{part}")]);
            eventually(seconds(30), "the apps connect", || {
                from.0.ask_tcp(to.1, 80).map_err(|e| e.to_string())
            });
        }
    }
    for team in ["billing", "cart", "orders", "search"] {
        apps.tcp(&format!("{team}-api"), "auth-api", 80, 1);
        apps.tcp(&format!("{team}-web"), &format!("{team}-api"), 80, 1);
    }
    apps.tcp("billing-api", "tax-api", 81, 1);
    shows(&hosts[0], "/", "failing, refused");
    visit(&hosts[0], "large");
}
