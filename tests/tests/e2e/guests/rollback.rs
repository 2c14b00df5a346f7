//! Files that must stay closed when their host returns.

use std::fs;

use tests::checks::findings::break_and_repair;
use tests::programs::device::{DeviceTunnel, public_device};
use tests::{Host, Lab, eventually, lab, seconds, want};

use super::{Connection, DB, add, clear_run, wait_until_nothing_is_left};
use crate::tables::shop::{App, PORT, region};

fn stored_access(host: &Host) -> String {
    fs::read_to_string(host.dir().join("state/access.json")).unwrap_or_default()
}

#[test]
fn the_file_of_a_guest_that_has_moved_ends_when_its_host_returns() {
    let lab = Lab::new("guest-move");
    let [a, b, c] = &region(&lab, ["a", "b", "c"], "");
    let _db = App::start(a, "db", "db", "");
    let old_tunnel = DeviceTunnel::up(&public_device(&lab, 100), &add(b, "alice"));
    let mut old_connection = Connection::open(&old_tunnel);
    c.shell("warren guest add alice --network shop").refused(6, &["remove that one there"]);

    b.kill_agent();
    eventually(seconds(30), "b is removed", || want(c.shell("warren hosts rm b").code == 0, ()));
    let new_tunnel = DeviceTunnel::up(&public_device(&lab, 101), &add(c, "alice"));
    new_tunnel.reaches(DB, PORT);

    // Only a third host is there to tell.
    c.kill_agent();
    b.restart_agent();
    wait_until_nothing_is_left(b);
    old_connection.assert_is_cut();
    c.restart_agent();
    new_tunnel.reaches(DB, PORT);
}

#[test]
fn a_guest_that_its_host_has_lost_moves_as_soon_as_that_host_is_dead() {
    let lab = Lab::new("guest-lost");
    let [a, b] = &region(&lab, ["a", "b"], "");
    let _db = App::start(a, "db", "db", "");
    add(b, "alice");
    a.shell("warren guest add alice --network shop").refused(6, &["remove that one there"]);

    b.kill_all();
    clear_run(b);
    fs::remove_dir_all(b.dir().join("state")).unwrap();
    b.restart_agent();
    eventually(seconds(30), "a sees that b has lost alice", || {
        let added = a.shell("warren guest add alice --network shop");
        want(added.stderr.contains("try again in two minutes"), added)
    });

    b.kill_agent();
    eventually(seconds(30), "b is dead", || want(a.shell("warren hosts").stdout.contains("dead"), ()));
    DeviceTunnel::up(&public_device(&lab, 100), &add(a, "alice")).reaches(DB, PORT);
}

#[test]
fn a_limited_host_with_an_old_disk_learns_of_its_own_guests_only() {
    let lab = Lab::new("guest-disk");
    let hosts = ["a", "limited"].map(|name| lab.host(name));
    let [a, limited] = &hosts;
    fs::remove_file(lab.dir().join("region/limited.pem")).unwrap();
    limited.issue(&lab.dir().join("region"), &["--force", "--network", "shop"]).ok();
    limited.set("gossip.remote", "true");
    lab::start(&hosts);
    let _db = App::start(a, "db", "db", "");
    let _web = App::start(limited, "web", "web", "");
    add(a, "alice");
    add(limited, "bob");

    let paths = ["guests.json", "access.json"].map(|name| limited.dir().join("state").join(name));
    let old_files = paths.each_ref().map(|path| fs::read(path).unwrap());
    limited.shell("warren guest rm bob").ok();
    add(limited, "carol");
    eventually(seconds(10), "a knows of carol", || want(stored_access(a).contains("carol"), ()));

    break_and_repair(&[limited], ("access-lost", "the guest carol of shop"), seconds(30), || {
        limited.kill_all();
        clear_run(limited);
        for (path, bytes) in paths.iter().zip(old_files) {
            fs::write(path, bytes).unwrap();
        }
        limited.restart_agent();
    });
    wait_until_nothing_is_left(limited);
    assert!(!stored_access(limited).contains("alice"));
}
