//! The list of name servers in a container's resolv.conf. Pure.

use std::net::IpAddr;

/// Maximum number of fallback servers. Resolvers use only the first three name servers, and ours is one of them.
const FALLBACKS_MAX: usize = 2;
/// The prefix of a temporarily disabled line. Resolvers treat such a line as a comment.
pub(super) const DISABLED: &str = "# disabled by warren: ";
/// The prefix of a comment that lists the servers inherited from the host. Without this comment, they would be mistaken
/// for the container's own servers after the host's name servers change.
const INHERITED: &str = "# from the host: ";

/// Which name servers a container asks.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) enum ServerOrder {
    /// Our server first, then the others, which answer when neither agent nor engine does.
    OursFirst,
    /// Only our server. Used if forwarding is off, or if there is no guard to drop musl's parallel queries to the other
    /// servers.
    OursOnly,
    /// Only the other servers. Used once the container has left its last private network.
    OthersOnly,
}

/// The name servers in `text`, including disabled ones, without duplicates.
pub(super) fn parse(text: &str) -> Vec<IpAddr> {
    let mut servers = Vec::new();
    for server in text.lines().filter_map(name_server) {
        if !servers.contains(&server) {
            servers.push(server);
        }
    }
    servers
}

/// The search domains in `text`, if a resolver tries them before a name such as `db.shop.internal`.
pub(super) fn early_search_domains(text: &str) -> Vec<String> {
    let mut domains = Vec::new();
    let mut ndots: u32 = 1;
    for line in text.lines() {
        let words = Vec::from_iter(line.split_ascii_whitespace());
        match words.split_first() {
            Some((&"search", listed)) => domains = listed.iter().map(|domain| (*domain).to_owned()).collect(),
            Some((&"options", options)) => {
                let mut values =
                    options.iter().filter_map(|option| option.strip_prefix("ndots:")?.parse().ok());
                ndots = values.next_back().unwrap_or(ndots);
            }
            _ => {}
        }
    }

    if ndots > 2 { domains } else { Vec::new() }
}

/// The host's name servers that a container can list after ours.
pub(super) fn fallbacks(host: &[IpAddr]) -> Vec<IpAddr> {
    host.iter().copied().filter(|server| !server.is_loopback()).take(FALLBACKS_MAX).collect()
}

/// The line that marks `servers` as the host's.
pub(super) fn inherited_mark(servers: &[IpAddr]) -> String {
    format!("{INHERITED}{servers:?}\n")
}

/// Replaces the name servers in `text`, and removes any [`inherited_mark`].
pub(super) fn rewrite(text: &str, ours: IpAddr, others: &[IpAddr], order: ServerOrder) -> String {
    let first = (order != ServerOrder::OthersOnly).then(|| format!("nameserver {ours}\n"));
    let prefix = if order == ServerOrder::OursOnly { DISABLED } else { "" };
    // Keep addresses that do not parse as an `IpAddr`, such as the scoped address `fe80::1%eth0`.
    let scoped = text.lines().filter(|line| name_server(line).is_none()).filter_map(address);
    let others = others.iter().map(IpAddr::to_string).chain(scoped.map(str::to_owned));
    let others = others.map(|server| format!("{prefix}nameserver {server}\n"));
    let is_kept = |line: &&str| address(line).is_none() && !line.is_empty() && !line.starts_with(INHERITED);
    // Remove the `rotate` option, because it makes glibc send queries for private names to the other servers.
    let rest = text.lines().filter(is_kept).map(|line| {
        line.split_ascii_whitespace().filter(|word| *word != "rotate").collect::<Vec<_>>().join(" ") + "\n"
    });
    first.into_iter().chain(others).chain(rest).collect()
}

fn name_server(line: &str) -> Option<IpAddr> {
    Some(address(line)?.parse::<IpAddr>().ok()?.to_canonical())
}

fn address(line: &str) -> Option<&str> {
    let line = line.strip_prefix(DISABLED).unwrap_or(line).trim_start();
    line.strip_prefix("nameserver")?.split_ascii_whitespace().next()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unusual_addresses_are_recognized() {
        let (ours, text) = (IpAddr::from([127, 240, 0, 53]), "nameserver fe80::1%eth0\n");
        assert_eq!(parse("nameserver ::ffff:127.240.0.53"), [ours]);
        assert!(rewrite(text, ours, &[], ServerOrder::OursOnly).ends_with(&format!("{DISABLED}{text}")));
    }

    #[test]
    fn search_domains_come_first_only_with_many_dots() {
        let search = "search old.example\nsearch prod.svc.cluster.local cluster.local\n";
        assert_eq!(early_search_domains(search), [""; 0]);
        let of_pod = format!("{search}options edns0 ndots:5\n");
        assert_eq!(early_search_domains(&of_pod), ["prod.svc.cluster.local", "cluster.local"]);
    }

    #[test]
    fn other_name_servers_survive_every_order() {
        let ours = IpAddr::from([127, 240, 0, 53]);
        let mut text = "options rotate edns0\nnameserver 192.0.2.1\nnameserver 192.0.2.1\n".to_owned();
        for (order, expected) in [
            (ServerOrder::OursFirst, "nameserver 127.240.0.53\n"),
            (ServerOrder::OursOnly, "nameserver 127.240.0.53\n# disabled by warren: "),
            (ServerOrder::OthersOnly, ""),
        ] {
            // A second rewrite must change nothing, because every write to the file triggers another rewrite.
            for _ in 0..2 {
                text = rewrite(&text, ours, &fallbacks(&parse(&text)), order);
                assert_eq!(text, format!("{expected}nameserver 192.0.2.1\noptions edns0\n"));
            }
        }
    }
}
