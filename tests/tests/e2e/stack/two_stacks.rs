//! Two Docker hosts with a stack each. One Traefik reads the catalog. The control is a Traefik on each host's `docker.sock`.

use std::collections::BTreeSet;
use std::fs;
use std::io::{self, Write as _};
use std::net::{Ipv4Addr, TcpStream};

use serde_json::{Value, json};
use tests::clients::http;
use tests::programs::catalog::{Traefik, socket, stack_program};
use tests::programs::docker::{Docker, IMAGE};
use tests::{Container, Host, Lab, Netns, eventually, lab, patience, seconds, want};

use crate::runtimes::shop::{has_network, words};

/// The user `a` with the password `a`, and likewise `b`.
pub const USERS: [&str; 2] = ["a:{SHA}hvfkN/qlp/zhXR3cuerq6jd2Z7g=", "b:{SHA}6dcfXufJLW3J6S/9rRe4vUlBj5g="];
pub const LOGINS: [&str; 3] = ["", "YTph", "Yjpi"];
const OPTIONS: &str = "--entrypoints.tcp-a.address=:81 --entrypoints.tcp-b.address=:82 \
                       --providers.providersthrottleduration=100ms --providers.docker.constraints=!Label(`zone`,`lan`)";

pub struct TwoStacks {
    /// The container on the first host whose Traefik reads the catalog. Its labels define the middleware `guard`.
    pub proxy: Netns,
    controls: [ControlProxy; 2],
    pub dockers: [Docker; 2],
    pub hosts: [Host; 2],
}

struct ControlProxy {
    _traefik: Traefik,
    container: Container,
}

#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct SiteRequest {
    pub domain: String,
    pub port: u16,
    pub login: &'static str,
}

/// Each is a status other than 404, with the name of the container if that has answered.
pub type SiteAnswers = BTreeSet<String>;

impl SiteRequest {
    pub fn to(domain: &str) -> SiteRequest {
        SiteRequest { domain: domain.to_owned(), port: 80, login: "" }
    }

    /// Repeats the request until each container of a service has had its turn.
    pub fn answers(&self, proxy: &Netns) -> SiteAnswers {
        let mut answers = SiteAnswers::new();
        for _ in 0..8 {
            match proxy.enter(|| self.send()) {
                Ok(response) if response.status == 404 => break,
                Ok(response) if response.status == 200 => {
                    answers.insert(format!("200 {}", response.body.trim()))
                }
                Ok(response) => answers.insert(response.status.to_string()),
                Err(error) => answers.insert(error.to_string()),
            };
        }
        answers
    }

    fn send(&self) -> io::Result<http::Response> {
        let SiteRequest { domain, port, login } = self;
        let mut stream = TcpStream::connect((Ipv4Addr::LOCALHOST, *port))?;
        stream.set_read_timeout(Some(patience(seconds(2))))?;
        stream.write_all(
            format!("GET / HTTP/1.0\r\nHost: {domain}\r\nAuthorization: Basic {login}\r\n\r\n").as_bytes(),
        )?;
        http::read_response(stream)
    }
}

/// A Compose service that answers with this name.
pub fn web_service(name: &str, port: u16, labels: &[String]) -> Value {
    json!({
        "image": IMAGE,
        "command": ["sh", "-c", format!("echo {name} >index.html; exec busybox httpd -f -p {port}")],
        "stop_signal": "SIGKILL",
        "expose": [port],
        "labels": ([&["traefik.enable=true".to_owned()], labels].concat()),
    })
}

/// A Compose service that never listens, and only defines a middleware.
pub fn label_carrier(middleware: &str, users: &str) -> Value {
    let mut service =
        web_service("", 80, &[format!("traefik.http.middlewares.{middleware}.basicauth.users={users}")]);
    service["command"] = json!(["sleep", "100000"]);
    service
}

/// Starts a Traefik on the catalog, in the container `proxy`.
#[track_caller]
pub fn run_proxy(host: &Host, docker: &Docker, program: &str, options: &str) -> Netns {
    let line = format!(
        "run -d --name proxy --network shop --expose 80 -v /lib:/lib:ro -v /lib64:/lib64:ro -v {}:/traefik:ro -v {}:/catalog:ro \
         -l traefik.enable=true -l traefik.http.middlewares.guard.basicauth.users={} {IMAGE} /traefik {options} \
         --entrypoints.web.address=:80 --global.checknewversion=false --providers.docker.exposedbydefault=false \
         --providers.docker.endpoint=unix:///catalog/docker.sock",
        stack_program(program).display(),
        socket(host).with_file_name("").display(),
        USERS[0]
    );
    docker.run(&words(&line)).ok();
    eventually(seconds(60), "Traefik reads the catalog", || {
        let report = host.shell("warren catalog proxy");
        want(report.code == 0, (report, docker.run(&["logs", "proxy"])))
    });
    docker.container("proxy")
}

impl TwoStacks {
    pub fn start(lab: &Lab, program: &str, prepare: impl Fn(&Host)) -> TwoStacks {
        let hosts = ["a", "b"].map(|name| lab.host(name));
        let dockers = hosts.each_ref().map(Docker::start);
        for host in &hosts {
            prepare(host.set("gossip.interval_ms", "500"));
        }
        lab::start(&hosts);
        hosts[0].shell("warren network create shop").ok();

        let controls = [0, 1].map(|place| {
            has_network(&dockers[place]);
            let container = hosts[place].bare_container(&format!("control{place}"));
            container.join("shop", "control", "web");
            let traefik = Traefik::start_with(program, container.netns(), &dockers[place].socket(), OPTIONS);
            ControlProxy { _traefik: traefik, container }
        });

        let proxy = run_proxy(&hosts[0], &dockers[0], program, OPTIONS);
        TwoStacks { proxy, controls, dockers, hosts }
    }

    /// Makes a host run these services of a project.
    #[track_caller]
    pub fn deploy(&self, place: usize, project: &str, services: &Value) {
        let file = json!({ "name": project, "services": services, "networks": { "default": { "name": "shop", "external": true } } });
        fs::write(self.hosts[place].dir().join("compose.yaml"), file.to_string()).unwrap();
        self.compose(place, "up -d --remove-orphans");
    }

    #[track_caller]
    pub fn compose(&self, place: usize, line: &str) {
        let program = stack_program("docker-compose").display().to_string();
        self.dockers[place].client(&program, self.hosts[place].dir(), &words(line)).ok();
    }

    /// What either host answers by itself.
    pub fn control_answers(&self, request: &SiteRequest) -> SiteAnswers {
        self.controls.iter().flat_map(|control| request.answers(control.container.netns())).collect()
    }
}
