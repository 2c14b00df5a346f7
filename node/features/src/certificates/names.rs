//! Decides which key a host's name belongs to. A name is free once its host has left, was removed or was revoked. An
//! issuer's key can do more than use its name, so removing such a host is not enough. Pure.

use gossip::Identity;
use gossip::Limit;
use gossip::id::HostId;
use gossip::invitation::JoinRefused;
use gossip::trust::certificate::HostCertificate;
use gossip::trust::key::VerifyingKey;
use gossip::view::HostRecords;
use node_state::host::HostState;

/// The owners of host names, as this host knows them.
pub(crate) struct HostNames<'a> {
    pub(crate) local: &'a mut HostState,
    pub(crate) identity: &'a Identity,
}

impl HostNames<'_> {
    /// Records that a host name belongs to a key, before the host's certificate is renewed. The host must have sealed
    /// its records with that key. Otherwise, an issuer could create certificates for hosts that no operator can see,
    /// and get other issuers to renew them.
    pub(super) fn claim_name(&mut self, present: HostCertificate, now: i64) -> Result<(), JoinRefused> {
        let HostCertificate { host, key, limit, validity, .. } = present;
        if self.published_key(&host) != Some(key) {
            return Err(JoinRefused::Altered);
        }

        // The name may have gone to a new machine while this host was away, or after the time of its restored disk.
        let is_successor = self.local.journal.host.invitations.is_outdated_by(&host, validity);
        if !is_successor && self.owner(&host).is_some_and(|owner| owner != key) {
            return Err(JoinRefused::NameTaken { host, issuer: self.local.here.host.clone() });
        }

        let is_ephemeral =
            self.local.gossiped().hosts.get(&host).is_some_and(|host| host.records.host.ephemeral);
        let invitations = self.local.invitations_mut();
        invitations.set_owner(host.clone(), key, limit, now);
        if is_ephemeral {
            invitations.note_ephemeral(host);
        }
        Ok(())
    }

    /// Stores which names are free, because the view forgets their hosts after a day.
    pub(crate) fn release_names(&mut self) {
        let invitations = &self.local.journal.host.invitations;
        let is_gone = |host: &HostId, key: &VerifyingKey| self.last_key(host) == Some(*key);
        let owners = || invitations.owners().iter();
        let forgotten = owners()
            .filter(|(host, key)| self.is_revoked(key) || (is_gone(host, key) && self.has_left(host)));
        let forgotten: Vec<HostId> = forgotten.map(|(host, _)| host.clone()).collect();
        let freed = owners().filter(|(host, key)| {
            invitations.owner(host).is_some() && is_gone(host, key) && self.is_free(host)
        });
        let freed: Vec<HostId> = freed.map(|(host, _)| host.clone()).collect();

        freed.into_iter().for_each(|host| self.local.invitations_mut().free_name(host));
        forgotten.iter().for_each(|host| self.local.invitations_mut().remove_owner(host));
    }

    /// The key that a host's name belongs to. None if the name is free.
    pub(super) fn owner(&self, host: &HostId) -> Option<VerifyingKey> {
        let own = (*host == self.local.here.host).then(|| self.identity.key().verifying_key());
        let is_current = |key: &VerifyingKey| !(self.is_free(host) && self.last_key(host) == Some(*key));
        let issued = || self.local.journal.host.invitations.owner(host).copied().filter(is_current);
        let owner =
            own.or_else(issued).or_else(|| self.published_key(host)).or_else(|| self.issuer_key(host));
        owner.filter(|key| !self.is_revoked(key))
    }

    /// The key of an issuer with this name that has not left the region.
    pub(crate) fn issuer_key(&self, host: &HostId) -> Option<VerifyingKey> {
        let trust = self.identity.trust.current();
        let listed =
            trust.issuers().iter().find(|issuer| issuer.host.as_ref() == Some(host)).map(|issuer| issuer.key);
        let removed = self.local.gossiped().removed_hosts.get(host).filter(|last| last.host.issues);
        let key = listed.or_else(|| key_of(removed?));
        key.filter(|key| !self.has_left(host) && !self.is_revoked(key))
    }

    pub(super) fn is_revoked(&self, key: &VerifyingKey) -> bool {
        self.identity.trust.current().revoked().contains_key(key)
    }

    /// Whether the view shows that a host has given up its name, or lost it.
    fn is_free(&self, host: &HostId) -> bool {
        self.local.gossiped().removed_hosts.contains_key(host) && self.issuer_key(host).is_none()
    }

    fn has_left(&self, host: &HostId) -> bool {
        self.local.hosts_that_left().any(|left| left == host)
    }

    /// The key of a host that has left or was removed.
    fn last_key(&self, host: &HostId) -> Option<VerifyingKey> {
        key_of(self.local.gossiped().removed_hosts.get(host)?)
    }

    /// The limit with which a host's key is in the view.
    pub(super) fn published_limit(&self, host: &HostId, key: VerifyingKey) -> Option<Limit> {
        let records = &self.local.gossiped().hosts.get(host)?.records;
        (self.published_key(host).or(self.last_key(host)) == Some(key)).then(|| records.limit.clone())
    }

    pub(super) fn published_key(&self, host: &HostId) -> Option<VerifyingKey> {
        key_of(&self.local.gossiped().hosts.get(host)?.records)
    }
}

fn key_of(records: &HostRecords) -> Option<VerifyingKey> {
    records.seal.as_ref()?.key()
}
