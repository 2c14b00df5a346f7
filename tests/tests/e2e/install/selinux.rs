//! A host with SELinux and a read-only /usr. No policy is loaded: the labels are plain attributes, and a drop-in imitates
//! the denial.

use rustix::fs::{XattrFlags, setxattr};
use tests::machines::machine::{Init, Machine};
use tests::{Lab, eventually, seconds, want};

const DIRECTORY: &str = "/var/lib/warren-bin";
const PROGRAM: &str = "/var/lib/warren-bin/warren";
const READ_ONLY: &str =
    "for dir in /usr /opt; do mount --rbind $dir $dir && mount -o remount,bind,ro $dir; done";
const ENFORCE: &str = "mkdir -p /run/fs/cgroup /run/fs/selinux && printf 1 >/run/fs/selinux/enforce \
    && mount --rbind /sys/fs/cgroup /run/fs/cgroup && mount --rbind /run/fs /sys/fs";
/// As with a real policy, the denial is not in the service's log.
const DENY: &str = r"mkdir /etc/systemd/system/warren.service.d \
    && printf '[Service]\nNoExecPaths=/var/lib/warren-bin\nLogLevelMax=crit\n' >/etc/systemd/system/warren.service.d/deny.conf \
    && systemctl daemon-reload";

fn labelled_host(lab: &Lab) -> Machine {
    let machine = Machine::with_binary(Init::Systemd, "host-a");
    machine.connect(lab, 1);
    set_type(&machine, "/usr/bin", "bin_t");
    machine.run(READ_ONLY).ok();
    machine.warren("up").ok();
    machine
}

#[track_caller]
fn set_type(machine: &Machine, path: &str, kind: &str) {
    let label = format!("system_u:object_r:{kind}:s0\0");
    setxattr(machine.file(path), "security.selinux", label.as_bytes(), XattrFlags::empty()).unwrap();
}

#[track_caller]
fn assert_type(machine: &Machine, path: &str, kind: &str) {
    let label = machine.run(&format!("stat -c %C {path}"));
    assert_eq!(label.stdout, format!("system_u:object_r:{kind}:s0\n"), "{label:?}");
}

#[track_caller]
fn wait_for_cause(machine: &Machine, words: &str) -> String {
    eventually(seconds(60), &format!("the fallback says {words:?}"), || {
        let status = machine.warren("status");
        let printed = format!("{}{}", status.stdout, status.stderr);
        if printed.contains(words) { Ok(printed) } else { Err(printed) }
    })
}

#[test]
fn up_gives_the_binary_the_label_of_a_program() {
    let lab = Lab::new("labels");
    let machine = labelled_host(&lab);
    assert_type(&machine, PROGRAM, "bin_t");
    assert_type(&machine, DIRECTORY, "bin_t");

    // As after `install.sh`, or a relabelling of the system.
    set_type(&machine, PROGRAM, "var_lib_t");
    let up = format!("{PROGRAM} up -o json");
    assert_eq!(machine.run(&up).json()["changed"], true);
    assert_type(&machine, PROGRAM, "bin_t");

    set_type(&machine, PROGRAM, "warren_exec_t");
    assert_eq!(machine.run(&up).json()["changed"], false);
    assert_type(&machine, PROGRAM, "warren_exec_t");
}

#[test]
fn errors_name_selinux_if_systemd_may_not_run_the_binary() {
    let lab = Lab::new("denial");
    let machine = labelled_host(&lab);
    set_type(&machine, PROGRAM, "var_lib_t");
    machine.run(&format!("chmod -x {PROGRAM} && systemctl restart warren")).refused(1, &[]);
    wait_for_cause(&machine, "is not executable");

    machine.run(&format!("{ENFORCE} && {DENY} && chmod +x {PROGRAM}")).ok();
    let printed = wait_for_cause(&machine, "SELinux");
    assert!(printed.contains("var_lib_t") && !printed.contains("damaged"), "{printed}");
    let advice = printed.split('`').find(|part| part.starts_with("chcon")).unwrap();

    // Now `warren up` cannot change the label.
    machine.run(&format!("mount --bind -o ro {DIRECTORY} {DIRECTORY}")).ok();
    machine.run("journalctl --rotate && journalctl --vacuum-files=1").ok();
    machine.run(&format!("{PROGRAM} up")).refused(1, &["SELinux is enforcing", "var_lib_t", advice]);

    machine.run(&format!("umount --lazy {DIRECTORY} && {advice}")).ok();
    assert_type(&machine, PROGRAM, "bin_t");
    machine.run("rm -r /etc/systemd/system/warren.service.d && systemctl daemon-reload").ok();
    eventually(seconds(60), "the agent returns", || {
        let hosts = machine.warren("hosts");
        want(hosts.code == 0, hosts)
    });
}
