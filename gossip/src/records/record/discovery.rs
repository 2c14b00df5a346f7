//! A member's aliases, project and health, which DNS uses in addition to its app.

use serde::{Deserialize, Serialize};

use crate::id::{DomainName, Name};
use crate::records::port::{PORTS_MAX, Port};

/// Space in a record that ports, project and aliases share, in bytes. Equal to the size of the longest port list.
const SHARED_BYTES: usize = PORTS_MAX * r#""udp/65535:abcdefghijklmno","#.len();

/// What a container's runtime reports for DNS. It can change while the container runs.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Discovery {
    /// The member's other names: the container's name, and its network aliases.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub aliases: Vec<Name>,
    /// Its other names that have dots. They resolve only if the network lists their domain.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub dotted_names: Vec<DomainName>,
    /// Its Compose project. For short names, containers prefer members of their own project.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub project: Option<Name>,
    /// Whether its health check is failing.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub unhealthy: bool,
    /// Whether it does not listen yet, or its health check has not passed yet. Published only in networks with stable
    /// addresses or a reader of the catalog. Together with `unhealthy`, in any network: a pod or an allocation that has never
    /// been ready.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub starting: bool,
    /// Whether its runtime has told it to stop. Published only in the same networks.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub stopping: bool,
    /// Whether an operator has drained it.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub drained: bool,
    /// Whether its names resolve to containers even in a network with stable addresses.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub plain: bool,
    /// Whether its app has a stable address in any network.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub stable: bool,
    /// Whether it is a Compose service that writes to a named volume of its host, and is not meant to have one on each host.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_volume: bool,
    /// Whether it reads the catalog.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub reads_catalog: bool,
    /// Whether it stands for a service outside of containers.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub exposed: bool,
    /// Whether it stands for a laptop or a phone.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub guest: bool,
    /// Whether it takes its ordinal over from the member that holds it, when that one is drained or gone.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub takeover: bool,
}

impl Discovery {
    /// Adds from `former` what a runtime does not know.
    #[must_use]
    pub fn keeping(self, former: &Discovery) -> Discovery {
        let (plain, stable) = (self.plain || former.plain, self.stable || former.stable);
        let takeover = self.takeover || former.takeover;
        Discovery {
            drained: former.drained,
            reads_catalog: former.reads_catalog,
            plain,
            stable,
            takeover,
            ..self
        }
    }

    /// Leaves out the names that do not fit into a record with these ports.
    #[must_use]
    pub fn fit(mut self, ports: &[Port]) -> Discovery {
        // Only the strongest of these has an effect.
        self.stable &= !self.plain;
        self.stopping &= !self.drained;
        self.starting &= !(self.drained || self.stopping);
        let quoted = |text: &str| text.len() + r#""","#.len();
        let mut bytes = r#""project":"aliases":[],"#.len();
        bytes += ports.iter().map(|port| quoted(&port.to_string())).sum::<usize>();
        let mut fits = |more: usize| {
            bytes += more;
            bytes <= SHARED_BYTES
        };
        self.project = self.project.filter(|name| fits(quoted(name.as_str())));
        // These names are published last, in a list of their own.
        let is_prefixed = |name: &Name| Name::has_id_prefix(name.as_str());
        self.aliases.sort_by_key(is_prefixed);
        if self.aliases.iter().any(is_prefixed) {
            fits(r#""aliases2":[],"#.len());
        }
        self.aliases.retain(|name| fits(quoted(name.as_str())));
        fits(r#""dotted_names":[],"#.len());
        self.dotted_names.retain(|name| fits(quoted(name.as_str())));
        self
    }
}
