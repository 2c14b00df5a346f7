//! A filter knows who has opened a connection, whatever its ports, and whoever speaks next.

use std::io::{Read as _, Write as _};
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream, UdpSocket};

use socket2::{Domain, Socket, Type};
use tests::{Lab, patience, seconds};

use super::shop::{App, apply, region, warren};

struct OpenConnection {
    client: TcpStream,
    server: TcpStream,
    listener: Option<TcpListener>,
    is_servers_turn: bool,
}

impl OpenConnection {
    /// A connection for each mix of low and high ports, address family, and first speaker. `offset` keeps the ports of
    /// several calls apart.
    fn of_all_kinds(from: &App, to: &App, offset: u16) -> Vec<OpenConnection> {
        let open = |kind: u16| {
            let [is_client_high, is_server_high, is_ipv6, is_servers_turn] =
                [1, 2, 4, 8].map(|bit| kind & bit != 0);
            let end = |app: &App, is_high: bool, first: u16| {
                let address: IpAddr =
                    if is_ipv6 { app.attached.address6.unwrap().into() } else { app.attached.address.into() };
                SocketAddr::new(address, if is_high { 50_000 } else { 0 } + first + offset + kind)
            };
            let (source, destination) = (end(from, is_client_high, 700), end(to, is_server_high, 49));
            let listener = to.container.netns().enter(|| TcpListener::bind(destination)).unwrap();
            let socket = from
                .container
                .netns()
                .enter(|| Socket::new(Domain::for_address(source), Type::STREAM, None))
                .unwrap();
            socket.bind(&source.into()).unwrap();
            socket.connect_timeout(&destination.into(), patience(seconds(10))).unwrap();
            let (server, _) = listener.accept().unwrap();
            OpenConnection { client: socket.into(), server, listener: Some(listener), is_servers_turn }
        };
        (0..16).map(open).collect()
    }

    /// Whether a byte passes in each direction.
    fn works(&self) -> bool {
        let (first, second) =
            if self.is_servers_turn { (&self.server, &self.client) } else { (&self.client, &self.server) };
        [(first, second), (second, first)].into_iter().all(|(mut from, mut to)| {
            // A refusal resets the sender.
            let is_sent = from.write_all(b"x").is_ok();
            to.set_nonblocking(true).unwrap();
            is_sent
                && tests::eventually(seconds(5), "the byte arrives or is refused", || {
                    match to.read(&mut [0]) {
                        Ok(bytes) => Ok(bytes == 1),
                        Err(_) if from.peer_addr().is_err() => Ok(false),
                        Err(error) => Err(format!("{from:?}: {error}")),
                    }
                })
        })
    }
}

#[track_caller]
fn assert_work(connections: &[OpenConnection], expected: bool) {
    for connection in connections {
        assert_eq!(connection.works(), expected, "{:?}", connection.client);
    }
}

#[test]
fn open_connections_last_exactly_as_long_as_their_rules() {
    let lab = Lab::new("directions");
    let [a] = &region(&lab, ["a"], "");
    let [web, db, job] = &["web", "db", "job"].map(|app| App::start(a, app, app, ""));
    apply(a, "web db:*\ndb web:*\ndb job:*\nweb job:49-64,50049-50064\n").ok();
    let allowed = OpenConnection::of_all_kinds(web, job, 0);
    let never_allowed = OpenConnection::of_all_kinds(job, db, 20);
    let mut withdrawn = OpenConnection::of_all_kinds(db, web, 40);
    warren(a, "network update shop --rules enforce --yes").ok();
    // A wrong guess of conntrack counts only once it has seen both directions.
    (0..2).for_each(|_| assert_work(&allowed, true));
    assert_work(&never_allowed, false);

    withdrawn.extend(OpenConnection::of_all_kinds(db, web, 60));
    let kept = OpenConnection::of_all_kinds(web, db, 80);
    // A server may stop listening while it still has clients.
    withdrawn.iter_mut().for_each(|connection| connection.listener = None);
    assert_work(&withdrawn, true);
    let [client, server] = [(db, 123), (web, 124)].map(|(app, port)| {
        app.container.netns().enter(|| UdpSocket::bind((app.attached.address, port))).unwrap()
    });
    for (from, to) in [(&client, &server), (&server, &client)] {
        to.set_read_timeout(Some(patience(seconds(5)))).unwrap();
        from.connect(to.local_addr().unwrap())
            .and_then(|()| from.send(b"x"))
            .and_then(|_| to.recv(&mut [0]))
            .unwrap();
    }
    a.kill_agent();
    a.restart_agent();
    warren(a, "rules rm db web:*").ok();
    assert_work(&withdrawn, false);
    assert_work(&kept, true);
    assert_work(&allowed, true);
    super::shop::assert_refused(client.send(b"x").and_then(|_| client.recv(&mut [0])).map(|_| String::new()));
}
