//! What `warren backup` may write to, and what its file has to contain.

use std::fs;

use tests::Lab;
use tests::machines::machine::{Machine, WARREN};

use super::{FILE, RESTORE, back_up, follow, machine, pair, spare};

fn lone_host(lab: &Lab) -> Machine {
    let host = machine(lab, "host-a", 1);
    host.warren("up --region lab").ok();
    host
}

#[test]
fn a_backup_replaces_none_of_warrens_own_files() {
    let lab = Lab::new("own-files");
    let a = lone_host(&lab);
    a.run(
        "ln -s /var/lib/warren /root/link && mkdir /root/bound && mount --bind /var/lib/warren /root/bound",
    )
    .ok();
    a.warren("region init --region other --dir /root/offline").ok();
    let rotated = a.warren("region rotate").ok().stdout.clone();
    let keys =
        "cat /var/lib/warren/ca.key /var/lib/warren/host.key /root/offline/ca.key /etc/warren/agent.toml";
    let before = a.run(keys).ok().stdout.clone();

    let present = a.run("find /var/lib/warren /etc/warren /run/warren $(cat /var/lib/warren/installed) -type f ! -name '*.new'");
    let mut files = Vec::from_iter(present.ok().stdout.lines().map(str::to_owned));
    assert!(files.len() > 20, "{files:?}");

    // The manual lists the files that a host has only at times.
    let manual = include_str!("../../../../../docs/reference/state.md").split("\n## ").nth(1).unwrap();
    for cell in manual.lines().filter_map(|row| row.strip_prefix("| `")?.split(" | ").next()) {
        let names = cell.split(", ").map(|name| name.trim_matches('`').replace(['<', '>', '*'], "x"));
        files.extend(names.map(|name| format!("/var/lib/warren/{name}")));
    }
    a.run("mkdir -p /var/lib/warren/members /var/lib/warren/docker").ok();

    let other_paths =
        ["link/ca.key", "bound/ca-next.key", "link/../warren/guests.json", "offline/ca.key", "bin/warren"];
    files.extend(other_paths.map(|path| format!("/root/{path}")));
    for file in &files {
        a.warren(&format!("backup {file}")).refused(2, &["nothing was changed"]);
    }
    a.warren("backup - >>/var/lib/warren/ca.key").refused(2, &["own files"]);
    let advice = a
        .run(&format!("cd /var/lib/warren && {WARREN} backup ca.key"))
        .refused(2, &["own files"])
        .stderr
        .clone();
    assert_eq!(a.run(keys).stdout, before);

    follow(&a, &advice, "name the new file", "").ok();
    follow(&a, &rotated, "new CA", "").ok();
    a.warren(&format!("backup --check {FILE}")).ok();
    for _ in 0..2 {
        a.warren("backup /var/lib/warren/daily.backup").ok();
        a.warren("backup /var/lib/warren/daily.json").ok();
    }
}

#[test]
fn another_hosts_backup_keeps_the_regions_key() {
    let lab = Lab::new("other-file");
    let [a, b] = &pair(&lab);
    let with_key = back_up(a);
    fs::write(b.file(FILE), &with_key).unwrap();

    b.warren(&format!("backup {FILE}")).refused(2, &["the backup of host-a", "a name of its own"]);
    assert_eq!(fs::read(b.file(FILE)).unwrap(), with_key);
    for _ in 0..2 {
        b.warren("backup /root/host-b.backup").ok();
    }
    a.warren("backup --check /var/lib/warren/ca.key").refused(2, &["it is a key", "The first host is lost"]);
}

/// Changes the files of [`FILE`] with a command, and packs them again as `/root/edited`.
#[track_caller]
fn edit(machine: &Machine, command: &str) {
    let unpack =
        format!("rm -rf /root/files && mkdir /root/files && cd /root/files && tar --zstd -xf {FILE}");
    machine.run(&format!("{unpack} && {command} && tar --zstd -cf /root/edited .")).ok();
}

/// etcd 11157: a look at a backup changes it. vault 13130: a backup seems fine until it is needed.
#[test]
fn a_check_finds_what_a_restore_would_and_changes_nothing() {
    tests::process::need(&["zstd"]);
    let lab = Lab::new("check");
    let a = lone_host(&lab);
    a.warren("guest add alice --network private").ok();
    let backup = back_up(&a);
    let new = spare(&lab, 9, &backup);

    let checked = a.warren(&format!("backup --check {FILE} -o json")).json();
    assert_eq!((checked["host"].as_str(), checked["accepted"].as_bool()), (Some("host-a"), Some(true)));
    let elsewhere = new.warren(&format!("backup --check - <{FILE}"));
    assert!(elsewhere.ok().stdout.contains("it has the guest alice"), "{elsewhere:?}");
    assert!(!elsewhere.stdout.contains("accepts") && elsewhere.stderr.contains("one of its running hosts"));
    drop(a);

    for (damage, words) in [
        ("cp state/ca.key tls/host.key", "damaged"),
        ("truncate -s 40 state/ca.key", "state/ca.key"),
        ("rm tls/ca.pem", "lacks tls/ca.pem"),
        ("echo [] >state/guests.json", "guests.json"),
        (r#"sed -i 's/"format":[0-9]*/"format":99/' backup.json"#, "install that version"),
        ("sed -i '1i of_a_later_release = 1' agent.toml", "install warren"),
    ] {
        edit(&new, damage);
        new.warren("backup --check /root/edited").refused(2, &[words]);
        new.warren("up --restore /root/edited").refused(2, &[words]);
    }
    new.run("test ! -e /var/lib/warren && test ! -e /etc/warren").ok();
    assert_eq!(fs::read(new.file(FILE)).unwrap(), backup);

    edit(
        &new,
        &format!(r#"sed -i 's/"created":[0-9]*/"created":{}/' backup.json"#, gossip::unix_s() + 86_400),
    );
    assert!(new.warren("up --restore /root/edited").ok().stderr.contains("Correct the clock"));
}

/// consul 9784: only the first of a kind returns. etcd 13763: the data goes where the server does not look.
/// datalust/seq-tickets 534: the backup of a restored server cannot be restored.
#[test]
fn everything_returns_from_the_backup_of_a_restored_host() {
    const LISTS: [&str; 4] =
        ["guest ls -o name", "expose ls -o name", "networks -o name", "rules --network one"];
    let lab = Lab::new("twice");
    let mut host = machine(&lab, "host-a", 1);
    host.run("mkdir /etc/warren && echo 'state_dir = \"/srv/warren\"' >/etc/warren/agent.toml").ok();
    host.warren("up --region lab").ok();
    for name in ["one", "two"] {
        host.warren(&format!("network create {name}")).ok();
        host.warren(&format!("guest add guest-{name} --network {name}")).ok();
        host.warren(&format!("expose -d --network {name} {name} 127.0.0.1:9479")).ok();
        host.warren(&format!("allow --network one {name} db:80")).ok();
    }
    let before = LISTS.map(|list| host.warren(list).ok().stdout.clone());
    assert!(before.iter().all(|list| list.contains("one") && list.contains("two")), "{before:?}");

    for number in [8, 9] {
        host = spare(&lab, number, &back_up(&host));
        host.warren(RESTORE).ok();
        assert_eq!(LISTS.map(|list| host.warren(list).ok().stdout.clone()), before);
    }
}

#[test]
fn each_obstacle_on_the_new_machine_has_a_way_past_it() {
    let lab = Lab::new("obstacles");
    let a = lone_host(&lab);
    a.warren("drain --host").ok();
    let new = spare(&lab, 9, &back_up(&a));
    drop(a);

    new.warren("up --region other").ok();
    let advice = new.warren(RESTORE).refused(6, &["a host already"]).stderr.clone();
    follow(&new, &advice, "to keep its state", "").ok();
    follow(&new, &advice, "to replace it", "").ok();

    new.run("mkdir /var/lib/warren && touch /var/lib/warren/pending-restore").ok();
    let advice = new.warren("up").refused(6, &["interrupted"]).stderr.clone();
    follow(&new, &advice, "give it up", "").ok();

    new.warren("region init --region other --dir /var/lib/warren").ok();
    new.warren(RESTORE).refused(6, &["/var/lib/warren/ca.key is another key", "move it away"]);
    new.run(
        "mv /var/lib/warren/ca.key /root && mkdir -p /etc/warren && echo '# mine' >/etc/warren/agent.toml",
    )
    .ok();

    let advice = new.warren(RESTORE).ok().stderr.clone();
    assert!(advice.contains("configuration to /etc/warren/agent.toml.before-restore"), "{advice}");
    assert_eq!(new.run("cat /etc/warren/agent.toml.before-restore").stdout, "# mine\n");
    assert_eq!(new.status()["draining"], true);
    follow(&new, &advice, "was drained", "").ok();
    new.attach("web");
}
