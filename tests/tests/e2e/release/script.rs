//! `install.sh`, and the download of `warren hosts add`.

use tests::Lab;
use tests::machines::release::{INSTALL, ReleaseSite, empty_server};

use super::{UPGRADE, first_host};

const FILES: &str = "ls -Ai /usr/local/bin /opt/bin /var/lib/warren-bin; ls /tmp/tmp.*";
/// Serves a copy of the release on the server itself, to be damaged.
const MIRROR: &str = "mkdir -p /srv/dist && cd /srv/dist && curl -fsS --remote-name-all http://192.0.2.254/dist/{SHA256SUMS,warren-x86_64.gz} \
                      && busybox httpd -h /srv";

/// Commands after which `uname -m` prints another architecture.
fn pose_as(architecture: &str) -> String {
    format!(
        "mkdir -p /fake; echo '/bin/uname $1 | sed s/x86_64/{architecture}/' >/fake/uname; chmod +x /fake/uname; PATH=/fake:$PATH"
    )
}

#[test]
fn bad_input_changes_nothing() {
    let lab = Lab::new("script");
    let _site = ReleaseSite::start(&lab);
    let server = empty_server(&lab, 1, "");
    server.run(&format!("curl -fsSO http://192.0.2.254/dist/install.sh && {MIRROR}")).ok();

    let files = server.run(FILES).stdout;
    let truncated =
        server.run("for n in $(seq 2 13 $(wc -c <install.sh)); do head -c -$n install.sh | sh; done");
    assert_eq!(truncated.stdout, "");
    assert!(server.run("sh install.sh --help").ok().stdout.contains("WARREN_URL"));
    // netdata 5360
    server.run_as("admin", INSTALL).refused(1, &["sudo sh"]);
    server.run(&format!("{}; {INSTALL}", pose_as("armv7l"))).refused(1, &["armv7l", "64-bit"]);
    server.run("unshare -m sh -c 'for d in /usr/local /opt /var/lib; do mount -t tmpfs -o noexec x $d; done; sh install.sh'").refused(1, &["noexec"]);
    server
        .run("unshare -m sh -c 'mount -t tmpfs -o size=1m x /usr/local/bin; sh install.sh'")
        .refused(1, &["No space"]);
    server
        .run(&format!("touch /usr/bin/warren; trap 'rm /usr/bin/warren' EXIT; {INSTALL}"))
        .refused(1, &["a package"]);
    assert_eq!(server.run(FILES).stdout, files);

    // krew 866: /tmp runs no programs. netbird 1977: no os-release. jetkvm/docs 29: another mktemp.
    server.run("mount -t tmpfs -o noexec tmp /tmp && rm /etc/os-release && mkdir /applets && busybox --install -s /applets").ok();
    server.run("umask 077; PATH=/applets busybox sh install.sh && ! pgrep warren").ok();
    server.run_as("admin", "warren version").ok();

    let files = server.run(FILES).stdout;
    assert!(server.run(INSTALL).ok().stdout.contains("already"));
    let from_mirror = "WARREN_URL=http://127.0.0.1/dist/ sh /root/install.sh";
    for (damage, cause) in [
        ("truncate -s 1M warren-x86_64.gz", "checksum"),
        ("gzip </bin/true >warren-x86_64.gz", "checksum"),
        ("sha256sum warren-x86_64.gz >SHA256SUMS", "checksum"),
        ("rm warren-x86_64.gz", "cannot download"),
    ] {
        server.run(&format!("cd /srv/dist; {damage}; {from_mirror}")).refused(1, &[cause]);
    }
    assert_eq!(server.run(FILES).stdout, files);

    server.run(&format!("{UPGRADE} && {INSTALL}")).refused(1, &["newer", "WARREN_DOWNGRADE=1"]);
    server.run("WARREN_DOWNGRADE=1 sh install.sh && warren version | grep 'warren 0'").ok();
}

/// k3s 13442: the script installs the wrong architecture.
#[test]
fn an_arm64_binary_is_installed_and_adds_an_x86_host() {
    let lab = Lab::new("arm");
    let site = ReleaseSite::start(&lab);
    let a = first_host(&lab);
    let b = empty_server(&lab, 2, "");

    // Since Linux 6.7, a user namespace has a binfmt_misc of its own. Older kernels refuse this mount.
    let emulate =
        r"mount -t binfmt_misc none /mnt; echo ':arm:M:18:\xb7\x00::/usr/bin/qemu-aarch64:' >/mnt/register";
    a.write(
        "/root/arm",
        &format!("{emulate}; mount --bind /arm /usr/local/bin; {}; {INSTALL}", pose_as("aarch64")),
    );
    a.run("mkdir /arm && unshare -Urm bash -e arm && ! /arm/warren version").ok();

    let add = "qemu-aarch64 /arm/warren hosts add root@192.0.2.2";
    a.run(&format!("{MIRROR} && ip address add 192.0.2.254 dev lo && gzip </bin/true >warren-x86_64.gz"))
        .ok();
    a.run(add).refused(7, &["checksum", "--binary"]);
    a.run("ip address del 192.0.2.254/32 dev lo").ok();
    assert_eq!(b.run("ls -A /usr/local/bin").stdout, "");

    let downloads = site.requests().matches("x86_64.gz").count();
    a.run(add).ok();
    assert!(a.run(add).ok().stdout.contains("Nothing to do"));
    assert_eq!(site.requests().matches("x86_64.gz").count(), downloads + 1);
    b.serve("web", "private");
    b.reaches("web", "far");
}
