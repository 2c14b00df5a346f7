//! Compares the kernel's verdict on real packets with the evaluator's, for random rules.

use std::io::ErrorKind;
use std::net::IpAddr;

use node::host::policy::{AllowRule, Policy, PolicyEdit, parse_rules};
use rand::rngs::SmallRng;
use rand::seq::IndexedRandom as _;
use rand::{RngExt as _, SeedableRng as _};
use tests::Lab;

use super::shop::{App, region, warren};

const WORKLOADS: [&str; 4] = ["web.api", "worker.api", "web.db", "web.db"];
const PORTS: [u16; 3] = [3000, 3001, 3002];
const SELECTORS: [&str; 6] = ["*", "api", "db", "web.api", "worker.api", "other"];
const RULE_PORTS: [&str; 9] =
    ["3000", "3001", "3001/udp", "3002/udp", "3000-3001", "3001-3002/udp", "*", "*/tcp", "*/udp"];

#[test]
fn the_kernel_agrees_with_the_evaluator() {
    let lab = Lab::new("verdicts");
    let hosts = region(&lab, ["a", "b"], "--rules enforce");
    let members = [0, 1, 2, 3].map(|n| {
        let (process, app) = WORKLOADS[n].split_once('.').unwrap();
        let member = App::start(&hosts[n % 2], &format!("c{n}"), app, &format!("--type {process}"));
        // The kernel limits the ICMP messages that refuse datagrams.
        for family in ["ipv4/icmp_ratelimit", "ipv6/icmp/ratelimit"] {
            member.container.netns().sysctl(&format!("net/{family}"), "0");
        }
        (WORKLOADS[n], [PORTS[1], PORTS[2]].map(|port| member.container.echo(port)), member)
    });
    let mut verdicts = [0, 0];
    for seed in 0..if std::env::var_os("WARREN_TEST_KERNEL").is_some() { 4 } else { 12 } {
        let mut rng = SmallRng::seed_from_u64(seed);
        let count = rng.random_range(1..6);
        let mut pick = |from: &[&'static str]| *from.choose(&mut rng).unwrap();
        let text: String = (0..count)
            .map(|_| format!("{} {}:{}\n", pick(&SELECTORS), pick(&SELECTORS), pick(&RULE_PORTS)))
            .collect();
        let file = lab.dir().join("rules");
        std::fs::write(&file, &text).unwrap();
        warren(&hosts[0], &format!("rules apply --yes {}", file.display())).ok();
        let edit = PolicyEdit { allow: parse_rules(&text).unwrap(), ..PolicyEdit::default() };
        let (policy, _) = Policy::new(&"lab".parse().unwrap(), &"shop".parse().unwrap()).edited(&edit, 1, 1);
        for ((from, _, client), (to, _, server)) in
            (0..16).filter(|n| n / 4 != n % 4).map(|n| (&members[n / 4], &members[n % 4]))
        {
            let addresses = [server.attached.address.into(), IpAddr::from(server.attached.address6.unwrap())];
            let address = *addresses.choose(&mut rng).unwrap();
            for (port, protocol) in PORTS.into_iter().flat_map(|port| [(port, "tcp"), (port, "udp")]) {
                let traffic = AllowRule::try_from(format!("{from} {to}:{port}/{protocol}")).unwrap();
                let answer = match protocol {
                    "tcp" => client.container.ask_tcp(address, port),
                    _ => client.container.ask_udp(address, port, 64),
                };
                let is_denied = |kind: ErrorKind| kind == ErrorKind::ConnectionRefused;
                let expected = if policy.allows(&traffic) {
                    answer.is_ok()
                } else {
                    answer.as_ref().is_err_and(|e| is_denied(e.kind()))
                };
                assert!(expected, "seed {seed}: {traffic} at {address} gave {answer:?} under\n{text}");
                verdicts[usize::from(answer.is_ok())] += 1;
            }
            let [one, other] = [from, to].map(|end| end.parse().unwrap());
            let shares_rule =
                policy.between(&one, &other).chain(policy.between(&other, &one)).next().is_some();
            assert_eq!(
                client.container.ping(address, 56),
                shares_rule,
                "seed {seed}: ping from {from} to {to} at {address} under\n{text}"
            );
        }
    }
    assert!(verdicts.iter().all(|count| *count > 20), "{verdicts:?}");
}
