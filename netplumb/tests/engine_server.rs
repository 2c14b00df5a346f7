//! The engine in a process of its own, and what survives when it or the agent dies. Needs root.

#![allow(clippy::unwrap_used, reason = "test helpers panic too")]

#[path = "support/engine_process.rs"]
mod engine_process;
#[path = "support/patience.rs"]
mod patience;
mod support;
#[path = "support/veth.rs"]
mod veth;
#[path = "support/wait.rs"]
mod wait;

use std::io::{Read as _, Write as _};
use std::net::UdpSocket;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::net::{UnixListener, UnixStream};
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use engine_process::{EngineDir, SOCKET, pair, pings, udp_and_name, unpeered_pair};
use netplumb::engine::{EngineClient, EngineError, EngineServer, PeerConfig, privileges};
use netplumb::state::{PrivateKey, PublicKey};
use patience::patience;
use wait::eventually;

/// The engine's process, started by the other tests.
#[test]
#[ignore = "runs in the engine's process"]
fn engine_child() {
    let socket = PathBuf::from(std::env::var_os(SOCKET).unwrap());
    let process = EngineServer::bind(&socket).unwrap();
    privileges::drop_all(&socket.with_extension("root")).unwrap();
    process.serve().unwrap();
}

#[test]
fn traffic_continues_without_an_agent() {
    let dir = EngineDir::new();
    let agent = dir.agent();
    let (a, b) = pair(&agent);
    let (ok, text) = std::thread::scope(|scope| {
        let pinging = scope.spawn(|| pings(&a, &b, 150));
        std::thread::park_timeout(Duration::from_millis(500));
        drop(agent);
        pinging.join().unwrap()
    });
    assert!(ok && text.contains(" 0% packet loss"), "{text}");
}

#[test]
fn a_new_agent_recovers_interfaces_and_descriptors() {
    let dir = EngineDir::new();
    let agent = dir.agent();
    let (a, b) = pair(&agent);
    let (socket, port) = udp_and_name();
    agent.store_fds("dns-7", vec![socket]).unwrap();
    let (before, pid) = (a.link(), agent.status().process.unwrap().0);
    drop(agent);

    let next = dir.agent();
    let status = next.status();
    assert_eq!(
        (status.process.unwrap().0, status.interfaces, status.stored_fds, status.replaced),
        (pid, 2, 1, 0)
    );
    let back = next.interface("m1").unwrap();
    assert_eq!(
        (back.config.private_key, back.config.mtu, back.config.address),
        (PrivateKey([1; 32]), 1390, a.address())
    );
    let kept = next.stored_fds("dns-7").unwrap().unwrap().remove(0);
    assert_eq!(UdpSocket::from(kept).local_addr().unwrap().port(), port);
    assert_eq!(next.observe("m1").unwrap().unwrap().peers.keys().collect::<Vec<_>>(), [&b.key()]);
    assert_eq!(a.link(), before);
}

#[test]
fn a_new_agent_can_change_and_remove_recovered_interfaces() {
    let dir = EngineDir::new();
    let (a, b) = {
        let agent = dir.agent();
        pair(&agent)
    };
    let next = dir.agent();
    next.set_mtu("m1", 1300).unwrap();
    next.remove_peers("m1", vec![b.key()]).unwrap();
    let changed = next.observe("m1").unwrap().unwrap();
    assert!(changed.peers.is_empty() && changed.public_key == a.key());
    next.retain(&["m1"].into());
    assert!(!b.app.try_sh("ip link show wg0").0, "both processes have closed the TUN device");
    assert!(next.observe("m2").unwrap().is_none());
}

#[test]
fn a_killed_engine_is_replaced_without_packet_loss() {
    let dir = EngineDir::new();
    let agent = dir.agent();
    let (a, b) = pair(&agent);
    let (socket, _) = udp_and_name();
    agent.store_fds("dns-7", vec![socket]).unwrap();
    assert!(pings(&a, &b, 2).0);
    let (before, pid) = (a.link(), agent.status().process.unwrap().0);
    dir.kill_engine();
    // The first packets wait in the TUN device's queue.
    let (ok, text) = pings(&a, &b, 100);
    assert!(ok && text.contains(" 0% packet loss"), "{text}");
    let status = agent.status();
    assert_ne!(status.process.unwrap().0, pid);
    assert_eq!((status.interfaces, status.stored_fds, status.replaced), (2, 1, 1));
    assert_eq!(a.link(), before);
    assert_eq!(agent.observe("m1").unwrap().unwrap().peers.len(), 1);
    drop(agent);
    assert_eq!(dir.agent().status().stored_fds, 1, "the second engine holds the DNS sockets, too");
}

#[test]
fn peers_that_were_removed_together_stay_removed_in_the_next_engine() {
    let dir = EngineDir::new();
    let agent = dir.agent();
    let (a, b) = pair(&agent);
    let counts = || ["m1", "m2"].map(|id| agent.observe(id).unwrap().unwrap().peers.len());
    assert_eq!(counts(), [1, 1]);

    // As many requests as a batch can have. Their replies must not block the engine.
    let [of_a, of_b, stranger] = [b.key(), a.key(), PublicKey([9; 32])].map(|key| [key].into());
    let mut removals = vec![("m1", &stranger); 254];
    removals.extend([("m1", &of_a), ("m2", &of_b)]);
    agent.remove_peers_batch(&removals).unwrap();
    assert_eq!((counts(), agent.status().replaced), ([0, 0], 0));

    dir.kill_engine();
    assert_eq!((counts(), agent.status().replaced), ([0, 0], 1));
}

#[test]
fn peers_of_several_interfaces_can_be_set_in_one_request() {
    let dir = EngineDir::new();
    let agent = dir.agent();
    let (a, b) = unpeered_pair(&agent);
    agent.set_threads(2);
    let clear_peers =
        |ids: &[String]| agent.set_peers_batch(ids.iter().map(|id| (id.clone(), vec![])).collect());
    let set = agent.set_peers_batch(vec![(a.id(), vec![b.as_peer()]), (b.id(), vec![a.as_peer()])]);
    assert!(set.len() == 2 && set.iter().all(Result::is_ok), "{set:?}");
    assert!(pings(&a, &b, 2).0);
    let set = clear_peers(&[a.id(), "nobody".to_owned(), b.id()]);
    assert!(
        matches!(&set[..], [Ok(()), Err(EngineError::NoInterface(id)), Ok(())] if id == "nobody"),
        "each interface gets its own result: {set:?}"
    );
    dir.kill_engine();
    let (ok, text) = pings(&a, &b, 20);
    assert!(ok && text.contains(" 0% packet loss"), "the restarted engine has the peers: {text}");
}

#[test]
fn new_keys_are_kept_across_restarts_of_agent_and_engine() {
    let dir = EngineDir::new();
    let agent = dir.agent();
    let (a, b) = pair(&agent);
    assert!(pings(&a, &b, 2).0);
    let (key, former) = (PrivateKey([7; 32]), a.key());
    agent.set_key("m1", key.clone()).unwrap();
    assert!(pings(&a, &b, 2).0, "traffic flows before the peer learns the new key");
    let peer = PeerConfig { key: key.public(), ..a.as_peer() };
    agent.replace_peers("m2", vec![(former, peer)]).unwrap();
    for is_killed in [false, true] {
        if is_killed {
            dir.kill_engine();
        }
        let (ok, text) = pings(&a, &b, 20);
        assert!(ok && text.contains(" 0% packet loss"), "killed: {is_killed}: {text}");
        assert_eq!(agent.observe("m2").unwrap().unwrap().peers.keys().collect::<Vec<_>>(), [&key.public()]);
    }
    drop(agent);
    assert_eq!(dir.agent().interface("m1").unwrap().config.private_key, key);
}

#[test]
fn the_number_of_threads_is_kept_across_engine_restarts() {
    let dir = EngineDir::new();
    let agent = dir.agent();
    let threads = || {
        let pid = dir.engines.lock().unwrap().last().unwrap().id();
        let names = std::fs::read_dir(format!("/proc/{pid}/task"))
            .unwrap()
            .map(|task| std::fs::read_to_string(task.unwrap().path().join("comm")).unwrap_or_default());
        names.filter(|name| name.starts_with("wireguard-")).count()
    };
    let (a, b) = pair(&agent);
    assert_eq!((agent.status().threads, threads()), (1, 1));
    agent.set_threads(2);
    assert!(pings(&a, &b, 2).0, "existing interfaces still work after a thread is added");
    assert_eq!((agent.status().threads, threads()), (2, 2));
    dir.kill_engine();
    let (ok, text) = pings(&a, &b, 20);
    assert!(ok && text.contains(" 0% packet loss"), "on two threads: {text}");
    assert_eq!((agent.status().threads, threads()), (2, 2));
    drop(agent);
    let agent = dir.agent();
    agent.set_threads(1);
    assert_eq!((agent.status().threads, threads()), (1, 2), "a thread with interfaces keeps running");
    assert!(pings(&a, &b, 2).0);
    dir.kill_engine();
    assert!(pings(&a, &b, 20).0);
    assert_eq!(threads(), 1);
}

#[test]
fn an_engine_of_the_previous_version_gets_only_requests_it_supports() {
    let dir = EngineDir::new();
    let listener = UnixListener::bind(dir.socket()).unwrap();
    std::thread::scope(|scope| {
        let engine = scope.spawn(|| {
            let mut agent = greets(&listener, 3);
            agent.read_exact(&mut [0; 20 + 5]).unwrap();
            // An empty inventory: variant 4 with an uptime of zero.
            agent.write_all(&[3, 0, 0, 0, 4, 0, 0]).unwrap();
            // Expects the variants 5 and 6, each with the interface's name and no peers. Replies with variant 0.
            for variant in [5, 6] {
                let mut frame = [0; 4 + 4];
                agent.read_exact(&mut frame).unwrap();
                assert_eq!(frame, [4, 0, 0, 0, variant, 1, b'a', 0]);
                agent.write_all(&[1, 0, 0, 0, 0]).unwrap();
            }
            let mut rest = Vec::new();
            let _ = agent.read_to_end(&mut rest);
            rest
        });
        let agent = EngineClient::open(dir.socket(), None, nothing()).unwrap();
        let refused = agent.set_key("a", PrivateKey([7; 32])).unwrap_err();
        assert!(refused.to_string().contains("kill 77"), "{refused}");
        agent.replace_peers("a", vec![]).unwrap();
        drop(agent);
        assert_eq!(engine.join().unwrap(), b"");
    });
}

#[test]
fn the_engine_has_no_privileges_and_no_files() {
    let dir = EngineDir::new();
    let agent = dir.agent();
    let pid = agent.status().process.unwrap().0;
    let tasks = std::fs::read_dir(format!("/proc/{pid}/task")).unwrap();
    // Count the engine's main thread and its packet thread. Skip the test harness's thread, which keeps its privileges.
    let mut engines = 0;
    for task in tasks.map(|task| task.unwrap().path()) {
        let status = std::fs::read_to_string(task.join("status")).unwrap();
        let field =
            |name: &str| status.lines().find_map(|line| line.strip_prefix(name)).unwrap().trim().to_owned();
        if field("Uid:").starts_with('0') {
            continue;
        }
        engines += 1;
        for sets in ["CapInh:", "CapPrm:", "CapEff:", "CapBnd:", "CapAmb:"] {
            assert_eq!(field(sets), "0000000000000000", "{sets}");
        }
        assert_eq!((field("NoNewPrivs:"), field("Groups:")), ("1".to_owned(), String::new()));
        // The engine has a dedicated user id; see the `s02` test.
        let own = 1_879_048_192 + pid;
        assert_eq!(field("Uid:"), format!("{own}\t{own}\t{own}\t{own}"));
    }
    assert_eq!(engines, 2);
    let root = std::fs::read_link(format!("/proc/{pid}/root")).unwrap();
    assert!(root.to_string_lossy().ends_with("engine.root (deleted)"), "{}", root.display());
    assert!(!dir.path.path().join("engine.root").exists());
}

/// The attacker runs as `nobody`, as many services do.
#[test]
fn s02_an_unprivileged_process_cannot_kill_or_block_the_engine() {
    let dir = EngineDir::new();
    // Make the directory accessible to other users, like a real agent's `run_dir`.
    std::fs::set_permissions(dir.path.path(), PermissionsExt::from_mode(0o755)).unwrap();
    let agent = dir.agent();
    let pid = agent.status().process.unwrap().0;
    let lock = dir.socket().with_extension("lock");
    for attack in [
        format!("kill -KILL {pid}"),
        format!("kill -STOP {pid}"),
        format!("flock --nonblock --shared {} true", lock.display()),
    ] {
        let outcome = Command::new("sh").args(["-c", &attack]).uid(65_534).gid(65_534).output().unwrap();
        let text = String::from_utf8_lossy(&outcome.stderr).to_lowercase();
        let is_refused = ["not permitted", "permission denied"].iter().any(|words| text.contains(words));
        assert!(!outcome.status.success() && is_refused, "{attack}: {outcome:?}");
    }
    assert!(agent.observe("m1").unwrap().is_none(), "the engine still responds");
    assert_eq!(agent.status().process.unwrap().0, pid);
}

#[test]
fn an_engine_without_interfaces_exits_after_its_agent() {
    let dir = EngineDir::new();
    drop(dir.agent());
    eventually("the engine has exited", || dir.engine_ended());
}

#[test]
fn an_engine_whose_socket_was_removed_exits() {
    let dir = EngineDir::new();
    let agent = dir.agent();
    let (socket, _) = udp_and_name();
    agent.store_fds("dns-7", vec![socket]).unwrap();
    drop(agent);
    std::fs::remove_file(dir.socket()).unwrap();
    eventually("the engine has exited", || dir.engine_ended());
}

#[test]
fn an_agent_can_shut_down_the_engine() {
    let dir = EngineDir::new();
    let agent = dir.agent();
    let (socket, _) = udp_and_name();
    agent.store_fds("dns-7", vec![socket]).unwrap();
    agent.shut_down().unwrap();
    eventually("the engine has exited", || dir.engine_ended());
}

#[test]
fn only_one_engine_can_run_per_socket() {
    let dir = EngineDir::new();
    let agent = dir.agent();
    let other = EngineServer::bind(&dir.socket()).map(drop).unwrap_err();
    assert_eq!(other.kind(), std::io::ErrorKind::AddrInUse);
    assert!(agent.observe("nobody").unwrap().is_none());
}

fn nothing() -> Box<dyn Fn() -> std::io::Result<()> + Send + Sync> {
    Box::new(|| Ok(()))
}

fn greets(listener: &UnixListener, version: u16) -> UnixStream {
    let (mut agent, _) = listener.accept().unwrap();
    agent.write_all(b"warren-engine\0").unwrap();
    agent.write_all(&version.to_le_bytes()).unwrap();
    agent.write_all(&77_u32.to_le_bytes()).unwrap();
    agent
}

#[test]
fn an_agent_rejects_an_engine_with_another_protocol_version() {
    let dir = EngineDir::new();
    let listener = UnixListener::bind(dir.socket()).unwrap();
    std::thread::scope(|scope| {
        scope.spawn(|| drop(greets(&listener, 9)));
        let error = EngineClient::open(dir.socket(), None, nothing()).map(drop).unwrap_err();
        assert!(matches!(error, EngineError::Version { theirs: 9, .. }), "{error}");
        let text = error.to_string();
        assert!(text.contains("version 9") && text.contains("kill 77"), "{text}");
    });
}

#[test]
fn an_engine_disconnects_an_agent_with_another_protocol_version() {
    let dir = EngineDir::new();
    let agent = dir.agent();
    let answered = |greeting: &[u8]| {
        let mut other = UnixStream::connect(dir.socket()).unwrap();
        other.read_exact(&mut [0; 20]).unwrap();
        other.write_all(greeting).unwrap();
        // Requests an inventory: length 1, variant 0. Fails if the connection is closed already.
        let _ = other.write_all(&[1, 0, 0, 0, 0]);
        other.set_read_timeout(Some(patience(Duration::from_secs(5)))).unwrap();
        other.read(&mut [0; 64]).is_ok_and(|length| length > 0)
    };
    assert!(!answered(b"warren-engine\0\x07\x00\x01\0\0\0"));
    assert!(!answered(b"GET / HTTP/1.1\r\n\r\n\r\n"));
    assert!(answered(b"warren-engine\0\x04\x00\x01\0\0\0"));
    assert!(agent.observe("nobody").unwrap().is_none(), "the compatible agent stays connected");
}

#[test]
fn only_the_owner_can_connect_to_the_engine() {
    let dir = EngineDir::new();
    let _agent = dir.agent();
    let mode = |path: &Path| {
        std::os::unix::fs::PermissionsExt::mode(&std::fs::metadata(path).unwrap().permissions())
    };
    assert_eq!(mode(&dir.socket()) & 0o777, 0o600);
}

#[test]
fn wg_can_show_but_not_change_interfaces() {
    let dir = EngineDir::new();
    let agent = dir.agent();
    let (a, b) = pair(&agent);
    assert!(pings(&a, &b, 2).0);
    let asked = |request: &str| {
        let mut socket = UnixStream::connect(dir.uapi().join("wrm1.sock")).unwrap();
        socket.write_all(request.as_bytes()).unwrap();
        let mut answer = String::new();
        socket.read_to_string(&mut answer).unwrap();
        answer
    };
    let hex = |key: PublicKey| key.0.iter().map(|byte| format!("{byte:02x}")).collect::<String>();
    let check = |replaced: u64| {
        let answer = asked("get=1\n\n");
        for line in [
            format!("private_key={}", "01".repeat(32)),
            "listen_port=51820".to_owned(),
            format!("public_key={}", hex(b.key())),
            "endpoint=192.0.2.2:51820".to_owned(),
            "allowed_ip=10.240.0.2/32".to_owned(),
        ] {
            assert!(answer.lines().any(|l| l == line), "{line} is not in {answer}");
        }
        assert!(
            answer.ends_with("errno=0\n\n") && !answer.contains("last_handshake_time_sec=0\n"),
            "{answer}"
        );
        assert_eq!(asked("set=1\nlisten_port=7\n\n"), format!("errno={}\n\n", -libc::EPERM));
        assert_eq!(agent.status().replaced, replaced);
    };
    check(0);
    dir.kill_engine();
    assert!(pings(&a, &b, 2).0);
    check(1);
    agent.remove("m1");
    assert!(!dir.uapi().join("wrm1.sock").exists());
}
