//! Which hosts hold which certificates and keys, as far as this host knows.

use std::collections::BTreeMap;

use gossip::Identity;
use gossip::id::HostId;
use gossip::trust::Trust;
use gossip::trust::certificate::HostCertificate;
use gossip::trust::key::VerifyingKey;
use node_agent::AgentState;

use super::statements::{HostCertificates, hosts_losing_trust};

/// The certificates of this host and of those in its view.
pub fn host_certificates(identity: &Identity, state: &AgentState) -> HostCertificates {
    let published = state.view.hosts.iter().filter_map(|(id, host)| Some((id.clone(), host.certificate()?)));
    let own = (identity.host.clone(), identity.certificate().chain[0].clone());
    published.chain([own]).collect()
}

/// The public keys of all known hosts, including hosts that have left the view. `warren region revoke` needs those too,
/// because a stolen host is usually offline.
pub fn keys(
    state: &AgentState,
    trust: &Trust,
    certificates: &HostCertificates,
) -> BTreeMap<HostId, VerifyingKey> {
    let admitted = state.journal.host.invitations.owners().iter().map(|(host, key)| (host, *key));
    let issuers = trust.issuers().iter().filter_map(|issuer| Some((issuer.host.as_ref()?, issuer.key)));
    let removed =
        state.view.removed_hosts.iter().filter_map(|(host, of)| Some((host, of.seal.as_ref()?.key()?)));
    let present =
        certificates.iter().filter_map(|(host, of)| Some((host, HostCertificate::read(of).ok()?.key)));
    let absent = state.journal.region.absent.iter().map(|(host, absent)| (host, absent.key));
    let all = admitted.chain(absent).chain(issuers).chain(removed).chain(present);
    all.filter(|(_, key)| !trust.revoked().contains_key(key)).map(|(host, key)| (host.clone(), key)).collect()
}

/// Whether a host has left or was removed, so that its key is known only for a revocation.
pub fn is_removed(state: &AgentState, host: &HostId) -> bool {
    if state.view.hosts.contains_key(host) {
        return state.view.removed_hosts.contains_key(host);
    }

    // The invitations do not count a removed issuer as gone, because its name is not free.
    let region = &state.journal.region;
    state.journal.host.invitations.is_gone(host)
        || (region.removals.hosts.get(host).is_some() && !region.absent.contains_key(host))
}

/// The hosts that still depend on a retiring authority.
pub fn awaiting_renewal(state: &AgentState, trust: &Trust, certificates: &HostCertificates) -> Vec<HostId> {
    let after = trust.without_retiring();
    if after.authorities() == trust.authorities() {
        return Vec::new();
    }
    let mut hosts = hosts_losing_trust(trust, &after, certificates, gossip::unix_s());
    // Hosts that have gone on without an issuer depend on the old CA although their certificates have expired.
    if trust.is_replacing_ca() {
        let old = certificates.iter().filter(|(_, of)| after.verify_when_issued(of, &[]).is_err());
        hosts = old.map(|(host, _)| host.clone()).collect();
    }

    // During a CA rotation, also include known hosts that are not in the view. A host leaves the view after a day
    // offline, long before its certificate expires.
    let known = keys(state, trust, certificates).into_keys().filter(|host| !is_removed(state, host));
    hosts.extend(
        known.filter(|host| trust.authorities().is_rotating() && !state.view.hosts.contains_key(host)),
    );
    hosts.sort();
    hosts
}
