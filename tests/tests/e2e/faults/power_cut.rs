//! What a command has reported survives a power cut. The files are on ext4 on a loop device, whose image has only what
//! the kernel has written out.

use std::fs::{self, File};
use std::path::{Path, PathBuf};

use rustix::mount::{UnmountFlags, unmount};
use tests::checks::findings::{wait_for_finding, wait_for_no_finding};
use tests::machines::machine::{Init, Machine};
use tests::process::{self, Place};
use tests::{Host, Lab, Outcome, eventually, lab, seconds, want};

fn shell(line: &str) -> Outcome {
    Outcome::of(line.to_owned(), &process::command("sh", Place::Here).args(["-c", line]).output().unwrap())
}

fn warren(host: &Host, line: &str) -> Outcome {
    host.warren(&line.split(' ').collect::<Vec<_>>())
}

/// A mounted file system.
struct Disk {
    image: PathBuf,
    dir: PathBuf,
}

impl Disk {
    fn new(dir: &Path) -> Disk {
        process::need(&["mkfs.ext4", "mount"]);
        let image = dir.with_extension("image");
        File::create(&image).unwrap().set_len(16 << 20).unwrap();
        shell(&format!("mkfs.ext4 -q {}", image.display())).ok();
        Disk::mount(image, dir)
    }

    /// The options turn off what ext4 does for programs that forget to sync.
    fn mount(image: PathBuf, dir: &Path) -> Disk {
        fs::create_dir_all(dir).unwrap();
        shell(&format!("mount -o loop,commit=600,noauto_da_alloc {} {}", image.display(), dir.display()))
            .ok();
        Disk { image, dir: dir.to_owned() }
    }

    /// The image that a power cut at this moment would leave.
    fn cut(&self) -> PathBuf {
        let bytes = eventually(seconds(20), "no write overlaps the copy", || {
            let bytes = fs::read(&self.image).unwrap();
            want(bytes == fs::read(&self.image).unwrap(), ()).map(|()| bytes)
        });
        let copy = self.image.with_added_extension("cut");
        fs::write(&copy, bytes).unwrap();
        copy
    }

    /// How the files would differ after a power cut.
    fn lost(&self) -> String {
        let after = Disk::mount(self.cut(), &self.dir.with_extension("after"));
        let diff =
            shell(&format!("diff -rq --no-dereference {} {}", self.dir.display(), after.dir.display()));
        diff.stdout + &diff.stderr
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        let _ = unmount(&self.dir, UnmountFlags::DETACH);
        let _ = fs::remove_file(&self.image);
    }
}

/// Cuts the power of an agent and its disk, and starts the agent again.
#[track_caller]
fn cut_power(host: &Host, disk: Disk) -> Disk {
    host.kill_agent();
    let (image, dir) = (disk.cut(), disk.dir.clone());
    drop(disk);
    let disk = Disk::mount(image, &dir);
    // Frequent starts would delay the join.
    let _ = fs::remove_file(dir.join("starts"));
    host.start_agent();
    eventually(seconds(20), "the agent answers", || want(warren(host, "hosts").code == 0, host.log()));
    disk
}

#[test]
fn changes_to_an_agent_survive_a_power_cut() {
    let lab = Lab::new("cut-agent");
    let host = lab.host("a");
    let mut disk = Disk::new(&host.dir().join("state"));
    host.make_issuer();
    File::open(disk.dir.join("ca.key")).unwrap().sync_all().unwrap();
    host.restart_agent();
    let container = host.container("db");
    container.attach("blog", "db", &[]).ok();
    for (line, shown_by, text, is_shown) in [
        ("network create shop", "networks", "shop", true),
        ("network update shop --domain shop.lan", "network inspect shop", "shop.lan", true),
        ("network rm shop", "network inspect shop", "created    on this host", false),
        ("network update blog --domain blog.lan", "network inspect blog", "blog.lan", true),
        ("allow --network blog web db:5432", "rules", "db:5432", true),
        ("rules rm --network blog web db:5432", "rules", "db:5432", false),
        ("drain", "hosts", "draining", true),
        ("drain --off", "hosts", "draining", false),
        ("detach --network blog db", "ps", "ready", false),
    ] {
        assert_ne!(warren(&host, shown_by).stdout.contains(text), is_shown, "before `{line}`");
        warren(&host, line).ok();
        disk = cut_power(&host, disk);
        host.wait_ready();
        let shown = warren(&host, shown_by);
        assert_eq!(shown.stdout.contains(text), is_shown, "`{line}` was lost: {shown:?}");
    }
}

#[test]
fn a_removed_host_stays_removed_after_a_power_cut() {
    let lab = Lab::new("cut-hosts");
    let hosts = ["a", "b", "c"].map(|name| lab.host(name));
    let [a, b, c] = &hosts;
    let disk = Disk::new(&a.dir().join("state"));
    lab::start(&hosts);
    let _member = c.web();
    eventually(seconds(10), "a knows the member", || want(a.members().len() == 1, ()));
    c.kill_agent();
    a.wait_hosts(2);
    warren(a, "hosts rm c").ok();
    // No other host can tell a what it has lost.
    b.kill_agent();
    let _disk = cut_power(a, disk);
    assert_eq!(warren(a, "ps --all -o name").ok().stdout, "");
    b.restart_agent();
    for host in [a, b] {
        eventually(seconds(30), "the region has two hosts", || {
            let listed = warren(host, "hosts -o name");
            want(listed.stdout == "a\nb\n", listed)
        });
    }
}

#[test]
fn certificates_survive_a_power_cut() {
    let lab = Lab::new("cut-ca");
    let disk = Disk::new(&lab.dir().join("disk"));
    let dir = disk.dir.join("new/ca").display().to_string();
    for line in ["init --region lab", "issue --host a", "issue --host a --force --days 9"] {
        lab::warren(&format!("region {line} --dir {dir}").split(' ').collect::<Vec<_>>()).ok();
        assert_eq!(disk.lost(), "", "{line}");
    }
}

#[test]
fn the_files_of_up_and_down_survive_a_power_cut() {
    let lab = Lab::new("cut-up");
    // Each has a disk of its own, because on ext4, syncing one file also saves the names of others.
    let places = ["/var/lib", "/etc/warren", "/etc/systemd/system", "/opt/cni/bin", "/usr/share/containers"];
    let disks = places.map(|place| Disk::new(&lab.dir().join(&place.replace('/', "-")[1..])));
    let binary = process::warren();
    let mut binds: Vec<(&Path, &str)> = disks.iter().map(|disk| disk.dir.as_path()).zip(places).collect();
    binds.push((&binary, "/usr/bin/warren"));
    // The mount point of every machine's tmpfs for Docker.
    fs::create_dir(disks[0].dir.join("docker")).unwrap();
    let host = Machine::start(Init::Systemd, "host-a", |_| (), &binds);
    host.connect(&lab, 1);
    host.run("mkdir -p /etc/containers").ok();
    for place in places {
        host.run(&format!("mount -o remount,bind,rw {place} && sync -f {place}")).ok();
    }

    host.run("/usr/bin/warren up --region lab").ok();
    // The running agent goes on writing to the first disk.
    let state = Disk::mount(disks[0].cut(), &lab.dir().join("state"));
    for disk in &disks[1..] {
        assert_eq!(disk.lost(), "");
        assert!(fs::read_dir(&disk.dir).unwrap().count() > 1, "nothing is in {}", disk.dir.display());
    }
    for file in ["ca.pem", "ca.key", "host.pem", "host.key", "installed", "networks"] {
        let [now, after] = [&disks[0], &state].map(|disk| disk.dir.join("warren").join(file));
        shell(&format!("diff -rq {} {}", now.display(), after.display())).ok();
    }
    drop(state);

    host.run("/usr/bin/warren down").ok();
    for disk in &disks {
        assert_eq!(disk.lost(), "");
    }
}

#[test]
fn a_revocation_that_cannot_be_saved_is_not_reported_as_done() {
    let lab = Lab::new("cut-revoke");
    let hosts = ["a", "b"].map(|name| lab.host(name));
    hosts[0].make_issuer();
    lab::start(&hosts);
    // No file can take the place of a directory.
    fs::create_dir(hosts[0].dir().join("state/statements.json")).unwrap();
    warren(&hosts[0], "region revoke b").refused(1, &["in force", "has not saved it"]);
}

/// ext4 keeps some blocks for root, and some for itself.
#[test]
fn a_full_ext4_is_reported_once_root_cannot_write() {
    let lab = Lab::new("ext4");
    let host = lab.host("a");
    let disk = Disk::new(&host.dir().join("state"));
    host.restart_agent();
    let ballast = disk.dir.join("ballast");

    let free = rustix::fs::statvfs(&disk.dir).unwrap();
    fs::write(&ballast, vec![0; (free.f_bavail * free.f_frsize) as usize]).unwrap();
    let _member = host.web();
    warren(&host, "status --check").ok();

    let container = host.container("late");
    shell(&format!("sync -f {0}; dd if=/dev/zero bs=1k >>{0}", ballast.display())).refused(1, &["No space"]);
    wait_for_finding(&host, ("disk-full", "no space left"), seconds(10));

    fs::remove_file(ballast).unwrap();
    wait_for_no_finding(&host, "disk-full", seconds(10));
    container.join("shop", "late", "web");
}
