//! The names that resolve to a stable address. Pure.

use std::collections::BTreeMap;
use std::net::Ipv4Addr;

use serde::{Deserialize, Serialize};

use crate::message::name::{push_label, split_last};
use crate::zone::project_prefix;

/// The label that takes the place of an ordinal.
const ANY: &[u8] = b"\x03any";

/// The stable addresses of one network. Names without one resolve to containers.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct StableZone(BTreeMap<Vec<u8>, Ipv4Addr>);

impl StableZone {
    /// Adds an app's name or an alias, for all containers or for those of one Compose project.
    pub fn add_short(&mut self, project: Option<&str>, name: &str, address: Ipv4Addr) {
        self.add(project.map(project_prefix).unwrap_or_default(), &[name], address);
    }

    /// Adds `any.<process_type>.<app>`, where `app` is an id or a name.
    pub fn add_type(&mut self, process_type: &str, app: &str, address: Ipv4Addr) {
        self.add(ANY.to_vec(), &[process_type, app], address);
    }

    fn add(&mut self, mut key: Vec<u8>, labels: &[&str], address: Ipv4Addr) {
        if labels.iter().all(|label| push_label(&mut key, label).is_some()) {
            self.0.insert(key, address);
        }
    }

    /// The address of the name with these labels, after an optional project prefix.
    pub(crate) fn get(&self, prefix: &[u8], labels: &[u8]) -> Option<Ipv4Addr> {
        if prefix.is_empty() { self.0.get(labels) } else { self.0.get(&[prefix, labels].concat()) }.copied()
    }
}

/// The labels `<type>.<app>` of `any.<type>.<app>`.
pub(crate) fn after_any(labels: &[u8]) -> Option<&[u8]> {
    let rest = labels.strip_prefix(ANY)?;
    let (process_type, _) = split_last(rest);
    let is_one_label = !process_type.is_empty() && split_last(process_type).0.is_empty();
    is_one_label.then_some(rest)
}
