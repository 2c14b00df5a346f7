//! Links between old and new agents, directly and through a relay of either release.

use tests::checks::suspicions::{SuspicionWatch, log_suspicions};
use tests::machines::machine::{Init, Machine, WARREN};
use tests::underlay::internet::{Internet, wait_for_path};
use tests::underlay::topology::Nat;
use tests::wait::pause;
use tests::workloads::bulk;
use tests::{Host, Lab, eventually, lab, process, seconds, want};

use super::Release;
use crate::region::web::Web;

pub fn upload_at_each_step(release: Release) {
    let old = release.binary();
    let lab = Lab::new("oldlink");
    let internet = Internet::new(&lab);
    let remote = |name| internet.remote(name, &internet.site(Nat::Random, false));
    let hosts = [internet.public("a"), remote("x"), remote("y")];
    let [a, x, y] = &hosts;
    hosts.iter().for_each(|host| host.install(&old));
    lab::start(&hosts);
    let (webs, mut ports) = (hosts.each_ref().map(Web::on), 9000..);
    for host in [x, a] {
        host.stop_agent();
        host.install(&process::warren());
        host.set("relay.tcp_port", "443").restart_agent();
        wait_for_path(x, y, "relay a", seconds(10));
        for (from, to) in [(0, 1), (1, 0), (1, 2), (2, 1)].map(|(from, to)| (&webs[from], &webs[to])) {
            from.reaches(to);
            let server = (to.container.netns(), (to.attached.address, ports.next().unwrap()).into());
            let [sent, received] = bulk::send(from.container.netns(), server, 1 << 20, 1).unwrap();
            assert_eq!(sent, received);
        }
        hosts.iter().for_each(|host| host.wait_hosts(3));
        assert!(hosts.iter().all(|host| host.metric("warren_link_drops_total", &["malformed"]) == 0.0));
    }

    // An old host reads a token that has a TCP port.
    a.make_issuer();
    let machine = Machine::start(Init::Systemd, "late", |_| (), &[(&old, WARREN)]);
    machine.connect(&lab, 99);
    machine.warren(&format!("up {} --remote", a.warren(&["invite"]).token())).ok();
}

/// redis/redis#12685: old nodes discarded the new ones' pings. Host y is always new, and each of the others is old or new.
pub fn idle_in_every_mix(release: Release) {
    let lab = Lab::new("mixes");
    let internet = Internet::new(&lab);
    let sites = [(); 2].map(|()| internet.site(Nat::Masquerade, false));
    let hosts = [
        internet.public("relay"),
        internet.public("plain"),
        internet.remote("x", &sites[0]),
        internet.remote("y", &sites[1]),
    ];
    hosts.iter().for_each(log_suspicions);
    lab::start(&hosts);
    let webs = hosts.each_ref().map(Web::on);
    expect_quiet(&hosts, &webs, true);

    // A Gray code: each step changes one host, and the last one returns to the start.
    let mut is_old = [false; 3];
    for changed in [0, 1, 0, 2, 0, 1, 0, 2] {
        is_old[changed] = !is_old[changed];
        let binary = if is_old[changed] { release.binary() } else { process::warren() };
        hosts[changed].stop_agent();
        hosts[changed].install(&binary);
        hosts[changed].restart_agent();
        expect_quiet(&hosts, &webs, !is_old.contains(&true));
    }
}

/// Watches an idle region for longer than an old agent keeps a silent link.
#[track_caller]
fn expect_quiet(hosts: &[Host], webs: &[Web], is_all_new: bool) {
    for host in hosts {
        eventually(seconds(30), "all hosts are alive", || {
            let alive = host.metric("warren_hosts", &["alive"]);
            want(alive == hosts.len() as f64, alive)
        });
    }
    for other in &webs[..3] {
        webs[3].reaches(other);
    }

    let watch = SuspicionWatch::start(hosts);
    let short_before = hosts[3].metric("warren_gossip_short_digests_total", &[]);
    pause(seconds(5));
    let suspicions = watch.suspicions();
    assert!(suspicions.is_empty(), "{suspicions:?}");

    let short = hosts[3].metric("warren_gossip_short_digests_total", &[]) - short_before;
    assert_eq!(short > 0.0, is_all_new, "{short} short digests");
    for host in hosts {
        assert_eq!(host.metric("warren_gossip_messages_malformed_total", &[]), 0.0, "{}", host.name());
    }
}
