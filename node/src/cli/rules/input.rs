//! Reads rules as people write and save them, and notices what they probably did not mean.

use std::collections::BTreeSet;
use std::io::Read as _;
use std::path::Path;

use gossip::id::{IdOrName, NetworkId};
use node_state::error::Error;
use node_state::host::policy::{AllowRule, RULES_MAX, parse_rules};

use crate::cli::output::note;

/// The longest file with rules.
const FILE_BYTES_MAX: u64 = 4 << 20;
const WARNINGS_MAX: usize = 20;
const BOM: char = '\u{feff}';

pub(super) struct RulesFile {
    pub(super) rules: BTreeSet<AllowRule>,
    /// The network that its header names.
    pub(super) network: Option<IdOrName<NetworkId>>,
}

pub(super) fn read(file: &Path) -> Result<RulesFile, Error> {
    let (mut bytes, shown) = (Vec::new(), file.display());
    let source = std::fs::File::open(if file == "-" { Path::new("/dev/stdin") } else { file });
    source
        .and_then(|source| source.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes))
        .map_err(|error| Error::invalid(format!("cannot read {shown}: {error}")))?;
    let refused = |why: String| Error::invalid(format!("{shown}: {why}; nothing was changed"));
    if bytes.len() as u64 > FILE_BYTES_MAX {
        return Err(refused(format!("it is longer than {} MB", FILE_BYTES_MAX >> 20)));
    }
    let utf16 = |unit: fn([u8; 2]) -> u16| {
        String::from_utf16_lossy(&Vec::from_iter(bytes.as_chunks().0.iter().copied().map(unit)))
    };
    let text = match bytes[..] {
        [0xff, 0xfe, ..] => utf16(u16::from_le_bytes),
        [0xfe, 0xff, ..] => utf16(u16::from_be_bytes),
        _ => String::from_utf8_lossy(&bytes).into_owned(),
    };
    // A failed command or an unset variable leaves such a file.
    if text.chars().all(|letter| letter.is_whitespace() || letter.is_control() || letter == BOM) {
        return Err(
            refused("it is empty".to_owned()).hint("to withdraw all rules, apply a file with only a comment")
        );
    }
    let networks = BTreeSet::from_iter(text.split(['\n', '\r']).filter_map(header));
    if let [one, other, ..] = Vec::from_iter(&networks)[..] {
        return Err(refused(format!("it has the rules of several networks, such as {one} and {other}"))
            .hint("save those of one network with `warren rules --network NETWORK`"));
    }
    match parse_rules(&text).map_err(refused)? {
        rules if rules.len() > RULES_MAX => {
            Err(refused(format!("it has {} rules, and the limit is {RULES_MAX}", rules.len()))
                .hint("use port ranges, whole apps or *"))
        }
        rules => {
            let lines =
                text.split(['\n', '\r']).filter_map(|line| line.trim_start_matches(BOM).split('#').next());
            lines
                .filter_map(mixed_protocols)
                .take(WARNINGS_MAX)
                .for_each(|warning| note(&format!("{shown}: {warning}")));
            Ok(RulesFile { rules, network: networks.into_iter().next() })
        }
    }
}

/// The network in a first line of `warren rules` or `warren rules suggest`.
fn header(line: &str) -> Option<IdOrName<NetworkId>> {
    let (network, rest) = line.trim_start_matches(BOM).trim().strip_prefix('#')?.split_once(':')?;
    match Vec::from_iter(rest.split_whitespace())[..] {
        [_, "rule," | "rules,", "mode", ..] | ["in", "mode", _, "for", ..] | ["rules", "are", "off,", ..] => {
            network.trim().parse().ok()
        }
        _ => None,
    }
}

/// A warning for a list such as `53,5353/udp`, whose `/udp` looks as if it applied to all its ports.
pub(super) fn mixed_protocols(rule: &str) -> Option<String> {
    let lower = rule.to_ascii_lowercase();
    let (ends, list) = lower.trim().split_once(':')?;
    let ports = Vec::from_iter(list.split(',').map(str::trim));
    let udp = BTreeSet::from_iter(
        ports.iter().filter_map(|port| port.strip_suffix("/udp").or(port.strip_prefix("udp/"))),
    );
    // `53,53/udp` can only mean both protocols.
    let is_unclear = |port: &str| !port.contains(['/', '*']) && !udp.contains(port);
    let unclear = ports.iter().find(|port| !udp.is_empty() && is_unclear(port))?;
    let reading = |protocol: &str| {
        let ports =
            ports.iter().map(|port| format!("{port}{}", if is_unclear(port) { protocol } else { "" }));
        format!("`{ends}:{}`", Vec::from_iter(ports).join(","))
    };
    Some(format!(
        "{unclear} means TCP here, because /udp applies to one port only. For UDP, write {}; for TCP, {}",
        reading("/udp"),
        reading("/tcp")
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_list_with_two_readings_gets_a_warning() {
        for rule in ["a b:53,5353/udp", "a b:5353/UDP, 53", "a b:udp/5353,53"] {
            assert!(mixed_protocols(rule).unwrap().starts_with("53 means TCP"), "{rule}");
        }
        for rule in ["a b:53,5353", "a b:53,53/udp", "a b:53/tcp,5353/udp", "a b:53/udp", ""] {
            assert_eq!(mixed_protocols(rule), None, "{rule}");
        }
    }

    #[test]
    fn a_comment_is_not_a_header() {
        assert_eq!(header("\u{feff}# shop: 1 rule, mode off"), "shop".parse().ok());
        assert_eq!(["# db: 2 rules", "# web db:80", "# todo: rules are old"].map(header), [None, None, None]);
    }
}
