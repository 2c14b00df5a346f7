//! How names pass from an agent to its engine, and on to the next agent.

use std::fs;
use std::net::{IpAddr, SocketAddrV4, UdpSocket};
use std::path::Path;

use hickory_proto::op::ResponseCode;
use hickory_proto::rr::RecordType;
use rustix::process::Signal;
use tests::checks::findings::{wait_for_finding, wait_for_no_finding};
use tests::clients::dns::{self, Poll};
use tests::faults::victim::{CalledApp, VictimRegion};
use tests::workloads::calls::{Call, Caller};
use tests::{Host, Lab, eventually, patience, process, seconds, wait, want};

#[track_caller]
pub(super) fn wait_for_address(client: &CalledApp, name: &str, server: &CalledApp) {
    eventually(seconds(30), &format!("{name} resolves"), || {
        let reply = client.container.lookup(name, RecordType::A).map_err(|error| error.to_string())?;
        want(reply.addresses == [IpAddr::from(server.attached.address)], reply)
    });
}

#[track_caller]
fn wait_for_no_name_server(client: &CalledApp) {
    eventually(seconds(10), "nothing answers", || {
        let sockets = client.container.netns().run("ss -Hlun src 127.240.0.53");
        want(sockets.is_empty(), sockets)
    });
}

#[track_caller]
pub(super) fn assert_none_failed(calls: &[Call]) {
    let failed = Vec::from_iter(calls.iter().filter(|call| call.server.is_err()));
    assert!(calls.len() > 50 && failed.is_empty(), "of {} calls: {failed:?}", calls.len());
}

/// Returns when the new engine has closed the sockets that it does not use.
#[track_caller]
fn replace_engine_and_kill_agent(host: &Host) {
    host.kill_engine();
    eventually(seconds(20), "the engine is replaced", || {
        let restarts = host.metric("warren_engine_restarts_total", &[]);
        want(restarts == 1.0, restarts)
    });

    host.kill_agent();
    wait::pause(seconds(3));
}

/// Starts an agent that counts as starting in a loop, and so puts its join off.
fn start_with_postponed_join(host: &Host) {
    for _ in 0..2 {
        host.start_agent();
        host.wait_serving();
        host.kill_agent();
    }
    host.start_agent();
    host.wait_serving();
}

#[test]
fn calls_by_name_go_on_while_all_agents_die_and_return_one_by_one() {
    let lab = Lab::new("all-dead");
    let hosts = lab.region(&["a", "b", "c"]);
    let client = CalledApp::start(&hosts[0], "client", &[]);
    let _api = CalledApp::start(&hosts[2], "api", &["--balance", "always"]);
    let db = CalledApp::start(&hosts[1], "db", &[]);
    wait_for_address(&client, "db", &db);

    // A busy host saves its view only once an hour.
    hosts[0].stop_agent();
    let view = hosts[0].dir().join("state/view.json");
    let old_view = fs::read(&view).unwrap();
    hosts[0].restart_agent();
    let late = CalledApp::start(&hosts[2], "late", &[]);
    wait_for_address(&client, "late", &late);
    wait::pause(patience(seconds(1)));

    let names = ["db", "api", "late", "client"].map(String::from);
    let caller = Caller::start(client.container.netns(), names.into());
    hosts.iter().for_each(Host::kill_agent);
    fs::write(&view, old_view).unwrap();
    wait::pause(seconds(4));

    // The first agent finds no other. Its containers can still change, and the engine learns of that.
    hosts[0].start_agent();
    hosts[0].wait_serving();
    wait::pause(seconds(8));
    let new = CalledApp::start(&hosts[0], "new", &[]);
    wait_for_address(&client, "new", &new);
    hosts[0].kill_agent();
    wait_for_address(&client, "new", &new);

    hosts[1].start_agent();
    hosts[0].restart_agent();
    wait::pause(seconds(8));
    hosts[2].restart_agent();
    hosts[0].wait_hosts(3);
    assert_none_failed(&caller.stop());

    late.container.detach("shop").ok();
    eventually(seconds(10), "the inherited name is gone", || {
        let found = client.container.addresses("late.shop.internal");
        want(found.is_empty(), found)
    });
}

/// The hosts that are back know `far` only from their disks, and one of them sends that in its snapshot.
#[test]
fn a_snapshot_from_outdated_disks_removes_no_member_of_a_host_without_an_agent() {
    let lab = Lab::new("old-snapshot");
    let hosts = lab.region(&["near", "b", "c", "far"]);
    let [near, b, c, far] = &hosts[..] else { unreachable!() };
    let client = CalledApp::start(near, "client", &[]);
    let early = CalledApp::start(far, "early", &[]);
    wait_for_address(&client, "early", &early);

    // A busy host saves its view only once an hour.
    b.stop_agent();
    c.stop_agent();
    near.stop_agent();
    let view = near.dir().join("state/view.json");
    let old_view = fs::read(&view).unwrap();
    near.restart_agent();
    let late = CalledApp::start(far, "late", &[]);
    wait_for_address(&client, "late", &late);
    wait::pause(patience(seconds(1)));

    let caller = Caller::start(client.container.netns(), vec!["late".to_owned()]);
    near.kill_agent();
    far.kill_agent();
    fs::write(&view, old_view).unwrap();

    b.start_agent();
    c.start_agent();
    b.wait_hosts(2);
    c.wait_hosts(2);
    near.restart_agent();
    near.wait_hosts(3);
    let leaver = CalledApp::start(b, "leaver", &[]);
    wait_for_address(&client, "leaver", &leaver);
    leaver.container.detach("shop").ok();
    wait::pause(seconds(8));

    // The finding names the host that holds removals back, and its advice lets them go on.
    let finding = wait_for_finding(near, ("host-dead", "host far"), seconds(30));
    assert!(finding.fix.starts_with("start"), "{finding:?}");
    far.restart_agent();
    near.wait_hosts(4);
    wait_for_no_finding(near, "host-dead", seconds(10));
    eventually(seconds(10), "the member that has left is removed", || {
        let entries = near.inner(&format!("net-{}", leaver.attached.network)).run("bridge fdb show");
        want(entries.contains(&late.attached.mac) && !entries.contains(&leaver.attached.mac), entries)
    });
    assert_none_failed(&caller.stop());
}

/// The agents die before they have saved views with these members, so the first ones that return can probe none.
#[test]
fn hosts_without_an_agent_keep_their_names_when_two_other_agents_are_back() {
    let lab = Lab::new("two-back");
    let region = VictimRegion::start(&lab, |_| ());
    let caller = region.call();
    region.hosts().for_each(Host::kill_agent);

    region.near.start_agent();
    region.near.wait_serving();
    region.wait_for("liveness", "dead");
    region.spare.start_agent();
    region.near.wait_hosts(2);
    wait::pause(seconds(4));
    assert_none_failed(&caller.stop());
}

#[test]
fn no_query_is_lost_when_an_agent_takes_over() {
    let lab = Lab::new("takes-over");
    let host = lab.host("a");
    host.set("dns.upstreams", "[\"127.0.0.1:5353\"]");
    tests::lab::start(std::slice::from_ref(&host));
    let upstream = host.netns().enter(|| UdpSocket::bind("127.0.0.1:5353")).unwrap();
    upstream.set_read_timeout(Some(patience(seconds(5)))).unwrap();
    let client = CalledApp::start(&host, "client", &[]);
    wait_for_address(&client, "client", &client);

    for is_frozen in [true, false] {
        if is_frozen {
            host.signal_agent(Signal::STOP);
        } else {
            host.kill_agent();
        }
        let poll = Poll::dense(client.container.netns(), "client");

        std::thread::scope(|scope| {
            // The engine forwards this query, and the reply comes when the agent is back.
            let public = scope.spawn(|| ask(&client, dns::SERVER, "example.org"));
            let mut message = [0; 512];
            let (length, engine) = upstream.recv_from(&mut message).unwrap();
            if is_frozen {
                host.signal_agent(Signal::CONT);
            } else {
                host.restart_agent();
            }
            eventually(seconds(10), "the engine has stopped", || {
                let stops = host.log().matches("an agent answers DNS queries again").count();
                want(stops == host.log().matches("until an agent is back").count(), stops)
            });

            message[2] |= 0x80;
            upstream.send_to(&message[..length], engine).unwrap();
            assert_eq!(public.join().unwrap(), ResponseCode::NoError);
        });

        let replies = poll.stop();
        assert!(
            replies.iter().all(|reply| reply.as_ref().is_ok_and(|it| it.addresses.len() == 1)),
            "{replies:?}"
        );
    }
}

fn ask(client: &CalledApp, server: SocketAddrV4, name: &str) -> ResponseCode {
    let netns = client.container.netns();
    netns.enter(|| dns::lookup_at(server, name, RecordType::A, patience(seconds(10)))).unwrap().code
}

#[test]
fn no_query_waits_for_a_join_that_the_agent_has_put_off() {
    let lab = Lab::new("put-off");
    let hosts = lab.region(&["a", "b"]);
    let host = &hosts[0];
    let client = CalledApp::start(host, "client", &[]);
    let db = CalledApp::start(&hosts[1], "db", &[]);
    wait_for_address(&client, "db", &db);
    host.stop_agent();
    start_with_postponed_join(host);

    for has_saved_names in [true, false] {
        if has_saved_names {
            host.kill_agent();
        } else {
            host.kill_all();
        }
        host.start_agent();
        host.wait_serving();

        // The agent would wait for 2 s.
        let reply = eventually(seconds(10), "the container has a name server", || {
            let (reply, took) = wait::timed(|| client.container.lookup("db", RecordType::A));
            assert!(took < seconds(1), "{reply:?} took {took:?}");
            reply.map_err(|error| error.to_string())
        });
        assert_eq!(reply.addresses, [IpAddr::from(db.attached.address)]);
    }
}

#[test]
fn a_new_engine_gets_the_names_and_a_reset_ends_them() {
    let lab = Lab::new("new-engine");
    let hosts = lab.region(&["a"]);
    let host = &hosts[0];
    let client = CalledApp::start(host, "client", &[]);
    wait_for_address(&client, "client", &client);

    replace_engine_and_kill_agent(host);
    wait_for_address(&client, "client", &client);

    let config = host.write_config().display().to_string();
    host.run(&process::warren().display().to_string(), &["reset", "--config", &config]).ok();
    wait_for_no_name_server(&client);
}

/// Runs each mix of this build's and an old release's agent and engine.
pub fn mix_with(old: &Path) {
    let lab = Lab::new("mixed-dns");
    let host = lab.host("a");
    host.install(old);
    tests::lab::start(std::slice::from_ref(&host));
    let client = CalledApp::start(&host, "client", &[]);

    // An old engine closes the sockets, so that clients turn to their other name servers.
    host.stop_agent();
    host.install(&process::warren());
    host.restart_agent();
    wait_for_address(&client, "client", &client);
    host.kill_agent();
    wait_for_no_name_server(&client);

    host.restart_agent();
    replace_engine_and_kill_agent(&host);
    wait_for_address(&client, "client", &client);

    // After a rollback, the new engine must not answer from names that nobody updates.
    host.install(old);
    host.restart_agent();
    let db = CalledApp::start(&host, "db", &[]);
    for _ in 0..50 {
        assert_eq!(client.container.addresses("db.shop.internal"), [IpAddr::from(db.attached.address)]);
    }
    host.kill_agent();
    wait_for_no_name_server(&client);
}
