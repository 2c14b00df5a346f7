//! Whether the relays have room for a link to every host. Pure.

use gossip::View;
use gossip::quic::LINKS_MAX;
use node_state::finding::Finding;
use node_state::text::some_names;

use super::plan::relays;

/// A relay, and the hosts that it can link to.
const HOSTS_MAX: usize = LINKS_MAX + 1;
/// Only remote hosts are refused at the limit, so the warning has to leave time to act.
const WARNING_HOSTS_MIN: usize = HOSTS_MAX * 9 / 10;

pub(super) fn full_relays(view: &View) -> Option<Finding> {
    let hosts = view.hosts_up().count();
    if hosts < WARNING_HOSTS_MIN {
        return None;
    }
    let remote = view.hosts_up().filter(|(_, host)| host.is_remote());
    let remote = Vec::from_iter(remote.map(|(id, _)| id.to_string()));
    let (relay, _) = *relays(view).first().filter(|_| !remote.is_empty())?;

    let cut_off =
        if hosts > HOSTS_MAX { "some hosts may not reach" } else { "further hosts would not reach" };
    let what = format!(
        "the region has {hosts} hosts, and a relay serves at most {HOSTS_MAX}, so {cut_off} the remote ones ({})",
        some_names(remote)
    );
    let fix = "run `warren down` on the remote hosts or on hosts that you no longer need, and put new hosts into a second region";
    Some(Finding::warning("relay-full", relay, what, fix))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use gossip::Liveness;
    use gossip::id::HostId;
    use gossip::stand_in::LinkId;
    use node_state::host::projection::fixtures;

    use super::*;

    /// A region with the relay `a` and the remote host `x`.
    fn region(hosts: usize) -> View {
        let mut view = fixtures::view(&[("a", Liveness::Alive, &[])]);
        let relay: HostId = "a".parse().unwrap();
        let ordinary = view.hosts[&relay].clone();
        for number in 2..hosts {
            view.hosts.insert(format!("h{number}").parse().unwrap(), ordinary.clone());
        }

        let remote: HostId = "x".parse().unwrap();
        Arc::make_mut(&mut view.hosts[&relay].records).host.links = Some(vec![ordinary.address]);
        view.hosts.insert(
            remote.clone(),
            gossip::view::Host { address: LinkId::of(&remote).address(), ..ordinary },
        );
        view
    }

    #[test]
    fn a_region_is_warned_before_it_outgrows_its_relay() {
        assert!(full_relays(&region(230)).is_none());
        for (hosts, expected) in
            [(231, "further hosts would not"), (257, "further hosts would not"), (258, "some hosts may not")]
        {
            let finding = full_relays(&region(hosts)).unwrap();
            assert_eq!(finding.code, "relay-full");
            assert!(finding.what.contains(expected) && finding.what.ends_with("(x)"), "{finding:?}");
        }
    }

    #[test]
    fn the_warning_ends_when_the_remote_host_or_another_one_has_left() {
        for (hosts, leaving) in [(300, "x"), (231, "h2")] {
            let mut view = region(hosts);
            view.hosts[&leaving.parse::<HostId>().unwrap()].liveness = Liveness::Dead;
            assert!(full_relays(&view).is_none(), "{leaving}");
        }
    }
}
