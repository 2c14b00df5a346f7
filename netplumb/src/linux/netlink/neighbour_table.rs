//! The kernel's tables of neighbours, for ARP and for IPv6. All namespaces of a machine share them.

use std::io;

use libc::NETLINK_ROUTE;
use netlink_packet_core::NLM_F_DUMP;
use netlink_packet_route::neighbour_table::NeighbourTableMessage;
use netlink_packet_route::{AddressFamily, RouteNetlinkMessage};

use super::socket::append_request;
use crate::linux::dump::{connect, dump_encoded, nested};

/// The length of `struct ndtmsg`.
const HEADER_BYTES: usize = 4;
const NDTA_THRESH3: u16 = 4;
const NDTA_STATS: u16 = 7;
/// The offset of `ndts_table_fulls` in `struct ndt_stats`.
const TABLE_FULLS: usize = 80;

/// The state of one table.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct NeighbourTable {
    /// The most entries, not counting permanent ones such as warren's: `gc_thresh3`.
    pub limit: u32,
    /// How often since the boot a packet was dropped for want of an entry.
    pub overflows: u64,
}

impl NeighbourTable {
    /// Reads the table of IPv4, or that of IPv6. None if the kernel has no such table.
    ///
    /// # Errors
    /// Netlink fails.
    pub fn read(is_ipv6: bool) -> io::Result<Option<NeighbourTable>> {
        let mut request = NeighbourTableMessage::default();
        request.header.family = if is_ipv6 { AddressFamily::Inet6 } else { AddressFamily::Inet };

        // The first message describes the table. One for each interface would follow.
        let mut encoded = Vec::new();
        append_request(&mut encoded, RouteNetlinkMessage::GetNeighbourTable(request), NLM_F_DUMP, 0)?;
        let (tables, _) = dump_encoded(&connect(NETLINK_ROUTE)?, &encoded, 1, parse)?;
        Ok(tables.into_iter().next())
    }
}

fn parse(reply: &[u8]) -> Option<NeighbourTable> {
    let attributes = reply.get(HEADER_BYTES..)?;
    let limit = u32::from_ne_bytes(*nested(attributes, &[NDTA_THRESH3])?.first_chunk()?);
    let overflows =
        u64::from_ne_bytes(*nested(attributes, &[NDTA_STATS])?.get(TABLE_FULLS..)?.first_chunk()?);
    Some(NeighbourTable { limit, overflows })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_table_of_this_machine_has_a_limit() {
        assert!(NeighbourTable::read(false).unwrap().unwrap().limit > 0);
    }
}
