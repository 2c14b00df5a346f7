//! The features of an agent. Each owns its state, runs its own timers and answers its own requests.

use std::sync::Arc;

use node_agent::{Findings, Handle};

use crate::catalog::Catalog;
use crate::certificates::Issuer;
use crate::forwards::Forwards;
use crate::guests::Guests;
use crate::members::{KeyRotation, Members};
use crate::networks::NetworkAdmin;
use crate::paths::Paths;
use crate::region::Presence;
use crate::rules::Rules;
use crate::traffic::{FailureWatch, Observer};

/// What the API and the runtimes can ask of an agent.
pub struct Features<K, S> {
    /// The agent's core.
    pub handle: Handle,
    /// The kernel interface, used to inspect namespaces.
    pub kernel: Arc<K>,
    /// Storage for data that is not in the journal. Only the agent writes the journal.
    pub store: S,
    /// Attaches and detaches containers.
    pub members: Arc<Members<K>>,
    /// Replaces their keys.
    pub keys: KeyRotation,
    /// Creates, changes and removes networks.
    pub networks: NetworkAdmin,
    /// Drains this host, and removes hosts from the region.
    pub region: Presence,
    /// Changes the rules between apps.
    pub rules: Rules,
    /// Invites hosts.
    pub issuer: Issuer,
    /// Probes the paths to other hosts, and keeps links to those that VXLAN cannot reach.
    pub paths: Paths,
    /// Collects traffic statistics for this host's members.
    pub traffic: Arc<Observer>,
    /// Lists the containers of all hosts for proxies.
    pub catalog: Arc<Catalog>,
    /// Keeps `warren forward -d` and `warren expose -d` running.
    pub forwards: Arc<Forwards>,
    /// Lets laptops and phones connect.
    pub guests: Arc<Guests<K>>,
    /// Notices connections that keep failing.
    pub failures: FailureWatch,
    /// What the features find wrong.
    pub findings: Findings,
}
