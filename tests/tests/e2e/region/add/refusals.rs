//! What stops `warren hosts add`. Each case leaves the machine as it was.

use tests::machines::machine::WARREN;
use tests::{Lab, eventually, seconds, want};

use super::{adds, in_a_lan};

#[test]
fn each_obstacle_is_named_and_leaves_the_machine_as_it_was() {
    let lab = Lab::new("refused");
    let [a, b] = in_a_lan(&lab);
    let files = || b.run("ls -di /usr/local/bin/warren* /etc/warren /var/lib/warren /injected").stdout;
    let refuses = |arguments: &str, code, words: &[&str]| {
        let (before, outcome) = (files(), a.run(&format!("setsid -w warren hosts add {arguments}")));
        assert_eq!(outcome.refused(code, words).stdout, "");
        eventually(seconds(10), "nothing is left", || want(files() == before, (arguments, files())));
    };
    refuses("pi@192.0.2.2:23", 7, &["cannot log in", "Connection refused", "warren invite"]);
    refuses("nobody-at-all@192.0.2.2", 7, &["Permission denied"]);
    refuses("'pi@192.0.2.2;touch /injected'", 2, &["expected a name"]);
    refuses("pi@192.0.2.2 --network bakup", 4, &["warren network create bakup"]);
    refuses("pi@192.0.2.2 --binary /dev/zero", 2, &["not a Linux program"]);
    a.run(&format!("PATH=/nowhere {WARREN} hosts add pi@192.0.2.2")).refused(1, &["cannot run ssh"]);
    b.run("useradd -m -p '*' guest").ok();
    refuses("guest@192.0.2.2", 5, &["cannot become root", "no terminal"]);

    a.run(&format!("head -c 18 {WARREN} >/arm && printf '\\267\\0' >>/arm")).ok();
    refuses("pi@192.0.2.2 --binary /arm", 6, &["is x86_64, but the binary is for aarch64", "make dist"]);
    a.run("LC_ALL=C sed 's/GLIBC_2\\.3/GLIBC_9.3/g' /bin/true >/modern").ok();
    refuses("pi@192.0.2.2 --binary /modern", 1, &["C library is too old", "make dist"]);
    refuses("pi@192.0.2.2 --binary /bin/true", 1, &["does not print warren's version"]);

    b.run("mount -t tmpfs -o size=1m small /usr/local/bin").ok();
    a.run("{ cat /bin/true; yes 'touch /injected' | head -c 3000000; } >/lines").ok();
    refuses("pi@192.0.2.2 --binary /lines", 1, &["No space left on device"]);
    b.run("mount -o remount,ro /usr/local/bin").ok();
    let others = "/opt/bin /var/lib/warren-bin";
    b.run(&format!("for dir in {others}; do mkdir -p $dir; mount -t tmpfs -o noexec data $dir; done")).ok();
    refuses("pi@192.0.2.2 --binary /lines", 1, &["read-only, or mounted with noexec"]);
    b.run(&format!("umount /usr/local/bin {others}")).ok();
    let cut = "-o 'ProxyCommand=sh -c \"dd bs=4096 count=300 | busybox nc %h %p\"'";
    refuses(&format!("pi@192.0.2.2 -- {cut}"), 7, &["has broken", "again"]);

    std::fs::copy(a.file(WARREN), b.file("/usr/local/bin/warren")).unwrap();
    b.warren("up --region other").ok();
    b.attach("web");
    refuses("pi@192.0.2.2", 6, &["another region, other", "warren down"]);
    b.warren("down --yes").ok();
    a.warren("hosts add pi@192.0.2.2 --host host-a").refused(6, &["belongs to another machine", "--host"]);
    adds(&a, "pi@192.0.2.2", "Joined lab");
    a.warren("region revoke host-b").ok();
    for option in ["", "--network private"] {
        refuses(&format!("pi@192.0.2.2 {option}"), 6, &["has revoked", "warren down"]);
    }
}
