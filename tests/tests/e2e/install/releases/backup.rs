//! A backup that a release has written, of a region with one host.

use std::fs;
use std::path::Path;

use tests::machines::machine::{Init, Machine, WARREN};
use tests::{Lab, eventually, seconds, want};

const FILE: &str = "/root/backup";

/// A command that stores something, and a command whose output shows that.
struct StoredThing {
    create: &'static str,
    show: &'static str,
    expected: &'static str,
}

const THINGS: [StoredThing; 4] = [
    StoredThing {
        create: "network create shop --subnet 10.9.0.0/24 --internal --rules enforce",
        show: "network inspect shop",
        expected: "10.9.0.0/24",
    },
    StoredThing {
        create: "allow --network shop web db:5432",
        show: "rules ls --network shop",
        expected: "db:5432",
    },
    StoredThing {
        create: "expose -d --network shop db 127.0.0.1:5432",
        show: "expose ls",
        expected: "127.0.0.1:5432",
    },
    StoredThing {
        create: "guest add alice --network shop --endpoint vpn.example.org",
        show: "guest ls",
        expected: "alice",
    },
];

/// Has `binary` set a host up, and write its backup to `file`.
pub fn record(binary: &Path, file: &Path) {
    let lab = Lab::new("backup");
    let host = Machine::start(Init::Systemd, "host-a", |_| (), &[(binary, WARREN)]);
    host.connect(&lab, 1);
    host.warren("up --region lab").ok();

    for thing in THINGS {
        host.warren(thing.create).ok();
    }
    host.warren(&format!("backup {FILE}")).ok();
    fs::copy(host.file(FILE), file).unwrap();
}

/// Restores such a file on a new machine, with today's binary.
pub fn assert_restored_whole(file: &Path) {
    let lab = Lab::new("restored");
    let host = Machine::with_binary(Init::Systemd, "spare");
    host.connect(&lab, 1);
    fs::copy(file, host.file(FILE)).unwrap();
    host.warren(&format!("up --restore {FILE}")).ok();

    for thing in THINGS {
        eventually(seconds(20), &format!("`warren {}` shows {}", thing.show, thing.expected), || {
            let shown = host.warren(thing.show);
            want(shown.stdout.contains(thing.expected), shown)
        });
    }
    let network = host.warren("network inspect shop -o json").json();
    assert_eq!(network["internal"], true, "{network}");
    // Only an issuer can do this.
    host.warren("invite").ok();
}
