//! Links between old and new agents, directly and through a relay of either release.

use tests::machines::machine::{Init, Machine, WARREN};
use tests::underlay::internet::{Internet, wait_for_path};
use tests::underlay::topology::Nat;
use tests::workloads::bulk;
use tests::{Lab, lab, process, seconds};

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
