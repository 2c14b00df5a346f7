//! A typical deployment: nginx has a published port, and its backend on another host has none. The test uses the
//! configuration from the guide.

use std::collections::BTreeSet;
use std::fs;
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpStream};
use std::path::{Path, PathBuf};

use tests::docker::{Docker, IMAGE, image_of};
use tests::ids::{AP, PN, name};
use tests::traffic::ask_tcp;
use tests::{Host, Lab, Netns, eventually, guide, http, patience, process, seconds, want};

const GUIDE: &str = include_str!("../../../../docs/guides/nginx.md");
const MODULE: &str = "/usr/lib/nginx/modules/ngx_http_modsecurity_module.so";
const NGINX: &str = "nginx:lab";
/// The host port that Docker publishes for nginx.
const PUBLISHED: u16 = 8080;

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

/// Writes a file into the host's directory, for a container to mount.
fn write_file(host: &Host, name: &str, text: &str) -> PathBuf {
    let path = host.dir().join(name);
    fs::write(&path, text).unwrap();
    path
}

fn start_nginx(host: &Host, docker: &Docker, template: &str) {
    docker.run(&["network", "create", "front"]).ok();
    let configuration = template.replace("${AP}", AP).replace("${PN}", PN);
    let configuration = write_file(host, "nginx.conf", &configuration);
    let mount = |file: &Path, target: &str| format!("{}:/etc/nginx/{target}:ro", file.display());
    let configuration = mount(&configuration, "nginx.conf");
    let rules = mount(
        &write_file(host, "modsecurity.conf", guide::file(GUIDE, "modsecurity.conf")),
        "rules.d/modsecurity.conf",
    );
    let app = format!("warren.app={AP}");
    let published = format!("{PUBLISHED}:80");
    let create = ["create", "--name", "nginx", "--network", "front", "-p", &published, "--label", &app];
    let volumes = ["--label", "warren.type=web", "-v", &configuration];
    let rules = if has_modsecurity() { vec!["-v", &rules] } else { Vec::new() };
    docker.run(&[&create[..], &volumes, &rules, &[NGINX]].concat()).ok();
    docker.run(&["network", "connect", "pn1", "nginx"]).ok();
    docker.run(&["start", "nginx"]).ok();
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
fn start_backend(docker: &Docker, container: &str) {
    let app = format!("warren.app={AP}");
    let serve = format!("mkdir /www; echo {container} > /www/index.html; busybox httpd -f -p 3000 -h /www");
    let run = ["run", "-d", "--name", container, "--network", "pn1", "--label", &app];
    let command = ["--label", "warren.type=myappbackend", IMAGE, "sh", "-c", &serve];
    docker.run(&[&run[..], &command].concat()).ok();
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
    dockers.iter().for_each(|docker| docker.network("pn1", PN, &[]));

    start_backend(back, "back-1");
    start_nginx(a, front, guide::file(GUIDE, "nginx.conf.template"));
    let outside = b.netns();
    wait_for_backends(outside, a.address(), &["back-1"]);
    if has_modsecurity() {
        let attack = fetch(outside, a.address(), "/?q=%3Cscript%3Ealert(1)%3C/script%3E");
        assert_eq!(attack.map(|(status, _)| status), Some(403));
    }

    start_backend(back, "back-2");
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
    let lookup = back.run(&["exec", "outsider", "nslookup", &name(&format!("myappbackend.{AP}"), PN)]);
    assert!(!lookup.stdout.contains(&private.to_string()), "{}", lookup.stdout);

    front.run(&["rm", "-f", "nginx"]).ok();
    front.run(&["network", "rm", "front"]).ok();
    back.run(&["rm", "-f", "back-2", "outsider"]).ok();
    lab.assert_clean();
}

#[test]
fn a_plain_proxy_pass_survives_a_rolling_deploy_and_hides_its_backend() {
    let lab = Lab::new("nginx-deploy");
    let hosts = ["a", "b", "c"].map(|name| lab.host(name));
    let dockers = hosts.each_ref().map(Docker::start);
    hosts[0].make_issuer();
    tests::lab::start(&hosts);
    let ([a, b, _], [front, ..]) = (&hosts, &dockers);
    import_nginx_image(front, a.dir());
    dockers.iter().for_each(|docker| docker.network("pn1", PN, &[]));
    [1, 2].into_iter().for_each(|at| start_backend(&dockers[at], &format!("old-{at}")));
    let commands =
        guide::steps(GUIDE).into_iter().map(|step| step.command.replace("$AP", AP).replace("$PN", PN));
    let run = |host: &Host, line: &str| _ = host.warren(&line.split(' ').skip(1).collect::<Vec<_>>()).ok();
    let commands: Vec<String> = commands.collect();
    run(b, &commands[0]);

    let location = guide::file(GUIDE, "in place of the location above");
    start_nginx(
        a,
        front,
        &format!("pid /tmp/pid; events {{}} http {{ access_log off; server {{ listen 80;\n{location} }} }}"),
    );
    wait_for_backends(b.netns(), a.address(), &["old-1", "old-2"]);

    let load = tests::load::Load::start(b.netns(), (a.address(), PUBLISHED).into(), 30, false);
    commands[1..].iter().for_each(|command| run(a, command));
    for at in [1, 2] {
        start_backend(&dockers[at], &format!("new-{at}"));
        run(&hosts[at], &format!("warren drain old-{at}"));
        dockers[at].run(&["stop", "-t", "2", &format!("old-{at}")]).ok();
    }
    wait_for_backends(b.netns(), a.address(), &["new-1", "new-2"]);
    let report = load.stop();
    assert!(report.sent > 60 && report.failed.is_empty(), "{report:?}");

    let (member, backends) = (b.container("member"), name(&format!("myappbackend.{AP}"), PN));
    member.join(PN, "other", "web");
    let refused = member.ask_tcp(member.addresses(&backends)[0], 3000).unwrap_err();
    assert_eq!(refused.kind(), std::io::ErrorKind::ConnectionRefused);
}
