//! The agent replaces a namespace that was unmounted, also if another program keeps the old one alive.

use std::fs::{self, File};
use std::io::Read as _;
use std::process::{Command, Stdio};

use rustix::mount::{UnmountFlags, unmount};

use crate::datapath::{World, assert_clean};
use crate::lab::{Host, NETWORK};

const NAMESPACES: [&str; 2] = ["net-pn-1", "bind-a"];

async fn connected() -> World {
    let mut world = World::of([Host::new(), Host::new()]);
    world.attach().await;
    assert!(world.ping(56));
    world
}

async fn assert_repaired(world: &mut World) {
    assert_clean(&world.reconcilers[0].audit().await);
    world.assert_settled(0).await;
    assert!(world.ping(56));
}

/// A shell or tcpdump in the namespace has the same effect as the open file.
#[tokio::test]
async fn a_namespace_that_is_still_in_use_is_replaced() {
    for name in NAMESPACES {
        for is_noticed_before_the_audit in [false, true] {
            let mut world = connected().await;
            let path = world.hosts[0].netns_of(name);
            let _in_use = File::open(&path).unwrap();
            unmount(&path, UnmountFlags::DETACH).unwrap();
            if is_noticed_before_the_audit {
                assert!(!world.hosts[0].kernel.is_tap_open(NETWORK).await);
            }
            assert_repaired(&mut world).await;
        }
    }
}

#[tokio::test]
async fn copies_of_the_old_mount_are_removed() {
    for name in NAMESPACES {
        let mut world = connected().await;
        let path = world.hosts[0].netns_of(name);
        let mut unshare = Command::new("unshare");
        unshare.args(["--mount", "sh", "-c", "echo; read line"]);
        let mut other = unshare.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().unwrap();
        other.stdout.take().unwrap().read_exact(&mut [0]).unwrap();
        let mounts = format!("/proc/{}/mountinfo", other.id());
        let has_copy = || fs::read_to_string(&mounts).unwrap().contains(path.to_str().unwrap());

        unmount(&path, UnmountFlags::DETACH).unwrap();
        assert!(has_copy(), "{name}");
        assert_repaired(&mut world).await;
        assert!(!has_copy(), "{name}");
        other.wait().unwrap();
    }
}
