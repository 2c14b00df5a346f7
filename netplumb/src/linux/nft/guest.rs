//! The table `inet warren-guest` in a guest's namespace. It gives the device's packets the addresses of the guest's members,
//! and lets only their answers back.

use std::net::{Ipv4Addr, SocketAddrV4};

use netlink_packet_netfilter::nftables::{InetHookNumber, MetaKey, Operator};

use super::content::{FoundTable, NamedChain, TableContent};
use super::protocol::{TCP, UDP};
use super::rule::nat::{other, translation};
use super::rule::{
    DESTINATION_PORT, DESTINATION4, DNS_PORT, NF_ACCEPT, NF_DROP, Rule, TRANSPORT_HEADER, chain_of_type,
    compare, load, packets, padded_name, verdict,
};
use super::socket::NftSocket;
use super::tables::expressions::{ESTABLISHED, RELATED, meta_is, state};
use crate::error::Error;

const TABLE: &str = "warren-guest";

/// Installs or repairs the table. Port 53 of `gateway` leads to `name_server`.
pub(crate) fn install(tun: &str, gateway: Ipv4Addr, name_server: Option<SocketAddrV4>) -> Result<(), Error> {
    let content = content(tun, gateway, name_server);
    let written = NftSocket::open().and_then(|mut socket| {
        let found = FoundTable::read(&socket, TABLE, &[])?;
        content.write(&mut socket, &found)
    });
    written.map_err(|error| {
        Error::kernel(
            "install a guest's rules, which need the modules nft_ct, nft_nat, nft_masq and nft_chain_nat",
            error,
        )
    })
}

fn content(tun: &str, gateway: Ipv4Addr, name_server: Option<SocketAddrV4>) -> TableContent {
    let from_device = meta_is(MetaKey::Iifname, padded_name(tun));
    let to_device = meta_is(MetaKey::Oifname, padded_name(tun));

    let mut queries = Vec::new();
    if let Some(name_server) = name_server {
        for protocol in [UDP, TCP] {
            let port = vec![
                load(TRANSPORT_HEADER, DESTINATION_PORT, 2),
                compare(Operator::Equal, DNS_PORT.to_be_bytes().to_vec()),
            ];
            queries.push(
                [
                    from_device.clone(),
                    packets(DESTINATION4, gateway, protocol),
                    port,
                    translation(name_server),
                ]
                .concat(),
            );
        }
    }

    // The namespace has routes only to the guest's networks.
    let forward = vec![
        [from_device.clone(), vec![verdict(NF_ACCEPT)]].concat(),
        [to_device, state(ESTABLISHED | RELATED), vec![verdict(NF_ACCEPT)]].concat(),
        vec![verdict(NF_DROP)],
    ];
    let source = vec![[from_device, vec![other("masq", Vec::new())]].concat()];

    let chains = vec![
        chain("dns", "nat", InetHookNumber::PreRouting, -100, queries),
        chain("forward", "filter", InetHookNumber::Forward, 0, forward),
        chain("source", "nat", InetHookNumber::PostRouting, 100, source),
    ];
    TableContent { name: TABLE.to_owned(), chains, ..TableContent::default() }
}

fn chain(name: &str, kind: &str, hook: InetHookNumber, priority: i32, rules: Vec<Rule>) -> NamedChain {
    NamedChain { name: name.to_owned(), base: chain_of_type(kind, hook, priority as u32), rules }
}
