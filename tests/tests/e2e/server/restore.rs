//! Follows the guide to restoring, and the one to going back a release.

use std::fs;
use std::path::Path;

use tests::checks::findings::repair_in_shell;
use tests::checks::guide;
use tests::machines::rack::{Firewall, Server};
use tests::programs::device::{DeviceTunnel, public_device};
use tests::{Lab, Netns, eventually, process, seconds, want};

use super::{
    assert_is_refused, follow, join, previous_release, status_with, wait_until_healthy, with_binary,
};

const GUIDE: &str = include_str!("../../../../docs/guides/restore.md");
const UPGRADING: &str = include_str!("../../../../docs/upgrading.md");
const BACKUP: &str = "/root/host-a.backup";
const DB: &str = "db.shop.internal";

/// Runs the commands below a heading, and compares their output. Returns all of that.
#[track_caller]
fn follow_section(server: &Server, page: &str, heading: &str) -> String {
    let section = page.split("\n## ").find(|section| section.starts_with(heading)).unwrap();
    let steps = guide::steps(section);
    assert!(!steps.is_empty());

    let mut transcript = String::new();
    for step in steps {
        let outcome = server.run(&format!("({}) 2>&1", step.command));
        eprintln!("# {}\n{}", step.command, outcome.stdout);
        let fails = step.output.iter().any(|line| line.starts_with("error: "));
        assert_eq!(outcome.code, if fails { 7 } else { 0 }, "{outcome:?}");
        assert!(step.output.iter().all(|line| outcome.stdout.contains(line)), "{outcome:?}");
        transcript += &outcome.stdout;
    }
    transcript
}

/// Two hosts. host-a has the guests alice and bob, a token, and exposes its page as `wiki` and `admin`. host-b runs `db`.
struct Office {
    a: Server,
    b: Server,
    laptop: Netns,
    alice: String,
    bob: String,
    token: String,
}

impl Office {
    fn open(lab: &Lab, binary: &Path) -> Office {
        let a = Server::rent(lab, 1, None);
        let b = Server::rent(lab, 2, None);
        a.install(binary);
        b.install(binary);
        a.run("warren up --region lab --address 192.0.2.1 --no-token").ok();
        a.run("warren network create shop && warren network create lab --subnet 10.88.0.0/24 && warren network create old").ok();
        join(&a, &b, "");

        a.run("for rule in 'alice.guest db:80' 'bob.guest db:80' 'db wiki:80' 'db admin:80'; do warren allow --network shop $rule; done").ok();
        a.run("warren network update shop --rules enforce").ok();
        b.serve("db", "shop");
        serve_page(&a);
        a.run("warren expose -d --network shop wiki 80=127.0.0.1:8080 --label traefik.enable=true").ok();
        a.run("warren expose -d --network shop admin 80=127.0.0.1:8080").ok();

        let office = Office {
            laptop: public_device(lab, 100),
            alice: add_guest(&a, "alice"),
            bob: add_guest(&a, "bob"),
            token: a.run("warren invite --uses 5").token(),
            a,
            b,
        };
        office.assert_reaches_db(&office.bob);
        office.b.reaches("db", "admin");
        office
    }

    /// A week of an operator's work.
    fn change_access(&self) {
        self.a
            .run(&format!("warren guest rm bob && warren expose rm admin && warren invite rm {}", self.token))
            .ok();
        self.a.run("warren network update lab --internal on && warren network create vault --internal").ok();
        self.a.run("warren network rm old").ok();
        add_guest(&self.a, "carol");
        self.a.run("warren rules rm --network shop db admin:80").ok();

        eventually(seconds(10), "host-b has fetched the removal", || {
            want(self.b.run("grep -q pn- /var/lib/warren/removals.json").code == 0, ())
        });
    }

    #[track_caller]
    fn assert_changes_hold(&self, stranger: &Server) {
        status_with(&self.a, "[access-lost]");
        self.assert_reaches_db(&self.alice);
        self.b.reaches("db", "wiki");

        assert_is_refused(&self.laptop, &self.bob);
        assert_eq!(self.a.run("warren expose ls -o name").ok().stdout, "expose-wiki.shop\n");
        let join = stranger.run(&format!("warren up {} --via 192.0.2.2", self.token));
        join.refused(1, &["host-a", "withdrawn"]);
        for server in [&self.a, &self.b] {
            assert_is_internal(server, "lab");
            assert_is_internal(server, "vault");
            eventually(seconds(10), "what was removed is gone", || {
                let all =
                    server.run("warren rules --network shop; warren dns ls --network shop; warren networks; docker network ls");
                want(!all.ok().stdout.contains("admin") && !all.stdout.contains("old"), all)
            });
        }
    }

    #[track_caller]
    fn assert_reaches_db(&self, file: &str) {
        assert_eq!(DeviceTunnel::up(&self.laptop, file).page(DB), "Welcome\n");
    }

    /// Puts a new machine in the place of host-a, and gives it the backup. The devices follow, as if they called a name.
    fn replace_first_host(&mut self, new: Server, backup: &[u8]) {
        for file in [&mut self.alice, &mut self.bob] {
            *file = file.replace("192.0.2.1:", &format!("{}:", new.address()));
        }
        serve_page(&new);
        fs::write(new.file(BACKUP), backup).unwrap();
        self.a = new;
    }

    fn back_up(&self) -> Vec<u8> {
        follow_section(&self.a, GUIDE, "Back up");
        follow_section(&self.a, GUIDE, "Check a backup");
        fs::read(self.a.file(BACKUP)).unwrap()
    }
}

fn serve_page(server: &Server) {
    server.serve("page", "bridge -p 127.0.0.1:8080:80");
}

#[track_caller]
fn add_guest(server: &Server, name: &str) -> String {
    server.run(&format!("warren guest add {name} --network shop")).ok().stdout.clone()
}

#[track_caller]
fn assert_is_internal(server: &Server, network: &str) {
    eventually(seconds(10), &format!("{network} is internal"), || {
        let shown = server.run(&format!("warren network inspect {network} -o json"));
        want(shown.code == 0 && shown.json()["internal"] == true, shown)
    });
}

#[test]
fn a_snapshot_reopens_nothing() {
    let lab = Lab::new("snapshot");
    let mut office = Office::open(&lab, &process::warren());
    let stranger = with_binary(&lab, 3, None);
    office.a.serve("probe", "lab --ip 10.88.0.50");
    office.a.run("docker exec probe ip route | grep default").ok();
    office.a.take_snapshot();
    office.a.boot();
    office.change_access();

    office.a.roll_back();
    office.a.boot();
    office.assert_changes_hold(&stranger);
    assert!(!office.a.run("docker exec probe ip route").ok().stdout.contains("default"));
    assert!(office.a.run("warren events").ok().stdout.contains("removed the guest bob"));
    follow_section(&office.a, GUIDE, "A snapshot was rolled back");
    wait_until_healthy(&office.a);
}

/// docker/docs 7931, k3s 12973, nextcloud/backup 181: a backup works only at its old address, or under its old name.
#[test]
fn the_first_host_returns_at_a_new_address() {
    let lab = Lab::new("first-lost");
    let mut office = Office::open(&lab, &process::warren());
    office
        .a
        .run(r#"printf '[http]\nlisten = "192.0.2.1:9479"\n' >>/etc/warren/agent.toml && warren up"#)
        .ok();
    let backup = office.back_up();
    office.change_access();

    office.replace_first_host(with_binary(&lab, 9, Some(Firewall::Ufw)), &backup);
    let transcript = follow_section(&office.a, GUIDE, "The first host is lost");
    assert!(transcript.contains("serves its metrics at 127.0.0.1:9479"), "{transcript}");
    office.a.run("sed -i s/127.0.0.1:9479/192.0.2.9:9479/ /etc/warren/agent.toml && warren up").ok();
    office.a.run("ss -ltn | grep 192.0.2.9:9479").ok();

    let stranger = with_binary(&lab, 3, None);
    office.assert_changes_hold(&stranger);
    repair_in_shell("access-lost", seconds(10), |line| office.a.run(line));

    join(&office.a, &stranger, "");
    let issuers = stranger.run("warren hosts | awk '$NF == \"yes\" { print $1, $2 }'");
    assert_eq!(issuers.ok().stdout, "host-a alive\n");
}

/// vesoft-inc/nebula 2435: a backup needs as many machines as before.
#[test]
fn a_whole_region_returns_from_one_backup() {
    let lab = Lab::new("all-lost");
    let mut office = Office::open(&lab, &process::warren());
    office.b.run("warren network create vault --internal --subnet 10.77.0.0/24").ok();
    assert_is_internal(&office.a, "vault");
    let backup = office.back_up();
    let rules = office.a.run("warren rules --network shop").stdout;

    drop(office.b);
    office.b = Server::rent(&lab, 2, None);
    office.replace_first_host(with_binary(&lab, 9, None), &backup);
    let transcript = follow_section(&office.a, GUIDE, "All hosts are lost");
    for words in
        ["the backup has the guest bob", "admin:80", "withdrew 1 invitation", "hosts rm --force host-b"]
    {
        assert!(transcript.contains(words), "{words}");
    }

    office.b.serve("db", "shop");
    office.assert_reaches_db(&office.alice);
    office.b.reaches("db", "wiki");
    assert_ne!(office.b.run("docker run --rm --network shop web timeout 3 wget -q http://db").code, 0);
    assert_eq!(office.b.run("warren rules --network shop").stdout, rules);
    assert_is_internal(&office.b, "vault");
    office.b.run("warren network inspect vault | grep 10.77.0.0/24").ok();
    assert_eq!(office.a.run("warren status --check >&2 && warren invite ls -o name").ok().stdout, "");
}

#[test]
fn a_guest_moves_and_a_first_host_with_only_its_key_is_shown_the_way_back() {
    let lab = Lab::new("key-only");
    let mut office = Office::open(&lab, &process::warren());
    let key = fs::read_to_string(office.a.file("/var/lib/warren/ca.key")).unwrap();
    drop(office.a);
    office.a = with_binary(&lab, 1, None);

    status_with(&office.b, "1 dead");
    assert!(follow_section(&office.b, GUIDE, "A guest's host is lost").contains("replaces the guest alice"));
    office.assert_reaches_db(&office.b.run("cat alice.conf").stdout);

    office.a.write("/var/lib/warren/ca.key", &key);
    let advice = office.a.run("warren up").ok().stderr.replace("root@192.0.2.1`", "root@192.0.2.1 --yes`");
    status_with(&office.a, "[region-new]");
    office.b.write("/var/lib/warren/ca.key", &key);
    follow(&office.b, &advice, "To return");

    let status = status_with(&office.a, "lost the guest bob");
    assert!(status.contains("2 alive") && !status.contains("alice"), "{status}");
    assert_eq!(office.a.run("cat /var/lib/warren/ca.key").stdout, key);
    repair_in_shell("access-lost", seconds(10), |line| office.a.run(line));
    wait_until_healthy(&office.a);
}

#[test]
fn a_region_goes_back_one_release_and_forward_again() {
    const LISTS: &str = "set -e; warren expose ls; warren forward ls; warren guest ls -o name; warren invite ls -o name; \
        warren rules --network shop; warren networks -o name | sort; warren ps --all -o name | sort";
    let lab = Lab::new("downgrade");
    let office = Office::open(&lab, &previous_release());
    let servers = [&office.a, &office.b];
    for server in servers {
        server.run("mkdir previous && cp /usr/local/bin/warren previous").ok();
        upgrade(server);
    }

    office.change_access();
    office.a.run("warren forward -d --network shop 8081=db:80 && warren invite --uses 2").ok();
    office
        .a
        .run("warren expose -d --network shop logs 80=127.0.0.1:8080 --per-host --label traefik.enable=true")
        .ok();
    let before = office.a.run(LISTS).ok().stdout.clone();

    for is_going_back in [true, false] {
        for server in servers {
            if is_going_back {
                follow_section(server, UPGRADING, "Downgrades");
            } else {
                upgrade(server);
            }
            office.assert_reaches_db(&office.alice);
            office.b.reaches("db", "wiki");
        }

        let version = office.a.run("warren status -o json").json()["version"].clone();
        assert_eq!(version.as_str().unwrap() != env!("CARGO_PKG_VERSION"), is_going_back);
        assert_eq!(office.a.run(LISTS).ok().stdout, before);
        assert_is_refused(&office.laptop, &office.bob);
        for server in servers {
            assert_is_internal(server, "vault");
            wait_until_healthy(server);
        }
    }
}

#[track_caller]
fn upgrade(server: &Server) {
    server.install(&process::warren());
    server.run("warren up --no-token").ok();
    repair_in_shell("engine-outdated", seconds(30), |line| server.run(line));
}
