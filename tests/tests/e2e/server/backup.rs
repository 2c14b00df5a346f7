//! The files of `warren backup`, and what a restore refuses.

use std::fs;

use tests::checks::findings::repair_in_shell;
use tests::{Lab, seconds};

use super::{footprint, join, lone_host, status_with, wait_until_healthy, with_binary};

/// consul 3664: all users can read a backup. nomad 9197: a second one fails.
#[test]
fn only_root_reads_a_backup_and_a_failure_keeps_the_last() {
    let lab = Lab::new("backup");
    let server = lone_host(&lab);
    server.run("warren up --group docker").ok();
    server.run_as("dev", "warren backup mine").refused(5, &["only root"]);

    let modes = server
        .run("touch 'a b' && warren backup 'a b' >&2 && warren backup - >piped && stat -c %a 'a b' piped");
    assert_eq!(modes.ok().stdout, "600\n600\n");
    for destination in ["/dev/stdout", "/root", "/dev/null"] {
        server.run(&format!("warren backup {destination}")).refused(2, &["`-` for standard output"]);
    }
    server.run("warren backup missing/file").refused(1, &["No such file"]);
    server.run("warren backup - >/dev/full").refused(1, &["standard output: No space"]);

    server.run("mkdir small && mount -t tmpfs -o size=64k none small && cp piped small/last").ok();
    server.run("cat /dev/zero >small/rest 2>&-; warren backup small/last").refused(1, &["No space"]);
    server
        .run("rm small/rest; echo '{' >/var/lib/warren/guests.json; warren backup small/last")
        .refused(1, &["guests.json"]);
    server.run("mv /var/lib/warren/guests.json /var/lib/warren/guests.damaged").ok();
    server.run("warren backup small/last").refused(1, &["guests.damaged"]);
    server.run("cmp piped small/last && mv /var/lib/warren/guests.damaged /var/lib/warren/members").ok();
    server.run("warren backup without-members && rm /var/lib/warren/members/guests.damaged").ok();

    // The whole state is lost under a running container.
    server.run("systemctl stop warren.socket warren && warren backup stopped && rm -r /var/lib/warren").ok();
    server.run("warren up --restore - <stopped").ok();
    server.reaches("web", "web.private.internal");
    // A recovered member is no longer tied to its container in Docker.
    repair_in_shell("container-detached", seconds(60), |line| server.run(line));
    wait_until_healthy(&server);
}

/// etcd-operator 1804: a damaged backup. etcd 9248, vault 31933: a restore over existing state.
#[test]
fn a_refused_restore_changes_nothing() {
    let lab = Lab::new("refused");
    let a = lone_host(&lab);
    let b = with_binary(&lab, 2, None);
    let new = with_binary(&lab, 3, None);
    a.run("warren backup good").ok();
    a.run("warren up --restore good").refused(6, &["a host already"]);
    new.run("warren backup file").refused(4, &["in no region"]);

    let good = fs::read(a.file("/root/good")).unwrap();
    let key = fs::read(a.file("/var/lib/warren/ca.key")).unwrap();
    let mut flipped = good.clone();
    flipped[good.len() / 2] ^= 1;
    let before = footprint(&new);
    for bytes in [&good[..good.len() - 1], &flipped, &key, &[]] {
        fs::write(new.file("/root/bad"), bytes).unwrap();
        new.run("warren up --restore bad").refused(2, &["nothing was changed"]);
    }
    new.run("warren up --restore /dev/zero").refused(2, &["nothing was changed"]);
    new.run("true | warren up --restore -").refused(2, &["standard input: it is empty"]);
    new.run("warren up --restore /root").refused(2, &["cannot read a backup from /root"]);
    new.run("warren up bad").refused(2, &["--restore FILE"]);
    new.run("warren up --restore missing").refused(2, &["No such file"]);
    assert_eq!(footprint(&new), before);

    // The backup is older than the only host that is left, and the first attempt finds a full disk.
    join(&a, &b, "");
    drop(a);
    fs::write(new.file("/root/good"), good).unwrap();
    new.run("mkdir /var/lib/warren && mount -t tmpfs -o size=8k,mode=700 none /var/lib/warren").ok();
    new.run("warren up --restore good").refused(1, &["No space"]);
    new.run("mount -o remount,size=8m /var/lib/warren && warren up").refused(6, &["interrupted"]);
    new.run("warren up --restore good --via 192.0.2.2").ok();
    status_with(&b, "2 alive");

    b.run("warren down --yes && warren region init --region own --dir own && install -D own/ca.key /var/lib/warren/ca.key").ok();
    fs::copy(new.file("/root/good"), b.file("/root/good")).unwrap();
    b.run("warren up --restore good").refused(6, &["another key"]);
    b.run("warren up").ok();
    repair_in_shell("region-new", seconds(10), |line| b.run(line));
}

#[test]
fn a_restore_names_the_settings_with_the_former_address() {
    let lab = Lab::new("old-address");
    let old = with_binary(&lab, 1, None);
    let settings =
        "[gossip]\nlisten = '192.0.2.1:7946'\n[relay]\ntcp_port = 443\ntcp_listen = '192.0.2.1:8443'\n";
    old.run("mkdir -p /etc/warren").ok();
    fs::write(old.file("/etc/warren/agent.toml"), settings).unwrap();
    old.run("warren up --region lab && warren backup file").ok();

    let new = with_binary(&lab, 9, None);
    fs::copy(old.file("/root/file"), new.file("/root/file")).unwrap();
    drop(old);

    let restored = new.run("warren up --restore file");
    restored.refused(1, &["check that `gossip.listen`", "check that `relay.tcp_listen`"]);

    new.run("sed -i s/192.0.2.1:/192.0.2.9:/ /etc/warren/agent.toml && warren up").ok();
    wait_until_healthy(&new);
    new.run("ss -ltn | grep 192.0.2.9:8443").ok();
}
