//! Runs `docs/guides/expose.md` with Debian's PostgreSQL, Samba and dnsmasq, from a host behind NAT and under enforced rules.

use std::path::Path;

use tests::checks::guide::steps;
use tests::machines::machine::Machine;
use tests::programs::docker::image_of;
use tests::underlay::internet::{HomeSite, Internet};
use tests::underlay::topology::Nat;
use tests::{Lab, eventually, process, seconds, want};

use crate::install::quick_start::WRITABLE_CGROUPS;

const START_POSTGRES: &str = "cd /; systemctl start postgresql && runuser -u postgres -- psql -c \"create user shop password 'example'\" \
                              -c 'create database shop'";
/// The NAS also plays the managed database, which admits only host-b, and only with TLS.
const SET_UP_NAS: &str = r#"set -e; cd /etc/postgresql/*/main
openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=pg.example.com -keyout /srv/pg.key -out /srv/ca.pem; chown postgres /srv/pg.key
printf "listen_addresses='*'\nssl=on\nssl_cert_file='/srv/ca.pem'\nssl_key_file='/srv/pg.key'\n" >>postgresql.conf
printf 'local all postgres peer\nhostssl all all 192.168.1.5/32 scram-sha-256\n' >pg_hba.conf
mkdir /srv/files; echo 'Hello from the NAS' >/srv/files/hello.txt; head -c 20000000 /dev/urandom >/srv/files/large
printf '[global]\nmap to guest = bad user\n[files]\npath = /srv/files\nguest ok = yes\n' >/etc/samba/smb.conf
systemd-run smbd --foreground --no-process-group
echo 192.168.1.20 pg.example.com >/srv/names
systemd-run -u names dnsmasq --no-hosts -H /srv/names --local=/example.com/ -k -C /dev/null --no-resolv --host-record=printer.lan,192.168.1.30"#;
const START_DOCKER: &str = "
dockerd >/tmp/dockerd.log 2>&1 </dev/null &
timeout 120 sh -c 'until grep -q \"API listen\" /tmp/dockerd.log; do sleep 0.1; done'
docker import -c \"ENV PATH=$(echo /usr/lib/postgresql/*/bin | tr ' ' :)\" /root/image.tar postgres";

fn machine(name: &str, prepare: impl FnOnce(&Path)) -> Machine {
    let machine = Machine::boot(name, prepare, &[(&process::warren(), "/usr/local/bin/warren")]);
    machine
        .run(&format!("printf '127.0.0.1 localhost {name}\n192.168.1.20 pg.example.com\n' >/etc/hosts"))
        .ok();
    machine
}

fn at_home(site: &HomeSite, name: &str, address: &str) -> Machine {
    let machine = machine(name, |_| ());
    site.lan.plug(&machine.netns(), "eth0", &[address]);
    machine.netns().run("ip route add default via 192.168.1.1");
    machine
}

#[track_caller]
fn prints(machine: &Machine, command: &str, expected: &str) {
    eventually(seconds(30), &format!("`{command}` prints {expected:?}"), || {
        let outcome = machine.run(&format!("cd /root; {command}"));
        want(outcome.code == 0 && outcome.stdout.contains(expected), outcome)
    });
}

#[test]
fn the_guide_exposes_databases_and_a_nas() {
    process::need(&["pg_ctlcluster", "smbd", "smbclient", "dnsmasq", "dig", "dockerd", "openssl"]);
    let lab = Lab::new("outside");
    let internet = Internet::new(&lab);
    let site = internet.site(Nat::Masquerade, false);
    let psql = process::postgres_program("psql");
    let a = machine("host-a", |upper| _ = image_of(&upper.join("root"), &[&psql, "/etc/passwd"], |_| Ok(())));
    a.connect(&lab, 1);
    let b = at_home(&site, "host-b", "192.168.1.5/24");
    let nas = at_home(&site, "nas", "192.168.1.20/24");

    a.run(&[WRITABLE_CGROUPS, START_DOCKER].concat()).ok();
    nas.run(SET_UP_NAS).ok();
    nas.run(START_POSTGRES).ok();
    b.run(START_POSTGRES).ok();
    std::fs::copy(nas.file("/srv/ca.pem"), a.file("/root/ca.pem")).unwrap();
    b.run(&format!("warren up {}", a.run("warren up").token())).ok();

    for step in steps(include_str!("../../../../docs/guides/expose.md")) {
        if step.command.contains("expose rm nas") {
            check_beyond_the_guide(&a, &b, &nas);
        }
        prints(if step.host == "host-a" { &a } else { &b }, &step.command, &step.output.join("\n"));
    }

    b.run("warren down --yes && ! pgrep -f '^warren serve-forward' && ! ls -R /run/warren").ok();
}

fn check_beyond_the_guide(a: &Machine, b: &Machine, nas: &Machine) {
    const PSQL: &str = "env PGPASSWORD=example psql -U shop -At";
    let sum = nas.run("sha256sum </srv/files/large").ok().stdout.clone();
    prints(
        a,
        "warren run --network shop --app api smbclient -E -N //nas/files -c 'get large -' | sha256sum",
        &sum,
    );
    a.run(&format!("warren run --network shop --app other {PSQL} -h 1.web.db.shop.internal -c 'select 1'"))
        .refused(2, &["refused"]);

    let restart = "{ sleep 2; systemctl restart warren; } &";
    let query = b.run(&format!(
        "{restart} warren run --network shop --app api {PSQL} -h db -c 'select 42 from pg_sleep(5)'"
    ));
    assert_eq!(query.ok().stdout, "42\n");

    // frp#3772: the name moves.
    b.run("echo 127.0.0.1 pg.example.com >/etc/hosts").ok();
    prints(
        a,
        &format!("warren run --network shop --app api {PSQL} -h managed -c 'select inet_server_addr()'"),
        "127.0.0.1",
    );
    check_silent_name_server(b, nas);
    b.run("echo 169.254.0.1 pg.example.com >/etc/hosts").ok();
    prints(b, "warren run --network shop --app api pg_isready -h managed; warren status", "is link-local");
}

fn check_silent_name_server(b: &Machine, nas: &Machine) {
    const QUERY: &str = "warren run --network shop --app api env PGPASSWORD=example PGCONNECT_TIMEOUT=5 \
                         psql -U shop -At -h managed -c 'select inet_server_addr()'";
    b.run(": >/etc/hosts; rm -f /etc/resolv.conf; echo nameserver 192.168.1.20 >/etc/resolv.conf").ok();
    prints(b, QUERY, "192.168.1.20");

    nas.run("systemctl kill -s STOP names").ok();
    for _ in 0..3 {
        assert_eq!(b.run(&format!("sleep 1; {QUERY}")).ok().stdout, "192.168.1.20\n");
    }

    // The address of a name that was removed may soon be a stranger's.
    nas.run(": >/srv/names; systemctl kill -s HUP names; systemctl kill -s CONT names").ok();
    prints(b, &format!("{QUERY}; warren status"), "does not resolve");
}
