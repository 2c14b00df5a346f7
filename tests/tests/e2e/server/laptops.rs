//! Runs `docs/guides/guests.md` with a laptop's real programs. wg-quick uses the kernel's WireGuard if there is one, and
//! wireguard-go otherwise. `stack::guests` runs the part about Traefik.

use std::fs;

use tests::checks::guide::steps;
use tests::machines::laptop::laptop;
use tests::machines::rack::Server;
use tests::process::{self, Background};
use tests::programs::device::{DeviceTunnel, device_at, setting};
use tests::underlay::internet::Internet;
use tests::underlay::topology::Nat;
use tests::workloads::load::Backend;
use tests::{Host, Lab, eventually, lab, seconds, want};

use crate::guests::{GUIDE, add, start_upstream};

const USE_OPENRESOLV: &str =
    "dpkg --purge systemd-resolved && rm -f /etc/resolv.conf && dpkg -i /openresolv.deb && resolvconf -u";

#[test]
fn the_guide_works_with_wg_quick_and_network_manager() {
    let lab = Lab::new("laptops");
    let internet = Internet::new(&lab);
    let laptop = laptop(&lab, &internet.site(Nat::Masquerade, false));
    let hosts =
        [internet.public("host-a"), internet.remote("host-b", &internet.site(Nat::Masquerade, false))];
    let [a, b] = &hosts;
    let _upstream = start_upstream(a);
    a.make_issuer();
    lab::start(&hosts);
    a.shell("warren network create shop").ok();
    let grafana = b.container("grafana");
    let _server = Backend::start(grafana.netns(), 3000);
    grafana.join("shop", "grafana", "web");

    follow_guide(&hosts, &laptop);
    import_into_network_manager(a, &laptop);

    laptop.run(USE_OPENRESOLV).ok();
    follow_guide(&hosts, &laptop);
}

#[test]
fn a_private_name_never_leads_to_a_public_wildcard() {
    let lab = Lab::new("wildcard");
    let internet = Internet::new(&lab);
    let laptop = laptop(&lab, &internet.site(Nat::Masquerade, false));
    let hosts = [internet.public("host-a")];
    let a = &hosts[0];
    let _upstream = start_upstream(a);
    lab::start(&hosts);
    a.shell("warren network create shop --domain example.com && warren network create ops").ok();
    let vault = a.container("vault");
    let address = vault.join("ops", "vault", "web").address;

    // This is the order in the files of 0.8.0.
    let file = add(a, "alice --network ops");
    assert_eq!(setting(&file, "DNS")[1..], ["shop.internal", "ops.internal", "example.com"]);
    let old_file = file.replace("ops.internal, example.com", "example.com, ops.internal");
    laptop.write("/etc/wireguard/shop.conf", &old_file);

    for choose_resolver in ["systemctl is-active systemd-resolved", USE_OPENRESOLV] {
        laptop.run(&format!("{choose_resolver} && wg-quick up shop")).ok();
        prints(&laptop, "getent ahostsv4 www.example.com", "198.51.100.8");

        // The second round meets the laptop's cache.
        for _ in 0..2 {
            let found = laptop.run("getent ahostsv4 vault");
            assert!(found.stdout.starts_with(&format!("{address} ")), "{found:?}");
            for name in ["gone", "stopped.shop.internal", "db.other.internal"] {
                assert_eq!(laptop.run(&format!("getent ahosts {name}")).stdout, "", "{name}");
            }
        }
        laptop.run("wg-quick down shop").ok();
    }

    a.shell("warren network update shop --remove-domain example.com").ok();
    laptop.run("wg-quick up shop").ok();
    prints(&laptop, "getent ahostsv4 www.example.com", "198.51.100.8");
    assert_eq!(laptop.run("getent ahosts missing").stdout, "");
}

/// The laptop is the host here, because only its root has systemd-resolved.
#[test]
fn the_hosts_own_name_has_its_public_address() {
    let lab = Lab::new("own-name");
    let internet = Internet::new(&lab);
    let site = internet.site(Nat::Masquerade, false);
    let options = "-d -8 /dev/null -C /dev/null -R -h --local=/#/ --host-record=vpn.example.org,198.51.100.7,2001:db8::7";
    let _upstream = Background::start(internet.core().command("dnsmasq"), options);

    let host = laptop(&lab, &site);
    host.write(
        "/etc/hosts",
        "127.0.0.1 localhost\n127.0.1.1 vpn.example.org vpn\n192.168.1.9 nas.example.org\n",
    );
    host.install(&process::warren());
    host.run("resolvectl dns lan0 192.0.2.254 && warren up && docker import /image.tar tools").ok();
    prints(&host, "busybox nslookup vpn.example.org", "127.0.1.1");

    let in_container = "docker run --rm --network private tools nslookup";
    prints(&host, &format!("{in_container} vpn.example.org"), "198.51.100.7");
    prints(&host, &format!("{in_container} -type=aaaa vpn.example.org"), "2001:db8::7");

    let file = host.run("warren guest add alice --network private").ok().stdout.clone();
    let tunnel = DeviceTunnel::up(&device_at(&lab, &site, 50), &file);
    assert_eq!(tunnel.resolve("vpn.example.org").to_string(), "198.51.100.7");
    assert_eq!(tunnel.resolve("nas.example.org").to_string(), "192.168.1.9");
}

fn follow_guide(hosts: &[Host; 2], laptop: &Server) {
    let dns_settings = "grep '^[a-z]' /etc/resolv.conf";
    let before = laptop.run(dns_settings).stdout;
    let sections = GUIDE.split("\n## ").filter(|section| !section.starts_with("An internal site"));

    for step in sections.flat_map(steps) {
        let Some(host) = hosts.iter().find(|host| host.name() == step.host) else {
            run_on_laptop(&step.command, &hosts[0], laptop);
            continue;
        };

        // These hosts share this machine's firewall and settings. `stack::guests` has a host with its own.
        let command = step.command.replace("--open-firewall", "");
        let outcome = host.shell(&format!("exec 2>&1; cd {}; {command}", host.dir().display()));
        for line in &step.output {
            assert!(without_numbers(&outcome.stdout).contains(&without_numbers(line)), "{line}: {outcome:?}");
        }
        outcome.ok();
    }

    assert_ne!(laptop.run("curl -sS -m 2 http://grafana.shop.internal:3000").code, 0);
    let switch_off = GUIDE.split('`').find(|text| text.starts_with("wg-quick down")).unwrap();
    laptop.run(&confined(switch_off)).ok();
    eventually(seconds(10), "the laptop has its own DNS back", || {
        want(laptop.run(dns_settings).stdout == before, &before)
    });
    hosts[0].shell("warren guest rm alice-phone && warren network update shop --rules off").ok();
}

fn run_on_laptop(command: &str, host: &Host, laptop: &Server) {
    if command.starts_with("install") {
        fs::copy(host.dir().join("shop.conf"), laptop.file("/root/shop.conf")).unwrap();
        laptop.run(command).ok();
        assert_eq!(laptop.run("stat -c %a /etc/wireguard/shop.conf").stdout, "600\n");
        return;
    }

    laptop.run(&confined(command)).ok();
    prints(laptop, "curl -sS -m 5 http://grafana:3000", "ok");
    prints(laptop, "getent ahostsv4 example.org", "198.51.100.7");
}

/// Hides the home directory from a command, as Ubuntu's AppArmor profile does from wg-quick.
fn confined(command: &str) -> String {
    format!("unshare --mount sh -c 'mount -t tmpfs home /root && cd /root && {command}'")
}

/// Ages vary, and with them the widths of columns.
fn without_numbers(text: &str) -> String {
    text.replace(|character: char| character.is_ascii_digit() || character == ' ', "")
}

fn import_into_network_manager(host: &Host, laptop: &Server) {
    let file = add(host, "alice");
    laptop.write("/root/shop.conf", &file);
    // systemd-networkd has the laptop's own interface.
    laptop.write(
        "/etc/NetworkManager/conf.d/lab.conf",
        "[keyfile]\nunmanaged-devices=*,except:interface-name:shop\n",
    );
    let import = GUIDE.split('`').find(|text| text.starts_with("nmcli")).unwrap();
    laptop.run(&format!("systemctl start NetworkManager && {import}")).ok();
    prints(
        laptop,
        "nmcli -g ipv4.dns,ipv4.dns-search connection show shop",
        &setting(&file, "DNS").join("\n"),
    );

    // NetworkManager cannot use wireguard-go. `make e2e-server ON_KERNEL=1` runs this on any machine.
    if laptop.run("ip link add probe type wireguard && ip link del probe").code == 0 {
        prints(laptop, "curl -sS -m 5 http://grafana.shop.internal:3000", "ok");
        prints(laptop, "resolvectl default-route shop", ": no");
    }
    laptop.run("nmcli connection delete shop && systemctl stop NetworkManager").ok();
    host.shell("warren guest rm alice").ok();
}

#[track_caller]
fn prints(laptop: &Server, command: &str, expected: &str) {
    eventually(seconds(30), &format!("`{command}` prints {expected:?}"), || {
        let outcome = laptop.run(command);
        want(outcome.stdout.contains(expected), outcome)
    });
}
