//! Tests that rules can be read back, and that changed ones are rejected.

use netlink_packet_netfilter::nftables::{Bitwise, ExpressionAttribute, Expressions, ListAttribute};

use super::*;
use crate::linux::nft::rule::{NF_ACCEPT, PortMapping, dns, guard, nat, verdict};
use crate::linux::nft::{self, intact_guard};
use crate::model::state::GuardRules;

/// The guard in a table whose chains have these rules.
fn parse(guard: &[Rule], dns: &[Rule], nat: &[Rule]) -> Option<GuardRules> {
    let mapping = if nat.is_empty() { PortMapping::Rewrite } else { PortMapping::Nat };
    let listed = |rule: &Rule| encoded(&Vec::from_iter(rule.iter().cloned().map(ListAttribute::Element)));
    let mut table = FoundTable::default();
    for (chain, rules) in nft::guard("member-m", &rules(), mapping).chains.into_iter().zip([guard, dns, nat])
    {
        let found =
            FoundChain { attributes: encoded(&chain.base), rules: rules.iter().map(listed).collect() };
        table.chains.insert(chain.name, found);
    }
    intact_guard(&table, "m")
}

fn rules() -> GuardRules {
    GuardRules {
        ifname: "wg0".to_owned(),
        address: [10, 240, 0, 2].into(),
        subnet: "10.240.0.0/22".parse().unwrap(),
        address6: Some("fd00::2".parse().unwrap()),
        ula: Some("fd00::/64".parse().unwrap()),
        listener: "127.240.0.53:61053".parse().unwrap(),
    }
}

#[test]
fn rules_can_be_written_and_parsed() {
    let subnet = |text: &str| GuardRules { subnet: text.parse().unwrap(), ..rules() };
    let cases = [
        rules(),
        GuardRules { address6: None, ..rules() },
        GuardRules { ula: None, ..rules() },
        GuardRules { address6: None, ula: None, ..rules() },
        GuardRules { ifname: "fifteen-bytes-x".to_owned(), ..rules() },
        subnet("10.0.0.0/8"),
        subnet("0.0.0.0/0"),
        subnet("10.240.0.2/32"),
    ];
    for rules in cases {
        let (guard, listener) = (guard(&rules), rules.listener);
        assert_eq!(parse(&guard, &dns(listener, PortMapping::Rewrite), &[]), Some(rules.clone()));
        assert_eq!(parse(&guard, &dns(listener, PortMapping::Nat), &nat::rules(listener)), Some(rules));
    }
}

#[test]
fn attributes_added_by_the_kernel_are_ignored() {
    let (mut guard, dns) = (guard(&rules()), dns(rules().listener, PortMapping::Rewrite));
    for attribute in guard.iter_mut().flatten().flatten() {
        if let ExpressionAttribute::Data(Expressions::Bitwise(attributes)) = attribute {
            attributes.insert(0, Bitwise::Op(0));
        }
    }
    assert_eq!(parse(&guard, &dns, &[]), Some(rules()));
}

#[test]
fn a_changed_chain_is_not_accepted() {
    type Edit = fn(&mut Vec<Rule>, &mut Vec<Rule>);
    let cases: [(&str, Edit); 9] = [
        ("flushed", |guard, _| guard.clear()),
        ("a missing rule", |guard, _| drop(guard.remove(1))),
        ("an extra rule", |guard, _| guard.push(guard[0].clone())),
        ("a rule without its verdict", |guard, _| drop(guard[1].pop())),
        ("another interface in one rule", |guard, _| guard[1][1] = guard[0][1].clone()),
        ("another verdict", |guard, _| *guard[1].last_mut().unwrap() = verdict(NF_ACCEPT)),
        ("dns flushed", |_, dns| dns.clear()),
        ("dns without tcp", |_, dns| drop(dns.remove(2))),
        ("dns tracked", |_, dns| drop(dns[3].pop())),
    ];
    for (name, edit) in cases {
        let (mut guard, mut dns) = (guard(&rules()), dns(rules().listener, PortMapping::Rewrite));
        edit(&mut guard, &mut dns);
        assert_eq!(parse(&guard, &dns, &[]), None, "{name}");
    }
}
