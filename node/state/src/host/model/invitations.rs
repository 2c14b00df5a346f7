//! The invitations of this host, and the names that it has issued certificates for. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use gossip::Limit;
use gossip::id::HostId;
use gossip::invitation::{JoinRefused, JoinRequest};
use gossip::stand_in::is_stand_in;
use gossip::trust::certificate::{CLOCK_SLACK_S, Validity};
use gossip::trust::key::VerifyingKey;
use serde::{Deserialize, Serialize};

use super::removals::REMOVALS_MAX;

/// Longest lifetime of an invitation: 30 days.
pub const INVITATION_LIFETIME_MAX: Duration = Duration::from_secs(30 * 86_400);
/// How long an invitation is remembered after it expires, so that the refusal can say that the token has expired.
const KEPT_S: i64 = 7 * 86_400;
/// How many ephemeral hosts can still be revoked after the view has forgotten them.
const EPHEMERAL_MAX: usize = 64;
/// How long a readmitted host has to come back.
const READMISSION_S: i64 = 7 * 86_400;
/// How many premature certificates of one key are remembered.
const PREMATURE_MAX: usize = 4;

/// Invitations by their public key, and the owners of host names.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct Invitations {
    open: BTreeMap<VerifyingKey, OpenInvitation>,
    /// Kept only so that their hosts can be listed. No request is checked against them, whatever the clock says.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    withdrawn: BTreeMap<VerifyingKey, OpenInvitation>,
    /// A name belongs to its key however long the host is down.
    names: BTreeMap<HostId, VerifyingKey>,
    /// When this host last certified those keys, in seconds since 1970. Missing before 0.9.0.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    certified: BTreeMap<HostId, i64>,
    /// The names of removed hosts, which a new key may take. Their old keys stay in `names`, so that they can be revoked.
    #[serde(default)]
    free_names: BTreeSet<HostId>,
    /// The latest ephemeral hosts, the oldest first. Only these stay in `names`.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    ephemeral: Vec<HostId>,
    /// The limits that those keys have, so that a plain invitation repairs a certificate without widening it.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    limits: BTreeMap<HostId, Limit>,
    /// Keys that were replaced for a new limit and are not revoked yet, each with its host and the time of that.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub replaced: BTreeMap<VerifyingKey, (HostId, i64)>,
    /// The keys whose expired certificates this host renews, each with the time of its readmission.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    readmitted: BTreeMap<VerifyingKey, i64>,
    /// The periods of certificates that this host has renewed before they were valid, by key. If its clock was behind, the
    /// new certificates end with that error, and their hosts need no operator to renew them.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    premature: BTreeMap<VerifyingKey, Vec<ValidPeriod>>,
    /// The expiry of this host's certificate when the region last had an issuer. It tells a region that has lost its
    /// issuers from one whose operator issues certificates by hand.
    #[serde(default)]
    pub renewable_until: Option<i64>,
}

/// One invitation.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct OpenInvitation {
    /// When the invitation expires, in seconds since 1970.
    pub expires: i64,
    /// When it was created. Missing before 0.6.0.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub created: Option<i64>,
    /// How many hosts may join with it.
    pub uses: usize,
    /// The hosts that have joined with it.
    pub used_by: Vec<HostId>,
    /// The limit that it sets. Without one, a host keeps what it has.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub limit: Option<Limit>,
    /// Whether its hosts are ephemeral.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub ephemeral: bool,
}

impl OpenInvitation {
    /// Whether it was created under a clock that was ahead. It would then last much longer than it was meant to.
    fn is_premature(&self, now: i64) -> bool {
        now + CLOCK_SLACK_S
            < self.created.unwrap_or(self.expires - INVITATION_LIFETIME_MAX.as_secs().cast_signed())
    }

    fn is_open(&self, now: i64) -> bool {
        now <= self.expires && !self.is_premature(now)
    }

    fn is_obsolete(&self, now: i64) -> bool {
        now >= self.expires + KEPT_S || self.is_premature(now)
    }
}

/// When a certificate is valid, in seconds since 1970.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
struct ValidPeriod {
    from: i64,
    to: i64,
}

/// The id of the invitation with this public key.
pub fn invitation_id(key: &VerifyingKey) -> String {
    format!("{:012x}", key.0[..6].iter().fold(0, |id, byte| id << 8 | u64::from(*byte)))
}

/// Whether a readmission of this time applies now.
fn is_in_force(since: i64, now: i64) -> bool {
    (since - CLOCK_SLACK_S..since + READMISSION_S).contains(&now)
}

impl Invitations {
    /// Adds an invitation.
    pub fn add(&mut self, key: VerifyingKey, invitation: OpenInvitation) {
        self.open.insert(key, invitation);
    }

    /// All invitations that are remembered.
    pub fn all(&self) -> impl Iterator<Item = (&VerifyingKey, &OpenInvitation)> {
        self.open.iter().chain(&self.withdrawn)
    }

    /// Ends an invitation for good.
    pub fn withdraw(&mut self, key: &VerifyingKey) {
        self.withdrawn.extend(self.open.remove_entry(key));
    }

    /// How many more hosts may join with an invitation before it expires.
    pub fn uses_left(&self, key: &VerifyingKey) -> usize {
        self.open.get(key).map_or(0, |open| open.uses.saturating_sub(open.used_by.len()))
    }

    /// Takes uses from an invitation, because hosts have joined with it that this one no longer knows of.
    pub fn set_uses_left(&mut self, key: &VerifyingKey, uses_left: usize) {
        if uses_left == 0 {
            self.withdraw(key);
        } else if let Some(open) = self.open.get_mut(key) {
            open.uses = open.used_by.len() + uses_left;
        }
    }

    /// Whether an operator has ended an invitation.
    pub fn is_withdrawn(&self, key: &VerifyingKey) -> bool {
        self.withdrawn.contains_key(key)
    }

    /// Whether [`forget_obsolete`](Self::forget_obsolete) would change anything.
    pub fn has_obsolete(&self, now: i64) -> bool {
        self.all().any(|(_, invitation)| invitation.is_obsolete(now))
            || self.readmitted.values().any(|since| !is_in_force(*since, now))
            || self.premature.values().flatten().any(|period| period.to < now)
    }

    /// Forgets old invitations and readmissions, and those of a wrong clock.
    pub fn forget_obsolete(&mut self, now: i64) {
        self.open.retain(|_, invitation| !invitation.is_obsolete(now));
        self.withdrawn.retain(|_, invitation| !invitation.is_obsolete(now));
        self.readmitted.retain(|_, since| is_in_force(*since, now));

        for periods in self.premature.values_mut() {
            periods.retain(|period| now <= period.to);
        }
        self.premature.retain(|_, periods| !periods.is_empty());
    }

    /// Whether a host could join now.
    pub fn is_inviting(&self, now: i64) -> bool {
        self.open.values().any(|open| open.is_open(now) && open.used_by.len() < open.uses)
    }

    /// Lets a key renew its expired certificate. Returns until when.
    pub fn readmit(&mut self, key: VerifyingKey, now: i64) -> i64 {
        self.readmitted.insert(key, now);
        now + READMISSION_S
    }

    /// Notes that a key gives up a certificate that is not valid yet. It keeps the right that this certificate has given it.
    pub fn note_premature(&mut self, key: VerifyingKey, validity: Validity) {
        let period = ValidPeriod { from: validity.from, to: validity.to };
        let periods = self.premature.entry(key).or_default();
        if !periods.contains(&period) {
            periods.insert(0, period);
            periods.truncate(PREMATURE_MAX);
        }
    }

    /// Whether a key may renew its expired certificate.
    pub fn is_readmitted(&self, key: &VerifyingKey, now: i64) -> bool {
        let mut periods = self.premature.get(key).into_iter().flatten();
        self.readmitted.get(key).is_some_and(|since| is_in_force(*since, now))
            || periods.any(|period| (period.from..=period.to).contains(&now))
    }

    /// Records that a name belongs to a key, which has this limit.
    pub fn set_owner(&mut self, host: HostId, key: VerifyingKey, limit: Limit, now: i64) {
        self.remove_owner(&host);
        self.certified.insert(host.clone(), now);
        self.limits.extend(limit.is_set().then(|| (host.clone(), limit)));
        self.names.insert(host, key);
    }

    /// The key that a name belongs to, if this host has issued its certificate.
    pub fn owner(&self, host: &HostId) -> Option<&VerifyingKey> {
        self.names.get(host).filter(|_| !self.free_names.contains(host))
    }

    /// Whether a certificate for a name is newer than the last one that this host knows it has issued.
    pub fn is_outdated_by(&self, host: &HostId, validity: Validity) -> bool {
        self.certified.get(host).is_some_and(|at| validity.from > Validity::after(*at, 0).from)
    }

    /// The hosts that this one has issued certificates to, with their keys.
    pub fn owners(&self) -> &BTreeMap<HostId, VerifyingKey> {
        &self.names
    }

    /// Those of them that are limited.
    pub fn limited_hosts(&self) -> impl Iterator<Item = &HostId> {
        self.limits.keys()
    }

    /// Releases the name of a host that has left the region voluntarily.
    pub fn remove_owner(&mut self, host: &HostId) {
        self.free_names.remove(host);
        self.ephemeral.retain(|other| other != host);
        self.names.remove(host);
        self.certified.remove(host);
        self.limits.remove(host);
    }

    /// Lets a new key take the name of a removed host.
    pub fn free_name(&mut self, host: HostId) {
        if self.free_names.len() >= REMOVALS_MAX
            && let Some(other) = self.free_names.first().cloned()
        {
            self.remove_owner(&other);
        }
        self.free_names.insert(host);
    }

    /// Whether the key of a host outside the view is kept only so that it can be revoked.
    pub fn is_gone(&self, host: &HostId) -> bool {
        self.free_names.contains(host) || self.ephemeral.contains(host)
    }

    /// Marks the new owner of a name as ephemeral, and forgets the oldest such owner.
    pub fn note_ephemeral(&mut self, host: HostId) {
        self.ephemeral.push(host);
        if self.ephemeral.len() > EPHEMERAL_MAX {
            self.remove_owner(&self.ephemeral[0].clone());
        }
    }

    /// Accepts or refuses a join request. An accepted request counts as one use of its invitation, unless it repeats an
    /// earlier request. `here` is this host, and `owner` is the key that currently owns the requested name. `published` is the
    /// limit with which the request's key is in the view. Returns the host's limit.
    ///
    /// # Errors
    /// The host may not join.
    pub fn redeem(
        &mut self,
        request: &JoinRequest,
        here: &HostId,
        (owner, published): (Option<VerifyingKey>, Option<Limit>),
        now: i64,
    ) -> Result<Limit, JoinRefused> {
        let (host, issuer) = (&request.wanted.host, here.clone());
        let Some(invitation) = self.open.get_mut(&request.invitation) else {
            return Err(JoinRefused::Unknown { issuer });
        };
        let ahead_s = request.wanted.at - now;
        if ahead_s.abs() > CLOCK_SLACK_S {
            return Err(JoinRefused::Clock { issuer, ahead_s });
        }
        if !invitation.is_open(now) {
            return Err(JoinRefused::Expired { issuer });
        }
        let former = request.wanted.former.as_ref();
        let replaced =
            former.map(|of| of.key).filter(|key| *key != request.key && invitation.limit.is_some());
        if owner.is_some_and(|owner| owner != request.key && Some(owner) != replaced) {
            return Err(JoinRefused::NameTaken { host: host.clone(), issuer });
        }
        // A key has one limit for good, because its older certificates stay valid.
        let issued = (self.names.get(host) == Some(&request.key))
            .then(|| self.limits.get(host).cloned().unwrap_or_default());
        let known = issued.or(published).or(former.filter(|_| replaced.is_none()).map(|of| of.limit.clone()));
        let limit = invitation.limit.clone().or(known.clone()).unwrap_or_default();
        if known.is_some_and(|known| known != limit)
            || (limit.is_set() && !is_stand_in(request.wanted.address))
        {
            return Err(JoinRefused::OtherLimit { host: host.clone() });
        }
        if !(owner == Some(request.key) && invitation.used_by.contains(host)) {
            if invitation.used_by.len() >= invitation.uses {
                return Err(JoinRefused::Used { issuer, by: invitation.used_by.clone() });
            }
            invitation.used_by.push(host.clone());
            self.replaced.extend(replaced.map(|key| (key, (host.clone(), now))));
        }

        // A host of the region that only repairs its certificate stays what it is.
        let is_ephemeral = invitation.ephemeral && (owner.is_none() || self.ephemeral.contains(host));
        self.set_owner(host.clone(), request.key, limit.clone(), now);
        if is_ephemeral {
            self.note_ephemeral(host.clone());
        }
        Ok(limit)
    }
}

#[cfg(test)]
mod tests {
    use gossip::id::NetworkId;
    use gossip::invitation::{FormerIdentity, WantedCertificate};
    use gossip::stand_in::LinkId;
    use gossip::testing;

    use super::*;

    const NOW: i64 = 1_800_000_000;

    fn request(invitation: u8, host: &str, key: u8) -> JoinRequest {
        let address = "192.0.2.7:7946".parse().unwrap();
        JoinRequest {
            invitation: VerifyingKey([invitation; 32]),
            issuer: "a".parse().unwrap(),
            key: VerifyingKey([key; 32]),
            wanted: WantedCertificate {
                via: None,
                former: None,
                host: host.parse().unwrap(),
                address,
                at: NOW,
                source: None,
            },
        }
    }

    fn open(expires: i64, uses: usize, limit: Option<Limit>) -> OpenInvitation {
        OpenInvitation { expires, created: None, uses, used_by: Vec::new(), limit, ephemeral: false }
    }

    /// A single invitation, with key 1, that admits `uses` hosts.
    fn invitations(uses: usize) -> Invitations {
        let mut invitations = Invitations::default();
        invitations.add(VerifyingKey([1; 32]), open(NOW + 60, uses, None));
        invitations
    }

    fn redeem(invitations: &mut Invitations, request: &JoinRequest, now: i64) -> Result<Limit, JoinRefused> {
        let owner = invitations.owner(&request.wanted.host).copied();
        invitations.redeem(request, &"a".parse().unwrap(), (owner, None), now)
    }

    #[test]
    fn a_repeated_request_counts_as_one_use() {
        let mut invitations = invitations(2);
        for _ in 0..3 {
            redeem(&mut invitations, &request(1, "b", 2), NOW).unwrap();
        }
        redeem(&mut invitations, &request(1, "c", 3), NOW).unwrap();
        let refusal = redeem(&mut invitations, &request(1, "d", 4), NOW).unwrap_err();
        assert_eq!(refusal.to_string().split(';').next(), Some("the token was used by b, c"));
        redeem(&mut invitations, &request(1, "b", 2), NOW).unwrap();
        let read = serde_json::to_string(&invitations).unwrap();
        assert_eq!(serde_json::from_str::<Invitations>(&read).unwrap(), invitations);
    }

    #[test]
    fn a_key_keeps_its_limit_and_a_new_limit_takes_a_new_key() {
        let [one, two] = [(); 2].map(|()| Limit::try_from(vec![NetworkId::random()]).unwrap());
        let old = testing::identity_within(&one, &"r".parse().unwrap(), &"b".parse().unwrap());
        let asking = |invitation, key, tells: bool| {
            let mut request = JoinRequest { key, ..request(invitation, "b", 0) };
            request.wanted.address = LinkId::of(&old.host).address();
            request.wanted.former = tells.then(|| FormerIdentity::new(&old, &key));
            request
        };
        let (mut all, old_key, new_key) = (invitations(1), old.key().verifying_key(), VerifyingKey([7; 32]));
        assert_eq!(
            redeem(&mut all.clone(), &asking(1, old_key, true), NOW),
            Ok(one.clone()),
            "at another issuer"
        );
        all.add(VerifyingKey([2; 32]), open(NOW, 1, Some(one.clone())));
        all.add(VerifyingKey([3; 32]), open(NOW, 1, Some(two.clone())));
        let mut ask = |invitation, key, tells| redeem(&mut all, &asking(invitation, key, tells), NOW);
        assert_eq!([ask(2, old_key, false), ask(1, old_key, false)], [Ok(one.clone()), Ok(one)]);
        std::assert_matches!(ask(3, old_key, false), Err(JoinRefused::OtherLimit { .. }));
        std::assert_matches!(ask(3, new_key, false), Err(JoinRefused::NameTaken { .. }));
        std::assert_matches!(ask(1, new_key, true), Err(JoinRefused::NameTaken { .. }));
        std::assert_matches!(ask(2, new_key, true), Err(JoinRefused::Used { .. }));
        assert_eq!([ask(3, new_key, true), ask(3, new_key, true)], [Ok(two.clone()), Ok(two)]);
        assert!(all.replaced.keys().eq([&old_key]));
    }

    #[test]
    fn a_name_belongs_to_its_key() {
        let mut invitations = invitations(5);
        redeem(&mut invitations, &request(1, "b", 2), NOW).unwrap();
        let thief = request(1, "b", 3);
        std::assert_matches!(redeem(&mut invitations, &thief, NOW), Err(JoinRefused::NameTaken { .. }));
        // The key was revoked, so the name has no owner.
        invitations.redeem(&thief, &"a".parse().unwrap(), (None, None), NOW).unwrap();
        assert_eq!(invitations.owner(&thief.wanted.host), Some(&thief.key));
    }

    #[test]
    fn a_refusal_gives_a_reason_and_consumes_no_use() {
        let mut invitations = invitations(1);
        let refused = |invitations: &mut Invitations, request: &JoinRequest, now| {
            redeem(invitations, request, now).unwrap_err()
        };
        let unknown = refused(&mut invitations, &request(9, "b", 2), NOW);
        assert!(matches!(unknown, JoinRefused::Unknown { .. }), "{unknown}");
        let expired = refused(&mut invitations, &request(1, "b", 2), NOW + 61);
        assert!(matches!(expired, JoinRefused::Expired { .. }), "{expired}");
        for (ahead_s, words) in [(-86_400, "24 hours behind a's"), (3 * 86_400, "3 days ahead of a's")] {
            let mut request = request(1, "b", 2);
            request.wanted.at += ahead_s;
            let clock = refused(&mut invitations, &request, NOW);
            assert!(clock.to_string().contains(words), "{clock}");
        }
        redeem(&mut invitations, &request(1, "b", 2), NOW).unwrap();
        invitations.forget_obsolete(NOW + 60 + KEPT_S);
        let forgotten = refused(&mut invitations, &request(1, "b", 2), NOW + 60 + KEPT_S);
        assert!(matches!(forgotten, JoinRefused::Unknown { .. }), "{forgotten}");
    }

    #[test]
    fn no_clock_brings_a_withdrawn_invitation_back() {
        let mut invitations = invitations(5);
        invitations.withdraw(&VerifyingKey([1; 32]));

        for now in [NOW, 0, NOW, 2 * NOW, NOW] {
            invitations.forget_obsolete(now);
            invitations = serde_json::from_str(&serde_json::to_string(&invitations).unwrap()).unwrap();
            let refusal = redeem(&mut invitations, &request(1, "b", 2), now).unwrap_err();
            assert!(matches!(refusal, JoinRefused::Unknown { .. }) && !invitations.is_inviting(now));
        }
    }

    #[test]
    fn a_token_from_a_clock_that_was_ahead_is_void() {
        const DAY: i64 = 86_400;
        for (created, expires) in [(Some(NOW + DAY), NOW + DAY + 60), (None, NOW + 700 * DAY)] {
            let mut invitations = Invitations::default();
            invitations.add(VerifyingKey([1; 32]), OpenInvitation { created, ..open(expires, 1, None) });

            let refusal = redeem(&mut invitations, &request(1, "b", 2), NOW).unwrap_err();
            assert!(matches!(refusal, JoinRefused::Expired { .. }), "{refusal}");
            invitations.forget_obsolete(NOW);
            assert_eq!(invitations, Invitations::default());
        }
    }

    #[test]
    fn a_premature_certificate_readmits_its_key_only_while_it_would_be_valid() {
        let key = VerifyingKey([1; 32]);
        let mut invitations = Invitations::default();
        invitations.note_premature(key, Validity { from: NOW, to: NOW + 100 });
        invitations.forget_obsolete(NOW - 1000);

        let times = [NOW - 1, NOW, NOW + 100, NOW + 101];
        assert_eq!(times.map(|now| invitations.is_readmitted(&key, now)), [false, true, true, false]);
        assert!(!invitations.is_readmitted(&VerifyingKey([2; 32]), NOW));

        assert!(invitations.has_obsolete(NOW + 101));
        invitations.forget_obsolete(NOW + 101);
        assert_eq!(invitations, Invitations::default());
    }

    #[test]
    fn only_the_latest_ephemeral_hosts_are_remembered() {
        let mut invitations = Invitations::default();
        invitations.add(VerifyingKey([1; 32]), OpenInvitation { ephemeral: true, ..open(NOW, 200, None) });
        for number in 0..200 {
            redeem(&mut invitations, &request(1, &format!("job-{number}"), number), NOW).unwrap();
        }

        assert_eq!(invitations.owners().len(), EPHEMERAL_MAX);
        assert!(invitations.is_gone(&"job-199".parse().unwrap()), "a rotation does not wait for it");
    }
}
