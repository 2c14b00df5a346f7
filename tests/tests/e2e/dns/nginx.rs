//! A typical deployment: nginx has a published port, and its backend on another host has none. The tests use the
//! commands and the configuration of the guide.

use std::collections::BTreeSet;
use std::fs;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpStream};
use std::path::Path;

use tests::checks::guide;
use tests::clients::http;
use tests::clients::traffic::ask_tcp;
use tests::ids::{AP, PN, name};
use tests::programs::docker::{Docker, IMAGE, image_of};
use tests::{Host, Lab, Netns, eventually, patience, process, seconds, want};

const GUIDE: &str = include_str!("../../../../docs/guides/proxies.md");
const MODULE: &str = "/usr/lib/nginx/modules/ngx_http_modsecurity_module.so";
const NGINX: &str = "nginx";
/// The host port that Docker publishes for nginx.
const PUBLISHED: u16 = 80;

/// Builds a Docker image from the nginx that is installed on this machine.
fn import_nginx_image(docker: &Docker, dir: &Path) {
    process::need(&["nginx"]);
    let dir = dir.join("nginx");
    let files = ["/usr/sbin/nginx", "/usr/lib/nginx/modules", "/etc/nginx", "/usr/share/nginx/html"];
    let tar = image_of(&dir, &files, |root| {
        fs::create_dir_all(root.join("var/log/nginx"))?;
        fs::create_dir_all(root.join("var/lib/nginx"))?;
        std::os::unix::fs::symlink("/usr/lib/nginx/modules", root.join("usr/share/nginx/modules"))?;
        fs::write(root.join("etc/passwd"), "www-data:x:33:33::/:/bin/sh\nnobody:x:65534:65534::/:/bin/sh\n")?;
        fs::write(root.join("etc/group"), "www-data:x:33:\nnogroup:x:65534:\n")
    });
    let command = "CMD [\"/usr/sbin/nginx\", \"-g\", \"daemon off;\"]";
    docker.run(&["import", "--change", command, &tar.display().to_string(), NGINX]).ok();
}

/// The command of a guide that contains `part`.
fn command(page: &str, part: &str) -> String {
    let step = guide::steps(page).into_iter().find(|step| step.command.contains(part));
    step.unwrap_or_else(|| panic!("the guide has no command with {part}")).command
}

fn arguments(command: &str) -> Vec<&str> {
    command.split_whitespace().skip(1).collect()
}

/// Creates the guide's network, and waits until every Docker has it.
fn create_network(page: &str, host: &Host, dockers: &[Docker]) {
    let create = command(page, "network create");
    host.warren(&arguments(&create)).ok();
    for docker in dockers {
        if create.ends_with(PN) {
            docker.network(PN, PN, &[]);
        } else {
            eventually(seconds(20), "Docker has the network", || {
                want(docker.run(&["network", "inspect", "shop"]).code == 0, ())
            });
        }
    }
}

fn start_nginx(page: &str, host: &Host, docker: &Docker, configuration: &str) {
    fs::write(host.dir().join("nginx.conf"), configuration).unwrap();
    let mut run = command(page, "--name proxy");
    if has_modsecurity() {
        fs::write(host.dir().join("modsecurity.conf"), guide::file(page, "modsecurity.conf")).unwrap();
        let mount = page.split('`').find(|code| code.starts_with("-v $PWD/modsecurity.conf")).unwrap();
        run = run.replace(" -v ", &format!(" {mount} -v "));
    }
    docker.run(&arguments(&run.replace("$PWD", host.dir().to_str().unwrap()))).ok();
}

/// Whether nginx's ModSecurity module is installed. Not every distribution packages it.
fn has_modsecurity() -> bool {
    let installed = Path::new(MODULE).exists();
    if !installed {
        tests::process::left_out("nginx with ModSecurity", "libnginx-mod-http-modsecurity is not installed");
    }
    installed
}

/// Starts a backend that responds with its container name.
fn start_backend(page: &str, docker: &Docker, container: &str) {
    let run = command(page, "your-backend").replace("api-1", container).replace("your-backend", IMAGE);
    let serve = format!("mkdir /www; echo {container} > /www/index.html; busybox httpd -f -p 3000 -h /www");
    docker.run(&[arguments(&run), vec!["sh", "-c", &serve]].concat()).ok();
}

/// Requests `path` from nginx's published port. Returns the status and the body.
fn fetch(from: &Netns, nginx: IpAddr, path: &str) -> Option<(u16, String)> {
    from.enter(|| {
        let stream =
            TcpStream::connect_timeout(&SocketAddr::new(nginx, PUBLISHED), patience(seconds(2))).ok()?;
        stream.set_read_timeout(Some(patience(seconds(5)))).ok()?;
        let reply = http::ask(stream, "GET", path, "text/plain", b"").ok()?;
        Some((reply.status, reply.body.trim().to_owned()))
    })
}

/// Waits until twenty consecutive requests succeed and are served by exactly these backends.
#[track_caller]
fn wait_for_backends(from: &Netns, nginx: IpAddr, backends: &[&str]) {
    let expected: BTreeSet<(u16, String)> = backends.iter().map(|b| (200, (*b).to_owned())).collect();
    eventually(seconds(30), &format!("nginx's backends are {backends:?}"), || {
        let found: Option<BTreeSet<(u16, String)>> = (0..20).map(|_| fetch(from, nginx, "/")).collect();
        want(found.as_ref() == Some(&expected), format!("{found:?}"))
    });
}

#[test]
fn nginx_follows_a_private_backend() {
    let lab = Lab::new("nginx");
    let hosts = ["a", "b"].map(|name| lab.host(name));
    let dockers = hosts.each_ref().map(Docker::start);
    tests::lab::start(&hosts);
    let ([a, b], [front, back]) = (&hosts, &dockers);
    import_nginx_image(front, a.dir());
    create_network(GUIDE, a, &dockers);

    start_backend(GUIDE, back, "back-1");
    start_nginx(GUIDE, a, front, guide::file(GUIDE, "nginx.conf"));
    let outside = b.netns();
    wait_for_backends(outside, a.address(), &["back-1"]);
    if has_modsecurity() {
        let attack = fetch(outside, a.address(), "/?q=%3Cscript%3Ealert(1)%3C/script%3E");
        assert_eq!(attack.map(|(status, _)| status), Some(403));
    }

    start_backend(GUIDE, back, "back-2");
    wait_for_backends(outside, a.address(), &["back-1", "back-2"]);
    back.run(&["rm", "-f", "back-1"]).ok();
    wait_for_backends(outside, a.address(), &["back-2"]);

    // Non-members cannot reach the backend, even from the same host.
    back.run(&["run", "-d", "--name", "outsider", IMAGE, "sleep", "1000"]).ok();
    let members = b.members();
    let member = members.iter().find(|m| m["container"] == "back-2" && m["state"] == "ready").unwrap();
    let private: Ipv4Addr = member["address"].as_str().unwrap().parse().unwrap();
    let get = |from: &Netns| from.enter(|| ask_tcp((private, 3000).into(), b"GET / HTTP/1.0\r\n\r\n"));
    assert!(get(&back.container("outsider")).is_err());
    assert!(get(outside).is_err(), "the host cannot reach the backend either");
    let lookup = back.run(&["exec", "outsider", "nslookup", "api.shop.internal"]);
    assert!(!lookup.stdout.contains(&private.to_string()), "{}", lookup.stdout);

    front.run(&["rm", "-f", "proxy"]).ok();
    back.run(&["rm", "-f", "back-2", "outsider"]).ok();
    lab.assert_clean();
}

#[test]
fn a_plain_proxy_pass_survives_a_rolling_deploy_and_hides_its_backend() {
    deploy_and_hide("nginx-deploy", GUIDE, "shop", "web.api.shop.internal");
}

#[test]
fn a_plain_proxy_pass_works_with_ids_in_place_of_names() {
    let backends = name(&format!("web.{AP}"), PN);
    let page = GUIDE
        .replace("api.shop.internal", &format!("any.{backends}"))
        .replace("shop", PN)
        .replace("app=api", &format!("app={AP}"))
        .replace(" api:", &format!(" {AP}:"));
    deploy_and_hide("nginx-ids", &page, PN, &backends);
}

/// `backends` is the DNS name that lists the containers of the backend.
fn deploy_and_hide(lab: &str, page: &str, network: &str, backends: &str) {
    let lab = Lab::new(lab);
    let hosts = ["a", "b", "c"].map(|name| lab.host(name));
    let dockers = hosts.each_ref().map(Docker::start);
    hosts[0].make_issuer();
    tests::lab::start(&hosts);
    let ([a, b, _], [front, ..]) = (&hosts, &dockers);
    import_nginx_image(front, a.dir());
    create_network(page, a, &dockers);
    [1, 2].into_iter().for_each(|at| start_backend(page, &dockers[at], &format!("old-{at}")));
    let run = |host: &Host, line: &str| _ = host.warren(&arguments(line)).ok();
    run(a, &command(page, "--balance on"));

    let location = guide::file(page, "in place of the location above");
    start_nginx(
        page,
        a,
        front,
        &format!("pid /tmp/pid; events {{}} http {{ access_log off; server {{ listen 80;\n{location} }} }}"),
    );
    wait_for_backends(b.netns(), a.address(), &["old-1", "old-2"]);

    let load = tests::workloads::load::Load::start(b.netns(), (a.address(), PUBLISHED).into(), 30, false);
    run(a, &command(page, "warren allow"));
    run(a, &command(page, "--rules enforce"));
    for at in [1, 2] {
        start_backend(page, &dockers[at], &format!("new-{at}"));
        run(&hosts[at], &format!("warren drain old-{at}"));
        dockers[at].run(&["stop", "-t", "2", &format!("old-{at}")]).ok();
    }
    wait_for_backends(b.netns(), a.address(), &["new-1", "new-2"]);
    let report = load.stop();
    assert!(report.sent > 60 && report.failed.is_empty(), "{report:?}");

    let member = b.container("member");
    member.join(network, "other", "web");
    let refused = member.ask_tcp(member.addresses(backends)[0], 3000).unwrap_err();
    assert_eq!(refused.kind(), std::io::ErrorKind::ConnectionRefused);
}
