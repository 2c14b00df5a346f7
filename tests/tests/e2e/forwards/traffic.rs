//! Datagrams, floods and limits. `tables::sameness` compares single socket operations.

use std::io::{Read as _, Write as _};
use std::net::{SocketAddr, TcpListener, TcpStream, UdpSocket};

use tests::checks::cost::resident_mb;
use tests::checks::findings::wait_for_finding;
use tests::clients::traffic::{Echo, ask_tcp};
use tests::process::{self, Background};
use tests::{Lab, Netns, eventually, patience, seconds, want};

use super::{client, open_files, reaches};
use crate::tables::shop::{App, prints, region};

fn udp_client(netns: &Netns, to: SocketAddr) -> UdpSocket {
    let socket = netns.enter(|| UdpSocket::bind("0.0.0.0:0")).unwrap();
    socket.connect(to).unwrap();
    socket.set_read_timeout(Some(patience(seconds(1)))).unwrap();
    socket
}

#[track_caller]
fn is_answered_by(socket: &UdpSocket, server: &str) {
    eventually(seconds(30), &format!("{server} answers"), || {
        let mut answer = [0; 100];
        socket.send(&answer).and_then(|_| socket.recv(&mut answer)).map_err(|error| error.to_string())?;
        want(answer.starts_with(server.as_bytes()), answer)
    });
}

#[test]
fn a_udp_flow_is_answered_from_the_called_address_and_follows_its_container() {
    let lab = Lab::new("forward-udp");
    let [a, b] = &region(&lab, ["a", "b"], "");
    let old = App::start(b, "old", "api", "");
    a.shell("warren forward -d --network shop --public :53=api:3000/udp api:3000").ok();

    // libnetwork#1729
    a.netns().run("ip address add 192.0.2.77/24 dev eth0");
    let socket = udp_client(b.netns(), ([192, 0, 2, 77], 53).into());
    is_answered_by(&socket, "old");

    // moby#8795
    let _new = App::start(b, "new", "api", "");
    old.container.detach("shop").ok();
    is_answered_by(&socket, "new");
    assert_eq!(a.netns().enter(|| ask_tcp(([127, 0, 0, 1], 3000).into(), b"x")).unwrap(), "new");
}

/// rootlesskit#153
#[test]
fn neither_many_clients_nor_a_slow_one_make_the_process_grow() {
    let lab = Lab::new("expose-floods");
    let [a] = &region(&lab, ["a"], "");
    let client = client(a);
    let _echo = Echo::serve(a.netns(), "db", 5432);
    let server = a.netns().enter(|| TcpListener::bind("127.0.0.1:80")).unwrap();
    a.shell("warren expose -d --network shop --balance off db 80 5432 5432/udp").ok();
    let pid = a.forward_pids()[0];
    let address = reaches(&client, "db", 5432, "db");
    let idle_files = open_files(pid);
    let idle_mb = resident_mb(pid).unwrap();

    for _ in 0..200 {
        client.ask_tcp(address, 5432).unwrap();
    }
    let slow = client.netns().enter(|| TcpStream::connect((address, 80))).unwrap();
    let mut download = server.incoming().nth(1).unwrap().unwrap();
    download.set_write_timeout(Some(seconds(1))).unwrap();
    assert!(download.write_all(&vec![0; 200 << 20]).is_err(), "the reader holds the writer back");
    assert!(resident_mb(pid).unwrap() < idle_mb + 4.0);
    drop(slow);
    eventually(seconds(10), "no socket is left", || want(open_files(pid) <= idle_files, open_files(pid)));

    let known = udp_client(client.netns(), (address, 5432).into());
    eventually(seconds(60), "the flows are used up", || {
        is_answered_by(&known, "db");
        client.netns().enter(|| {
            for _ in 0..1000 {
                UdpSocket::bind("0.0.0.0:0").unwrap().send_to(&[0; 8], (address, 5432)).unwrap();
            }
        });
        want(a.shell("warren expose ls").stdout.contains("full"), open_files(pid))
    });
    wait_for_finding(a, ("forward-full", "4096 UDP flows"), seconds(10));
    assert!(open_files(pid) <= idle_files + 4096);
    is_answered_by(&udp_client(client.netns(), (address, 5432).into()), "db");
}

#[test]
fn connections_beyond_the_limit_are_reset() {
    let lab = Lab::new("forward-full");
    let [a] = &region(&lab, ["a"], "");
    let _api = App::start(a, "one", "api", "");
    let line = format!(
        "{} --socket {} forward --network shop api:3000",
        process::warren().display(),
        a.socket().display()
    );
    let _forward = Background::start(a.netns().command("prlimit"), &format!("--nofile=200 {line}"));
    prints(a, "forward ls", "running");

    let mut served = Vec::new();
    for _ in 0..25 {
        let connected = a.netns().enter(|| TcpStream::connect("127.0.0.1:3000"));
        served.extend(connected.and_then(|mut stream| stream.read_exact(&mut [0; 3]).map(|()| stream)));
    }
    assert_eq!(served.len(), 20);
    wait_for_finding(a, ("forward-full", "20 connections"), seconds(10));

    // xk6-disruptor#254: these end with resets, because they have unread data.
    drop(served);
    eventually(seconds(10), "there is room again", || {
        a.netns().enter(|| ask_tcp(([127, 0, 0, 1], 3000).into(), b"x")).map_err(|error| error.to_string())
    });
}

#[test]
fn a_late_udp_answer_arrives_as_the_guide_says() {
    let lab = Lab::new("expose-late");
    let [a] = &region(&lab, ["a"], "");
    let client = client(a);

    std::thread::scope(|scope| {
        for (balance, port, delay_s) in [("always", 7001, 25), ("off", 7002, 40)] {
            let server = a.netns().enter(|| UdpSocket::bind(("127.0.0.1", port))).unwrap();
            server.set_read_timeout(Some(patience(seconds(10)))).unwrap();
            a.shell(&format!("warren expose -d --network shop --balance {balance} {balance} {port}/udp"))
                .ok();
            prints(a, "ps", balance);
            let socket = udp_client(client.netns(), (client.addresses(balance)[0], port).into());

            scope.spawn(move || {
                socket.send(b"question").unwrap();
                let asker = server.recv_from(&mut [0; 8]).unwrap().1;
                tests::wait::pause(seconds(delay_s));
                server.send_to(b"answer", asker).unwrap();
                assert_eq!(socket.recv(&mut [0; 8]).unwrap(), 6, "{balance}");
            });
        }
    });
}
