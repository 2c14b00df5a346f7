//! The guide's recipe for a deploy, and what `drain` waits for.

use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpListener, TcpStream, UdpSocket};
use std::os::unix::net::UnixStream;

use socket2::{Domain, Socket, Type};
use tests::checks::findings::break_and_undo;
use tests::process::Background;
use tests::programs::servers::{RunningServer, ServerFiles, ServerKind, wait_until_listening};
use tests::wait::pause;
use tests::workloads::load::Load;
use tests::{Container, Host, Lab, Outcome, eventually, patience, seconds, want};

use super::shop::{App, PORT, prints, region, stable, warren};

pub const ALWAYS: &[&str] = &["--balance", "always"];

/// A server in a container of the app `api`.
pub struct Replica<'h> {
    server: RunningServer,
    container: Container,
    host: &'h Host,
}

impl<'h> Replica<'h> {
    pub fn start(
        files: &ServerFiles,
        kind: ServerKind,
        host: &'h Host,
        name: &str,
        options: &[&str],
    ) -> Replica<'h> {
        let container = host.container(name);
        container.attach("shop", "api", options).ok();
        Replica { server: files.start(kind, container.netns()), container, host }
    }

    /// Returns what `drain` has printed.
    pub fn drain_and_stop(self) -> Outcome {
        let drained = warren(self.host, &format!("drain {}", self.container.name()));
        drained.ok();
        self.server.stop();
        self.container.detach("shop").ok();
        drained
    }
}

/// Sends requests through an nginx that has resolved `api` once, and gives it a second to accept.
pub fn load_through_nginx(files: &ServerFiles, proxy: &Container) -> (Load, Background) {
    // nginx reads the machine's resolv.conf here, so the test resolves the name for it.
    let upstream = stable(proxy, "api");
    wait_until_listening(proxy.netns(), (upstream, PORT).into());
    let nginx = Background::start(
        proxy.netns().command("nginx"),
        &files.proxy_arguments(&upstream.to_string()).unwrap(),
    );
    let own = ([127, 0, 0, 1], PORT).into();
    wait_until_listening(proxy.netns(), own);
    (Load::start(proxy.netns(), own, 50, false), nginx)
}

#[test]
fn no_request_through_nginx_fails_while_backends_are_replaced() {
    let lab = Lab::new("deploys");
    let ([a, b, c], files) = (&region(&lab, ["a", "b", "c"], ""), ServerFiles::build(lab.dir()));
    let start = |kind, host, name| Replica::start(&files, kind, host, name, ALWAYS);
    let (mut old, proxy) = (start(ServerKind::Nginx, b, "first"), a.container("proxy"));
    proxy.join("shop", "proxy", "web");
    let (load, _nginx) = load_through_nginx(&files, &proxy);
    for (kind, host, name) in
        [(ServerKind::Plain, c, "two"), (ServerKind::Plain, c, "three"), (ServerKind::Nginx, b, "four")]
    {
        let drained = std::mem::replace(&mut old, start(kind, host, name)).drain_and_stop();
        assert_eq!(drained.stderr, "");
    }
    let report = load.stop();
    assert!(report.sent > 20 && report.failed.is_empty(), "{:?} of {}", report.failed, report.sent);
}

#[test]
fn connections_wait_while_the_only_container_is_recreated_or_the_agent_restarts() {
    let lab = Lab::new("deploys-recreate");
    let ([a, b], files) = (&region(&lab, ["a", "b"], ""), ServerFiles::build(lab.dir()));
    let (old, client) = (Replica::start(&files, ServerKind::Nginx, b, "old", ALWAYS), a.container("client"));
    client.join("shop", "client", "web");
    let api = (stable(&client, "api"), PORT).into();
    wait_until_listening(client.netns(), api);
    let load = Load::start(client.netns(), api, 20, false);
    assert!(old.drain_and_stop().stderr.contains("api has no other container in shop"));
    let new = Replica::start(&files, ServerKind::Plain, b, "new", ALWAYS);
    wait_until_listening(client.netns(), api);
    let recreation = load.stop();

    let load = Load::start(client.netns(), api, 20, false);
    // The client's agent misses a start, and comes back with a stored view that may be seconds old.
    a.kill_agent();
    let _last = Replica::start(&files, ServerKind::Plain, b, "last", ALWAYS);
    a.restart_agent();
    [a, b].iter().for_each(|host| host.wait_hosts(2));
    new.drain_and_stop();
    let restart = load.stop();

    // A client tries again after 1, 3 and 7 s. The server needs 2 s to start, and a restart may cost one attempt.
    for (report, longest_wait) in [(recreation, seconds(8)), (restart, seconds(2))] {
        assert!(report.sent > 0 && report.failed.is_empty(), "{:?}", report.failed);
        assert!(report.took.iter().all(|took| *took < patience(longest_wait)), "{:?}", report.took);
    }
}

/// Starts a drain, and checks that it has not returned when `meanwhile` runs.
fn drain_waits(host: &Host, line: &str, meanwhile: impl FnOnce()) -> Outcome {
    std::thread::scope(|scope| {
        let drain = scope.spawn(|| warren(host, line));
        // Nothing shows that a drain is waiting.
        pause(patience(seconds(2)));
        assert!(!drain.is_finished(), "{:?}", drain.join());
        meanwhile();
        drain.join().unwrap()
    })
}

#[test]
fn drain_waits_for_the_successor_and_for_the_last_answers() {
    let lab = Lab::new("deploys-drain");
    let [a, b] = &region(&lab, ["a", "b"], "");
    let (client, old, new) =
        (App::start(a, "client", "client", "").container, b.container("old"), a.container("new"));
    let listener = old.netns().enter(|| TcpListener::bind(("::", PORT))).unwrap();
    old.attach("shop", "api", ALWAYS).ok();
    let api = stable(&client, "api");
    // One container with the label is enough.
    new.join("shop", "api", "web");
    let _local = new.netns().enter(|| TcpListener::bind(("127.0.0.1", PORT))).unwrap();
    let connect = || client.netns().enter(|| TcpStream::connect((api, PORT))).unwrap();
    // Every connection goes to the old container. Those that it has answered do not hold up a drain.
    let _idle = Vec::from_iter((0..10).map(|_| {
        let (stream, (mut accepted, _)) = (connect(), listener.accept().unwrap());
        accepted.write_all(b"hello").map(|()| (stream, accepted)).unwrap()
    }));
    let explained = warren(a, &format!("explain client new:{PORT}"));
    assert!(explained.code == 7 && explained.stdout.contains("listens only on 127.0.0.1"), "{explained:?}");
    prints(b, "ps -a -o wide", &format!("tcp/127.0.0.1:{PORT}"));
    let (mut request, mut echo) = (connect(), None);
    request.write_all(b"request").unwrap();

    let drained = drain_waits(b, "drain old", || {
        drop(_local);
        // A second port, such as one for metrics, is not what the clients need.
        let _metrics = new.netns().enter(|| TcpListener::bind(("0.0.0.0", 9090))).unwrap();
        eventually(seconds(10), "the new container listens", || {
            want(a.members().iter().all(|of| of["starting"] == false), ())
        });
        assert!(b.members().iter().all(|of| of["leaving"] == false));
        echo = Some(new.echo(PORT));
        prints(b, "ps", "draining");
        let (mut accepted, _) = listener.accept().unwrap();
        accepted.read_exact(&mut [0; 7]).unwrap();
        drain_waits(b, "drain old", || accepted.write_all(b"answer").unwrap()).ok();
    });
    assert_eq!(drained.stdout, "old is drained on 2 of 2 hosts\n");
    assert!(
        drained.stderr.starts_with("note: old still has 1") && drained.stderr.lines().count() == 1,
        "{drained:?}"
    );
    assert!((0..10).all(|_| client.ask_tcp(api, PORT).unwrap() == "new"));
    prints(a, &format!("explain client new:{PORT}"), &format!("listens on tcp/{PORT}, udp/{PORT}"));
    prints(a, "explain client new:81", "nothing listens on port 81");
}

#[test]
fn drain_takes_several_containers_and_names_an_app_that_has_none_left() {
    let lab = Lab::new("deploys-several");
    let [a] = &region(&lab, ["a"], "");
    let _apps = ["one", "two"].map(|name| App::start(a, name, "api", "--balance always"));
    warren(a, "drain one missing").refused(4, &["missing is not attached"]);
    warren(a, "drain --host one").refused(2, &["--host"]);
    a.warren(&["drain", " \n"]).refused(2, &["--host"]);
    assert!(a.members().iter().all(|of| of["leaving"] == false && of["draining"] == false));
    let drain = || {
        let drained = a.warren(&["drain", "one\ntwo\n", "one", "-o", "json"]).rows();
        assert_eq!(Vec::from_iter(drained.iter().map(|of| &of["container"])), ["one", "two"]);
        assert!(
            drained.iter().all(|of| of["notes"].to_string().contains("no other container")),
            "{drained:?}"
        );
    };
    break_and_undo(a, ("app-drained", "api in shop"), seconds(10), drain, |()| {
        warren(a, "drain --off two").ok().code
    });
}

#[test]
fn undoing_a_drain_says_if_the_host_is_drained() {
    let lab = Lab::new("deploys-host");
    let [a] = &region(&lab, ["a"], "");
    let _one = App::start(a, "one", "api", "");
    assert_eq!(warren(a, "drain --host -o json").json()["draining"], true);
    assert!(warren(a, "drain --off one").ok().stderr.contains("warren drain --host --off"));
    warren(a, "drain --host --off").ok();
    assert_eq!(warren(a, "drain --off one").ok().stderr, "");
}

#[test]
fn drain_waits_only_for_used_ports_and_only_as_long_as_asked() {
    let lab = Lab::new("deploys-unused");
    let [a] = &region(&lab, ["a"], "");
    let client = App::start(a, "client", "client", "");
    let [old, _new] = ["old", "new"].map(|name| App::start(a, name, "api", "--balance always"));
    let _metrics = old.container.echo(9100);
    client.ask(&old).unwrap();

    assert_eq!(warren(a, "drain old").ok().stderr, "");
    warren(a, "drain --off old").ok();

    client.container.ask_udp(old.attached.address, 9100, 16).unwrap();
    let drained = warren(a, "drain --timeout 0 old");
    assert!(drained.ok().stderr.contains("after 0 s") && drained.stderr.contains("port 9100"), "{drained:?}");
    warren(a, "drain --timeout 46 old").refused(2, &["the limit is 45 s"]);
    warren(a, "drain --timeout 0").refused(2, &["CONTAINER"]);
}

#[test]
fn a_slow_replica_beside_a_serving_one_does_not_use_up_a_drain() {
    let lab = Lab::new("deploys-slow");
    let [a] = &region(&lab, ["a"], "--balance on");
    let _apps = ["old", "other"].map(|name| App::start(a, name, "api", ""));
    let slow = a.container("slow");
    slow.join("shop", "api", "web");

    let drained = warren(a, "drain --timeout 20 old");
    assert_eq!(drained.ok().stderr, "");
    prints(a, "ps -o wide", "starting: it does not listen yet");
}

#[test]
fn the_last_answers_have_time_after_the_wait_for_a_successor() {
    let lab = Lab::new("deploys-last");
    let [a] = &region(&lab, ["a"], "--balance on");
    let client = App::start(a, "client", "client", "").container;
    let old = a.container("old");
    let listener = old.netns().enter(|| TcpListener::bind(("0.0.0.0", PORT))).unwrap();
    old.join("shop", "api", "web");
    let api = stable(&client, "api");
    let mut request = client.netns().enter(|| TcpStream::connect((api, PORT))).unwrap();
    request.write_all(b"request").unwrap();
    let late = a.container("late");
    late.join("shop", "api", "web");

    let mut _server = None;
    let drained = drain_waits(a, "drain --require-successor --timeout 12 old", || {
        pause(seconds(4));
        _server = Some(late.echo(PORT));
        prints(a, "ps", "draining");
        // The request ends after the timeout, but within the last step's own time.
        pause(seconds(7));
        drop(listener.accept().unwrap());
    });
    assert_eq!(drained.ok().stderr, "");
}

#[test]
fn a_drain_that_requires_a_successor_changes_nothing_without_one() {
    let lab = Lab::new("deploys-required");
    let [a] = &region(&lab, ["a"], "--balance on");
    let _old = App::start(a, "old", "api", "");
    let drain = "drain --require-successor --timeout 1 old";
    warren(a, drain).refused(6, &["nothing was drained", "no other container"]);

    let new = a.container("new");
    new.join("shop", "api", "web");
    warren(a, drain).refused(6, &["nothing was drained", "is still starting"]);
    assert!(a.members().iter().all(|member| member["leaving"] == false));
    warren(a, "drain --require-successor").refused(2, &["CONTAINER"]);

    let _server = new.echo(PORT);
    assert_eq!(warren(a, "drain --require-successor old").ok().stderr, "");
    prints(a, "explain new old", "drained: `warren drain` ran for it");
}

#[test]
fn two_replicas_that_require_a_successor_are_never_both_drained() {
    let lab = Lab::new("deploys-both");
    let [a, b] = &region(&lab, ["a", "b"], "--balance on");
    let _apps = [App::start(a, "api", "api", ""), App::start(b, "api", "api", "")];

    for _ in 0..10 {
        let codes = std::thread::scope(|scope| {
            let drains = [a, b]
                .map(|host| scope.spawn(|| warren(host, "drain --require-successor --timeout 0 api").code));
            drains.map(|drain| drain.join().unwrap())
        });
        assert!(codes.contains(&6), "{codes:?}");

        for (host, code) in [a, b].into_iter().zip(codes) {
            assert_eq!(warren(host, "ps -o json").rows()[0]["leaving"], code == 0, "{codes:?}");
            warren(host, "drain --off api").ok();
        }
    }
}

#[test]
fn a_drain_outlives_its_caller_until_it_is_undone() {
    let lab = Lab::new("deploys-caller");
    let [a] = &region(&lab, ["a"], "");
    let client = App::start(a, "client", "client", "");
    let [old, new] = ["old", "new"].map(|name| App::start(a, name, "api", "--balance always"));
    let _metrics = old.container.echo(9100);
    client.container.ask_tcp(old.attached.address, 9100).unwrap();

    let caller = UnixStream::connect(a.socket()).unwrap();
    caller.set_read_timeout(Some(patience(seconds(1)))).unwrap();
    tests::clients::http::ask(caller, "POST", "/v1/drain/old", "application/json", br#"{"draining":true}"#)
        .unwrap_err();
    assert!(a.members().iter().all(|member| member["leaving"] == false));
    let new_metrics = new.container.netns().enter(|| TcpListener::bind("0.0.0.0:9100")).unwrap();
    prints(a, "ps", "draining");

    drop(new_metrics);
    warren(a, "drain --off old").ok();
    let undone = drain_waits(a, "drain old", || _ = warren(a, "drain --off old").ok());
    undone.refused(6, &["nothing was drained"]);
}

#[test]
fn only_a_drain_with_options_waits_for_a_log_server() {
    const SYSLOG: u16 = 514;
    let lab = Lab::new("deploys-logs");
    let [a] = &region(&lab, ["a"], "");
    let client = App::start(a, "client", "client", "").container;
    let logs = a.container("logs");
    let listener = logs.netns().enter(|| TcpListener::bind(("0.0.0.0", SYSLOG))).unwrap();
    let address = logs.join("shop", "logs", "web").address;

    let mut shipper = client.netns().enter(|| TcpStream::connect((address, SYSLOG))).unwrap();
    let mut collector = listener.accept().unwrap().0;
    for _ in 0..3 {
        shipper.write_all(b"line").unwrap();
        collector.read_exact(&mut [0; 4]).unwrap();
        pause(seconds(1));
    }

    let plain = warren(a, "drain logs");
    assert!(plain.ok().stderr.contains("still has 1 open connection"), "{plain:?}");
    let patient = warren(a, "drain --timeout 6 logs");
    assert!(patient.ok().stderr.contains("has not answered 1 connection"), "{patient:?}");
}

#[test]
fn a_drain_waits_for_a_long_upload_and_for_its_answer() {
    let lab = Lab::new("deploys-upload");
    let [a] = &region(&lab, ["a"], "");
    let client = App::start(a, "client", "client", "").container;
    let files = a.container("files");
    let listener = files.netns().enter(|| TcpListener::bind(("0.0.0.0", PORT))).unwrap();
    let address = files.join("shop", "files", "web").address;

    for upload_s in [18, 4] {
        let mut uploader = client.netns().enter(|| TcpStream::connect((address, PORT))).unwrap();
        let mut server = listener.accept().unwrap().0;
        uploader.write_all(b"POST").unwrap();
        server.read_exact(&mut [0; 4]).unwrap();

        std::thread::scope(|scope| {
            let drain = scope.spawn(|| warren(a, "drain files"));
            for second in 0..18 {
                if second < upload_s {
                    uploader.write_all(&[0; 50_000]).unwrap();
                    server.read_exact(&mut [0; 50_000]).unwrap();
                }
                pause(seconds(1));
                assert!(!drain.is_finished(), "the drain has ended after {second} s");
            }

            server.write_all(b"done").unwrap();
            assert!(!drain.join().unwrap().ok().stderr.contains("has not answered"));
        });
        warren(a, "drain --off files").ok();
    }
}

#[test]
fn drain_gives_up_after_half_a_minute() {
    let lab = Lab::new("deploys-limit");
    let [a] = &region(&lab, ["a"], "");
    let (client, old, new) =
        (App::start(a, "client", "client", "").container, a.container("old"), a.container("new"));
    let _listener = old.netns().enter(|| TcpListener::bind(("0.0.0.0", PORT))).unwrap();
    old.attach("shop", "api", ALWAYS).ok();
    let _queued = client.netns().enter({
        let api = stable(&client, "api");
        move || TcpStream::connect((api, PORT)).unwrap()
    });
    let _other = new.echo(81);
    // A stable address has only IPv4.
    let _ipv6 = new
        .netns()
        .enter(|| {
            let socket = Socket::new(Domain::IPV6, Type::STREAM, None)?;
            socket.set_only_v6(true)?;
            socket.bind(&SocketAddr::from(([0; 16], PORT)).into())?;
            socket.listen(1).map(|()| socket)
        })
        .unwrap();
    new.join("shop", "api", "web");
    prints(a, "ps -o wide", &format!("tcp/81,tcp/[::]:{PORT},udp/81"));
    let drained = warren(a, "drain old");
    let warnings = ["listens on port 3000 only at ::", "has not answered 1 connection"];
    assert!(drained.code == 0 && warnings.iter().all(|text| drained.stderr.contains(text)), "{drained:?}");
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
