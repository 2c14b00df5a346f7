//! Rootless Podman with crun, for a user in the group of `--group`.

use tests::checks::guide;
use tests::machines::rack::Server;
use tests::machines::release::ReleaseSite;
use tests::{Lab, Outcome, eventually, seconds, want};

use super::{first_host, reboot};

/// The server is a container itself: its disk is an overlay, and it has no cgroup controllers.
pub const NESTED_PODMAN: &str = r#"mkdir -p /etc/containers/containers.conf.d && cd /etc/containers
printf '[containers]\ncgroups="disabled"\npids_limit=0\ndefault_sysctls=[]\ndefault_ulimits=[]\nkeyring=false\n' >containers.conf.d/lab.conf
printf '[storage]\ndriver="vfs"\nrunroot="/run/containers/storage"\ngraphroot="/var/lib/containers/storage"\n' >storage.conf"#;
/// A user may mount a /proc and a /sys only if whole ones are mounted somewhere. The server's own node for TUN devices is
/// open to users, as udev would make it.
const USERS_MOUNTS: &str = "[Service]\nType=oneshot\nRemainAfterExit=yes\nExecStart=sh -c 'mkdir -pm 700 /run/whole; cd /run/whole; mkdir proc sys; \
    mount -t proc proc proc; mount -t sysfs -o ro sys sys; umount -l /dev/net/tun && rm /dev/net/tun && mknod -m 666 /dev/net/tun c 10 200'\n";
const QUADLET: &str = "~/.config/containers/systemd/web.container";

#[track_caller]
fn as_user(server: &Server, line: &str) -> Outcome {
    server.write("/home/dev/line", line);
    server.run("ssh dev@localhost bash -e line")
}

#[track_caller]
fn wait_for_log(run: impl Fn(&str) -> Outcome, words: &str) {
    eventually(seconds(20), "the journal has the reason", || {
        let log = run("journalctl -t warren-hook");
        want(log.stdout.contains(words), log)
    });
}

#[test]
fn a_users_containers_pods_and_quadlets_join_by_annotation() {
    let lab = Lab::new("user");
    let _site = ReleaseSite::start(&lab);
    let mut server = first_host(&lab);
    server.run(NESTED_PODMAN).ok();
    server.write("/etc/systemd/system/mounts.service", USERS_MOUNTS);
    server.write(
        "/etc/systemd/system/user@.service.d/lab.conf",
        "[Unit]\nRequires=mounts.service\nAfter=mounts.service\n",
    );
    server.write("/var/lib/systemd/linger/dev", "");
    server
        .run("systemctl daemon-reload && systemctl start user@$(id -u dev) && warren network create shop")
        .ok();
    server.serve("db", "shop");
    as_user(&server, "podman import -c 'CMD httpd -f -h /www' /image.tar nginx").ok();

    let fetch = "podman run --rm --annotation warren.network=shop nginx wget -qO- http://db";
    assert_ne!(as_user(&server, fetch).code, 0);
    wait_for_log(|line| as_user(&server, line), "warren up --group");
    server.run("warren up --group docker").ok();
    as_user(&server, fetch).ok();

    as_user(&server, "podman run -d --pod new:pod --annotation warren.network=shop --name api nginx").ok();
    as_user(&server, "podman run --rm --pod pod nginx wget -qO- http://db").ok();
    server.reaches("db", "api");
    as_user(&server, "podman pod rm -ft0 pod").ok();

    let refusal =
        as_user(&server, "podman network create -d warren shop; podman run --rm --network shop nginx true");
    assert!(refusal.code != 0 && refusal.stderr.contains("--annotation warren.network="), "{refusal:?}");
    server.run("podman import /image.tar web && ! podman run --annotation={warren.network=shop,warren.ordinal=first} web true").ok();
    wait_for_log(|line| server.run(line), "annotation warren.ordinal");

    let unit = guide::file(include_str!("../../../../docs/guides/podman.md"), QUADLET);
    as_user(&server, &format!("mkdir -p $(dirname {QUADLET}); cat >{QUADLET} <<END\n{unit}\nEND")).ok();
    server.write("/etc/systemd/system/warren.service.d/late.conf", "[Service]\nExecStartPre=sleep 15\n");
    reboot(&mut server);
    server.reaches("db", "web");
}
