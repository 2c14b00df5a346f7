//! The life of a host on the layouts of other systems, which are imitated on Debian.

use tests::machines::rack::Server;
use tests::machines::release::{INSTALL, ReleaseSite, empty_server};
use tests::{Lab, eventually, seconds, want};

use super::{UPGRADE, first_host, reboot};

const ADD: &str = "warren hosts add root@192.0.2.2";
const USUAL_PROGRAM: &str = "/usr/local/bin/warren";

struct TwoServers {
    a: Server,
    b: Server,
    /// Where the binary belongs on b.
    program: &'static str,
    site: ReleaseSite,
}

impl TwoServers {
    fn start(lab: &Lab, layout: &str, program: &'static str) -> TwoServers {
        let site = ReleaseSite::start(lab);
        TwoServers { a: first_host(lab), b: empty_server(lab, 2, layout), program, site }
    }

    #[track_caller]
    fn assert_agent_runs(&self, version: &str) {
        let pid = &self.b.run(&format!("{} status -o json", self.program)).json()["pid"];
        self.b.run(&format!("/proc/{pid}/exe version | grep 'warren {version}'")).ok();
        self.b.reaches("web", "far");
    }

    /// Reboots b, and replaces its binary in both ways.
    fn reboot_and_upgrade(&mut self) {
        let requests = self.site.requests();
        self.b.serve("web", "private");
        self.a.reaches("far", "web");
        reboot(&mut self.b);
        self.assert_agent_runs("0");
        assert_eq!(self.site.requests(), requests, "no agent calls the release's address");

        self.b.run(&format!("{UPGRADE} && {} up", self.program)).ok();
        self.assert_agent_runs("9");
        self.a.run(&format!("{ADD} --downgrade")).ok();
        self.assert_agent_runs("0");
        assert_eq!(self.b.run(&format!("{} up -o json", self.program)).json()["changed"], false);
    }

    #[track_caller]
    fn uninstall(&self) {
        self.b.run(&format!("{} down --yes --uninstall", self.program)).ok();
        eventually(seconds(20), "nothing of warren is left", || {
            let left = self.b.run("find /etc /opt /usr/local/ /usr/share/containers /var -xdev -name '*warren*'; pgrep -a warren; docker network ls | grep warren");
            want(left.stdout.is_empty(), left)
        });
    }
}

/// A layout in which these directories are read-only from each boot on.
fn read_only(directories: &str) -> String {
    format!(
        r#"for dir in {directories}; do mkdir -p $dir; echo "mount --bind $dir $dir && mount -o remount,bind,ro $dir" >>/etc/layout; done
        printf '[Unit]\nDefaultDependencies=no\nBefore=sysinit.target\n[Service]\nType=oneshot\nRemainAfterExit=yes\nExecStart=sh -e /etc/layout\n' >/lib/systemd/system/layout.service
        ln -s ../layout.service /lib/systemd/system/sysinit.target.wants/"#
    )
}

/// Flatcar; k3s 2551.
#[test]
fn a_read_only_usr() {
    let lab = Lab::new("usr");
    let mut servers = TwoServers::start(&lab, &read_only("/usr"), "/opt/bin/warren");
    let added = servers.a.run(ADD);
    assert!(added.ok().stdout.contains("warren is /opt/bin/warren"), "{added:?}");

    let mut settings = String::new();
    for note in added.stderr.lines().filter(|note| note.contains("/usr is read-only")) {
        let parts: Vec<&str> = note.split('`').collect();
        settings += &format!("{}\n{}\n", parts[2].split(' ').nth(2).unwrap(), parts[1]);
    }
    servers.b.write("/etc/containers/containers.conf", &settings);
    servers.b.run(super::rootless::NESTED_PODMAN).ok();
    servers
        .b
        .run("podman import /image.tar web && podman network create --ignore -d warren warren-private")
        .ok();
    for option in ["--network warren-private", "--annotation warren.network=private"] {
        servers.b.run(&format!("podman run --rm {option} web wget -qO- http://far")).ok();
    }
    servers.b.run("podman network rm warren-private").ok();

    servers.reboot_and_upgrade();
    servers.uninstall();
}

/// TrueNAS.
#[test]
fn a_read_only_usr_and_opt() {
    let lab = Lab::new("opt");
    let layout = format!("mkdir -p /opt/cni/bin; {}", read_only("/usr /opt"));
    let mut servers = TwoServers::start(&lab, &layout, "/var/lib/warren-bin/warren");
    let installed = servers.b.run(INSTALL);
    let advice = installed.ok().stdout.split('\'').nth(3).unwrap();
    let joined = servers.b.run(&advice.replace("TOKEN", &servers.a.run("warren invite").token()));
    assert!(joined.ok().stderr.contains("plugins in /opt/cni/bin"), "{joined:?}");

    servers.reboot_and_upgrade();
    servers.uninstall();
}

/// Fedora CoreOS.
#[test]
fn usr_local_is_a_link() {
    let lab = Lab::new("link");
    let layout =
        format!("mv /usr/local /var/usrlocal; ln -s ../var/usrlocal /usr/local; {}", read_only("/usr"));
    let mut servers = TwoServers::start(&lab, &layout, USUAL_PROGRAM);
    servers.a.run(ADD).ok();
    servers.reboot_and_upgrade();
    servers.uninstall();
}

/// NixOS.
#[test]
fn read_only_units_and_a_mounted_state() {
    let lab = Lab::new("units");
    let layout = format!(
        "mkdir /data /var/lib/warren; echo mount --bind /data /var/lib/warren >/etc/layout; {}",
        read_only("/etc/systemd/system")
    );
    let mut servers = TwoServers::start(&lab, &layout, USUAL_PROGRAM);
    let join = format!("{INSTALL} && warren up {}", servers.a.run("warren invite").token());
    let refusal = servers.b.run(&join);
    let advice = refusal.refused(1, &["is read-only"]).stderr.split('`').nth(1).unwrap();
    assert!(!servers.a.run("warren invite ls --all").ok().stdout.contains("1 of 1"));

    let declare = advice.replace("DIRECTORY", "/etc/systemd/system");
    let remount = "mount /etc/systemd/system -o remount,bind";
    servers
        .b
        .run(&format!("{remount},rw && {declare} && systemctl enable warren && {remount},ro && {join}"))
        .ok();
    servers.b.run("ls /usr/local/lib/netavark/warren /usr/share/containers/oci/hooks.d/warren.json").ok();
    servers.reboot_and_upgrade();

    let down = servers.b.run("warren down --yes");
    assert!(down.ok().stderr.contains("remove them from") && down.stderr.contains("is a mount"), "{down:?}");
    assert_eq!(servers.b.run("ls -A /data").stdout, "");
    servers
        .b
        .run("umount /etc/systemd/system /var/lib/warren && find /etc/systemd -name 'warren*' -delete")
        .ok();
    servers.uninstall();
}

#[test]
fn openrc() {
    const IS_SUPERVISED: &str = "pgrep -P $(cat /run/supervise-warren.pid) -x warren";
    let lab = Lab::new("openrc");
    let mut servers = TwoServers::start(&lab, include_str!("openrc.sh"), USUAL_PROGRAM);
    servers.a.run("warren up --openrc").refused(2, &["leave out --openrc"]);
    servers.a.run(ADD).ok();
    servers.reboot_and_upgrade();

    // serviceman 13: a restart leaves the old process.
    let engine = servers.b.run("pgrep -f '^warren engine'").ok().stdout.clone();
    servers.b.run(&format!("rc-service warren restart && {IS_SUPERVISED} && kill -0 {engine}")).ok();

    if servers.b.run("ulimit -n 524288").code == 0 {
        servers.b.run("ulimit -Sn 1024 && ulimit -Hn 4096 && rc-service warren restart").ok();
        servers.b.run(&format!("grep 'open files.* 524288 ' /proc/$({IS_SUPERVISED})/limits")).ok();
    } else {
        tests::process::left_out(
            "openrc (open files)",
            "this machine cannot raise that limit; ON_KERNEL=1 can",
        );
    }

    // k3s 1933: OpenRC gives up after ten failures.
    servers.b.run(&format!("mv /var/lib/warren/host.key /root && kill $({IS_SUPERVISED})")).ok();
    eventually(seconds(60), "the agent has failed twelve times", || {
        let log = servers.b.run("cat /var/log/warren.log").stdout;
        want(log.matches("error: ").count() >= 12, log)
    });
    servers.b.run("mv /root/host.key /var/lib/warren && until warren ps; do sleep 1; done").ok();
    // Only an agent that has found its region can tell it that the host leaves.
    let down = servers.b.run("warren up && warren down --yes");
    assert!(down.ok().stdout.contains("has left region"), "{down:?}");
    servers.uninstall();

    let own_script = "#!/sbin/openrc-run\nsupervisor=supervise-daemon\ncommand=/usr/local/bin/warren\ncommand_args=agent\n";
    servers.b.write("/etc/init.d/warren", own_script);
    servers.b.run("chmod +x /etc/init.d/warren").ok();
    servers.a.run(&format!("{ADD} && {UPGRADE} && {ADD}")).ok();
    servers.b.run(&format!("/proc/$({IS_SUPERVISED})/exe version | grep 'warren 9'")).ok();
    assert_eq!(servers.b.run("cat /etc/init.d/warren").stdout, own_script);
}
