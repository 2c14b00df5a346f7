//! One rule, and its text. Pure.

use std::collections::BTreeSet;
use std::fmt;
use std::ops::RangeInclusive;
use std::str::FromStr;

use gossip::id::{AppId, IdOrName, NetworkId, ProcessType};
use gossip::record::MemberRecord;
use netplumb::tables::{IpProtocol, PortRange};
use serde::{Deserialize, Serialize};

/// The app of all guests' members.
pub(crate) const GUEST_APP: &str = "guest";

/// Lets some members open connections to some ports of others: `web db:5432`.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct AllowRule {
    /// The clients.
    pub from: AppSelector,
    /// The servers.
    pub to: AppSelector,
    /// The servers' ports.
    pub ports: RulePorts,
}

/// All apps (`*`), one app (`api`), or one of its process types (`worker.api`).
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct AppSelector {
    /// None means all.
    pub app: Option<IdOrName<AppId>>,
    /// None means all.
    pub process: Option<ProcessType>,
}

/// `5432`, `53/udp`, `8000-8100`, `*/tcp`, or `*` for all ports of both protocols.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct RulePorts {
    first: u16,
    last: u16,
    /// None means both.
    protocol: Option<IpProtocol>,
}

impl AppSelector {
    /// The app and process type of a member.
    pub fn of(record: &MemberRecord) -> AppSelector {
        AppSelector { app: Some(record.app()), process: Some(record.process_type.clone()) }
    }

    /// Whether this selects all members that `other` selects.
    pub fn covers(&self, other: &AppSelector, network: NetworkId) -> bool {
        let has_app = match (&self.app, &other.app) {
            (Some(own), Some(other)) if own.name().is_some() != other.name().is_some() => {
                own.id(network) == other.id(network)
            }
            (own, other) => own.is_none() || own == other,
        };
        has_app && (self.process.is_none() || self.process == other.process)
    }

    /// Whether this selects guests. Their process types are different people, and not parts of one app.
    pub fn is_guest(&self) -> bool {
        self.app.as_ref().and_then(IdOrName::name).is_some_and(|name| name.as_str() == GUEST_APP)
    }

    /// Without the default process type, as people write it.
    #[must_use]
    pub fn shortened(self) -> AppSelector {
        AppSelector { process: self.process.filter(|process| process.as_str() != "web"), ..self }
    }
}

impl RulePorts {
    const ALL: RulePorts = RulePorts { first: 0, last: u16::MAX, protocol: None };

    /// A single port.
    pub fn one(protocol: IpProtocol, port: u16) -> RulePorts {
        RulePorts { first: port, last: port, protocol: Some(protocol) }
    }

    /// A range of TCP ports.
    pub fn tcp(ports: RangeInclusive<u16>) -> RulePorts {
        RulePorts { first: *ports.start(), last: *ports.end(), protocol: Some(IpProtocol::Tcp) }
    }

    /// Whether these ports include all of the others.
    pub fn covers(&self, other: &RulePorts) -> bool {
        self.first <= other.first
            && other.last <= self.last
            && (self.protocol.is_none() || self.protocol == other.protocol)
    }

    /// Whether these are UDP ports that Linux gives to clients. Datagrams to them are mostly answers.
    pub fn are_ephemeral(&self) -> bool {
        self.protocol == Some(IpProtocol::Udp) && self.first >= 32768
    }

    /// The ports of each protocol.
    pub fn ranges(self) -> impl Iterator<Item = PortRange> {
        let protocols = [IpProtocol::Tcp, IpProtocol::Udp]
            .into_iter()
            .filter(move |of| self.protocol.is_none_or(|own| own == *of));
        protocols.map(move |protocol| PortRange { protocol, first: self.first, last: self.last })
    }
}

impl FromStr for AppSelector {
    type Err = String;
    fn from_str(text: &str) -> Result<Self, String> {
        let lower = text.to_ascii_lowercase();
        let (process, app) =
            lower.split_once('.').map_or((None, &*lower), |(process, app)| (Some(process), app));
        let invalid = |_| format!("{text:?} is not an app: write its name, TYPE.APP or *");
        match (process, app) {
            (None, "*") => Ok(AppSelector { app: None, process: None }),
            _ => Ok(AppSelector {
                app: Some(app.parse().map_err(invalid)?),
                process: process.map(str::parse).transpose().map_err(invalid)?,
            }),
        }
    }
}

impl FromStr for RulePorts {
    type Err = String;
    fn from_str(text: &str) -> Result<Self, String> {
        let lower = text.to_ascii_lowercase();
        let invalid = || format!("{text:?} is not a port: write 5432, 53/udp, 8000-8100 or *");
        let (ports, protocol) = match lower.split_once('/') {
            None if text == "*" => return Ok(RulePorts::ALL),
            None => (&*lower, IpProtocol::Tcp),
            Some((ports, "tcp") | ("tcp", ports)) => (ports, IpProtocol::Tcp),
            Some((ports, "udp") | ("udp", ports)) => (ports, IpProtocol::Udp),
            Some(_) => return Err(invalid()),
        };
        let (first, last) = ports.split_once('-').unwrap_or((ports, ports));
        match (first.parse(), last.parse()) {
            _ if ports == "*" => Ok(RulePorts { protocol: Some(protocol), ..RulePorts::ALL }),
            (Ok(first @ 1..), Ok(last)) if first <= last => {
                Ok(RulePorts { first, last, protocol: Some(protocol) })
            }
            _ => Err(invalid()),
        }
    }
}

impl AllowRule {
    /// Reads `FROM TO:PORT[,PORT…]`.
    pub fn parse_list(text: &str) -> Result<Vec<AllowRule>, String> {
        let text = text.split(',').map(str::trim).collect::<Vec<_>>().join(",");
        let [from, to] = text.split_whitespace().collect::<Vec<_>>()[..] else {
            return Err("a rule is FROM TO:PORT, such as `web db:5432`".to_owned());
        };
        let (to, ports) = to
            .split_once(':')
            .ok_or_else(|| format!("{to} has no port: write {to}:PORT, or {to}:* for all"))?;
        let (from, to): (AppSelector, AppSelector) = (from.parse()?, to.parse()?);
        ports
            .split(',')
            .map(|ports| Ok(AllowRule { from: from.clone(), to: to.clone(), ports: ports.parse()? }))
            .collect()
    }
}

/// Reads a file with one rule on each line. `#` starts a comment. An error names the line.
pub fn parse_rules(text: &str) -> Result<BTreeSet<AllowRule>, String> {
    let mut rules = BTreeSet::new();
    for (number, line) in (1..).zip(text.replace("\r\n", "\n").split(['\n', '\r'])) {
        let rule = line.split('#').next().unwrap_or_default().trim_start_matches('\u{feff}').trim();
        if !rule.is_empty() {
            rules.extend(AllowRule::parse_list(rule).map_err(|error| format!("line {number}: {error}"))?);
        }
    }
    Ok(rules)
}

impl TryFrom<String> for AllowRule {
    type Error = String;
    fn try_from(text: String) -> Result<Self, String> {
        let [rule] = AllowRule::parse_list(&text)?
            .try_into()
            .map_err(|_| format!("{text:?} has several ports: send one rule for each"))?;
        Ok(rule)
    }
}

impl From<AllowRule> for String {
    fn from(rule: AllowRule) -> String {
        rule.to_string()
    }
}

impl fmt::Display for AllowRule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} {}:{}", self.from, self.to, self.ports)
    }
}

impl fmt::Display for AppSelector {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (&self.app, &self.process) {
            (None, _) => f.write_str("*"),
            (Some(app), None) => write!(f, "{app}"),
            (Some(app), Some(process)) => write!(f, "{process}.{app}"),
        }
    }
}

impl fmt::Display for RulePorts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let udp = if self.protocol == Some(IpProtocol::Udp) { "/udp" } else { "" };
        match (self.first, self.last) {
            (0, u16::MAX) if self.protocol == Some(IpProtocol::Tcp) => f.write_str("*/tcp"),
            (0, u16::MAX) => write!(f, "*{udp}"),
            (first, last) if first == last => write!(f, "{first}{udp}"),
            (first, last) => write!(f, "{first}-{last}{udp}"),
        }
    }
}
