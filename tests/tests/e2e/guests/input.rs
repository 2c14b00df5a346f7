//! What `warren guest add` accepts and prints.

use std::fs;
use std::net::UdpSocket;
use std::os::unix::fs::MetadataExt as _;

use tests::programs::device::{DeviceTunnel, public_device, setting};
use tests::{Lab, lab, process};

use super::{DB, add, wait_for_state, wait_until_nothing_is_left};
use crate::tables::shop::{App, PORT, prints, region};

/// The pixels of half a character, in each direction.
const SCALE: usize = 4;

#[test]
fn a_refused_guest_leaves_nothing() {
    let lab = Lab::new("guest-input");
    let [a, b] = &region(&lab, ["a", "b"], "--subnet 10.9.0.0/22");
    a.shell("warren network create twin --subnet 10.9.0.0/22").ok();
    add(b, "taken");
    prints(a, "ps -a", "taken.guest");

    for (arguments, code, words) in [
        ("'a b'", 2, "alice-phone"),
        ("../x", 2, "alice-phone"),
        ("web", 2, "all guests"),
        ("taken", 6, "on b"),
        ("x --network nowhere", 4, "nowhere not found"),
        ("x --network twin", 6, "overlap"),
        ("x --network a,b,c,d,e,f,g,h", 2, "1 to 8"),
        ("x --for soon", 2, "90m"),
        ("x --for 0s", 2, "a second"),
        ("x --endpoint a_b.lan", 2, "without `_`"),
        ("x -o name", 2, "would lose"),
        ("x >/dev/full", 1, "removed again"),
    ] {
        a.shell(&format!("warren guest add --network shop {arguments}")).refused(code, &[words]);
    }
    let rival = a.netns().enter(|| UdpSocket::bind("0.0.0.0:51900")).unwrap();
    a.shell("warren guest add x --network shop").refused(6, &["51900", "guests.port"]);
    drop(rival);
    wait_until_nothing_is_left(a);

    b.shell("warren guest add Taken.guest --network shop").refused(6, &["warren guest rm taken"]);
    b.shell("warren detach --network shop taken.guest").refused(6, &["warren guest rm taken"]);
    b.shell("warren drain taken.guest").refused(6, &["warren guest rm taken"]);
    a.shell("warren network rm shop").refused(6, &["`warren guest rm taken` on b"]);

    a.stop_agent();
    a.set("dns.forward", "false").restart_agent();
    a.shell("warren guest add x --network shop").refused(6, &["--no-dns"]);
    assert!(setting(&add(a, "x --no-dns"), "DNS").is_empty());
}

#[test]
fn a_limited_host_adds_and_lists_only_its_own_guests() {
    let lab = Lab::new("guest-limited");
    let hosts = ["a", "limited"].map(|name| lab.host(name));
    let [a, limited] = &hosts;
    fs::remove_file(lab.dir().join("region/limited.pem")).unwrap();
    limited.issue(&lab.dir().join("region"), &["--force", "--network", "shop"]).ok();
    limited.set("gossip.remote", "true");
    lab::start(&hosts);
    let _db = App::start(a, "db", "db", "");
    a.shell("warren network create prod && warren guest add admin --network prod").ok();
    prints(limited, "network ls", "shop");

    limited.shell("warren guest add bob --network prod").refused(5, &["limited to shop"]);
    DeviceTunnel::up(&public_device(&lab, 100), &add(limited, "bob")).reaches(DB, PORT);
    assert_eq!(limited.shell("warren guest ls -o name").ok().stdout, "bob\n");
    assert_eq!(wait_for_state(a, "bob", "connected")["host"], "limited");
}

/// wireguard-ui#624 and #143
#[test]
fn only_the_file_has_a_guests_private_key() {
    let lab = Lab::new("guest-key");
    let [a] = &region(&lab, ["a"], "");
    let path = lab.dir().join("shop.conf");
    let added = a.shell(&format!("umask 022; warren guest add alice --network shop >{}", path.display()));
    let file = fs::read_to_string(&path).unwrap();
    let key = setting(&file, "PrivateKey")[0];

    for secret in [&path, &a.dir().join("state/guests.json")] {
        assert_eq!(fs::metadata(secret).unwrap().mode() & 0o777, 0o600);
    }
    let kept = a.shell(&format!(
        "cd {}; grep -rh '' state agent.log; warren guest ls -o json; warren metrics",
        a.dir().display()
    ));
    assert!(kept.stdout.contains("guest alice added to shop"));
    assert!(!kept.stdout.contains(key) && !added.stderr.contains(key));
}

/// wg-easy#1447, 3x-ui#5785
#[test]
fn a_host_takes_128_guests_and_each_works() {
    let lab = Lab::new("guest-many");
    let [a] = &region(&lab, ["a"], "");
    let _db = App::start(a, "db", "db", "");
    let files = std::thread::scope(|scope| {
        let operators = ["w", "x", "y", "z"].map(|letter| {
            scope.spawn(move || Vec::from_iter((0..32).map(|number| add(a, &format!("{letter}{number}")))))
        });
        operators.map(|operator| operator.join().unwrap()).concat()
    });
    a.shell("warren guest add more --network shop").refused(6, &["limit of 128"]);

    let laptop = public_device(&lab, 100);
    for file in &files {
        DeviceTunnel::up(&laptop, file).reaches(DB, PORT);
    }
}

/// Draws a terminal's output as a PGM image. Only the two colours of the code are understood.
fn screenshot(output: &str, background: u8) -> Vec<u8> {
    const COLUMNS: usize = 80;
    let mut pixels = Vec::new();
    for line in output.lines() {
        let coloured =
            line.strip_prefix("\x1b[38;5;16;48;5;231m").and_then(|rest| rest.strip_suffix("\x1b[0m"));
        let paper = if coloured.is_some() { 255 } else { background };
        for blank in [[' ', '▄'], [' ', '▀']] {
            let mut row = Vec::new();
            for character in coloured.unwrap_or(line).chars() {
                row.extend([if blank.contains(&character) { paper } else { !paper }; SCALE]);
            }
            row.resize(COLUMNS * SCALE, background);
            pixels.extend(row.repeat(SCALE));
        }
    }

    let header = format!("P5 {} {} 255\n", COLUMNS * SCALE, pixels.len() / (COLUMNS * SCALE));
    [header.into_bytes(), pixels].concat()
}

/// wireguard-ui#190
#[test]
fn a_scanner_reads_the_code_on_dark_and_light_terminals() {
    process::need(&["script", "zbarimg"]);
    let lab = Lab::new("guest-code");
    let [a] = &region(&lab, ["a"], "");
    a.shell("warren network create monitoring").ok();
    let _db = App::start(a, "db", "db", "");
    let command = format!("{} guest add phone --network shop,monitoring", process::warren().display());
    let shown = a.shell(&format!("script -qec '{command}' /dev/null")).ok().stdout.replace('\r', "");

    let image = lab.dir().join("terminal.pgm");
    let phone = public_device(&lab, 100);
    for background in [0, 255] {
        fs::write(&image, screenshot(&shown, background)).unwrap();
        let scanned = phone.run(&format!("zbarimg -q --raw --nodbus {}", image.display()));
        assert!(shown.starts_with(scanned.trim_end()), "{scanned}");
        DeviceTunnel::up(&phone, &scanned).reaches(DB, PORT);
    }
}
