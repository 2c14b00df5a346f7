//! Backends are replaced under load, behind an nginx that resolves their name once.

use std::fs;
use std::net::UdpSocket;
use std::time::Duration;

use tests::load::{Backend, Load};
use tests::process::{self, Background};
use tests::wait::pause;
use tests::{Container, Host, Lab, eventually, seconds, want};

use super::shop::{App, PORT, region, stable, warren};

/// Starts a backend that listens only some time after it has joined.
fn backend(host: &Host, name: &str) -> (Backend, Container) {
    let container = host.container(name);
    container.attach("shop", "api", &["--wait", "5000"]).ok();
    pause(Duration::from_millis(1200));
    (Backend::start(container.netns(), PORT), container)
}

fn stop(host: &Host, (server, container): (Backend, Container)) {
    warren(host, &format!("drain {}", container.name())).ok();
    // Requests that were under way when the drain returned.
    pause(tests::patience(Duration::from_millis(500)));
    drop(server);
    container.detach("shop").ok();
}

#[test]
fn no_request_through_nginx_fails_while_backends_are_replaced() {
    process::need(&["nginx"]);
    let lab = Lab::new("deploys");
    let [a, b, c] = &region(&lab, ["a", "b", "c"], "--balance on");
    let (one, two, proxy) = (backend(b, "one"), backend(c, "two"), a.container("proxy"));
    proxy.join("shop", "proxy", "web");
    // nginx reads the machine's resolv.conf here, so the test resolves the name for it.
    let upstream = stable(&proxy, "any.web.api.shop.internal");
    let paths = ["client_body", "proxy", "fastcgi", "uwsgi", "scgi"]
        .map(|kind| format!("{kind}_temp_path .;"))
        .concat();
    let server = format!("server {{ listen 80; location / {{ proxy_pass http://{upstream}:{PORT}; }} }}");
    let config = format!(
        "daemon off; master_process off; user root; pid nginx.pid; events {{ worker_connections 900; }} \
         http {{ access_log off; {paths} {server} }}"
    );
    fs::write(lab.dir().join("nginx.conf"), config).unwrap();
    let _nginx = Background::start(
        proxy.netns().command("nginx"),
        &format!("-e stderr -c nginx.conf -p {}", lab.dir().display()),
    );
    eventually(seconds(10), "nginx is listening", || {
        want(proxy.netns().run("ss -Hltn").contains(":80 "), ())
    });

    let load = Load::start(proxy.netns(), ([127, 0, 0, 1], 80).into(), 20, false);
    let three = backend(b, "three");
    stop(b, one);
    stop(c, two);
    // The only backend is recreated.
    stop(b, three);
    let four = backend(c, "four");
    // The client's agent misses a deploy.
    a.kill_agent();
    let five = backend(b, "five");
    a.restart_agent();
    b.wait_hosts(3);
    c.wait_hosts(3);
    stop(c, four);
    let report = load.stop();
    assert!(report.sent > 40 && report.failed.is_empty(), "{report:?}");
    drop(five);
}

#[test]
fn connections_avoid_backends_that_have_gone_without_notice() {
    let lab = Lab::new("deploys-gone");
    let [a, b, c] = &region(&lab, ["a", "b", "c"], "--balance on");
    let (client, one) = (App::start(a, "client", "client", "").container, App::start(b, "one", "api", ""));
    let api = stable(&client, "api");
    let socket = client.netns().enter(|| UdpSocket::bind("0.0.0.0:0")).unwrap();
    socket.set_read_timeout(Some(seconds(1))).unwrap();
    let flow_reaches = |name: &str| {
        eventually(seconds(10), &format!("the UDP flow reaches {name}"), || {
            let mut reply = [0; 16];
            socket
                .send_to(&[0; 16], (api, PORT))
                .and_then(|_| socket.recv(&mut reply))
                .map_err(|e| e.to_string())?;
            want(reply.starts_with(name.as_bytes()), reply)
        })
    };
    flow_reaches("one");
    let _two = App::start(a, "two", "api", "");
    one.container.detach("shop").ok();
    flow_reaches("two");

    // One backend has closed its port, and the host of another is lost.
    let (closed, _lost) = (b.container("closed"), App::start(c, "lost", "api", ""));
    closed.join("shop", "api", "web");
    c.cut();
    let connect =
        || client.netns().enter(|| std::net::TcpStream::connect_timeout(&(api, PORT).into(), seconds(90)));
    std::thread::scope(|scope| (0..12).for_each(|_| _ = scope.spawn(|| connect().unwrap())));
}
