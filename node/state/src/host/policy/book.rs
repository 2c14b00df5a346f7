//! The signed policies of all networks. Pure.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use blake2::Blake2b;
use blake2::digest::{Digest as _, consts::U8};
use gossip::id::NetworkId;
use gossip::trust::Trust;
use gossip::trust::statement::{InvalidStatement, Signed};
use serde::{Deserialize, Serialize};

use super::set::{Enforcement, Policy, RuleMode};

/// The signed policies that a host has. Copies are cheap.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
#[serde(try_from = "Vec<Signed>", into = "Vec<Signed>")]
pub struct Rulebook {
    networks: Arc<BTreeMap<NetworkId, Arc<SignedPolicies>>>,
    /// The sum of the networks' fingerprints.
    sum: u64,
    /// What stands in for lost policies. It hides older statements.
    lost: Arc<BTreeMap<NetworkId, Arc<Policy>>>,
}

/// The statements about one network. There are several only after concurrent edits, until an issuer signs the result.
#[derive(Debug)]
struct SignedPolicies {
    statements: Vec<(Signed, Arc<Policy>)>,
    merged: Arc<Policy>,
    fingerprint: u64,
}

impl PartialEq for Rulebook {
    fn eq(&self, other: &Rulebook) -> bool {
        self.sum == other.sum
    }
}

impl Rulebook {
    /// The same on hosts with the same statements. None without any.
    pub fn digest(&self) -> Option<u64> {
        (!self.networks.is_empty()).then_some(self.sum >> 16)
    }

    /// The digest of a host with these [`fingerprints`](Self::fingerprints).
    pub fn digest_of(fingerprints: &BTreeMap<NetworkId, u64>) -> u64 {
        fingerprints.values().copied().fold(0, u64::wrapping_add) >> 16
    }

    /// A network's rules, if it has ever had any.
    pub fn policy(&self, network: NetworkId) -> Option<&Arc<Policy>> {
        self.lost.get(&network).or_else(|| self.networks.get(&network).map(|of| &of.merged))
    }

    /// A network's rules, unless they are off.
    pub fn in_effect(&self, network: NetworkId) -> Option<&Arc<Policy>> {
        self.policy(network).filter(|policy| policy.mode() != RuleMode::Off)
    }

    /// How a network's rules apply.
    pub fn mode(&self, network: NetworkId) -> RuleMode {
        self.policy(network).map(|policy| policy.mode()).unwrap_or_default()
    }

    /// The networks whose rules differ from those of an older book.
    pub fn changed_since(&self, old: &Rulebook) -> BTreeSet<NetworkId> {
        if Arc::ptr_eq(&self.networks, &old.networks) && Arc::ptr_eq(&self.lost, &old.lost) {
            return BTreeSet::new();
        }

        let networks = self.policies().chain(old.policies()).map(|policy| policy.network);
        networks.filter(|id| self.policy(*id).map(Arc::as_ptr) != old.policy(*id).map(Arc::as_ptr)).collect()
    }

    /// The rules of all networks.
    pub fn policies(&self) -> impl Iterator<Item = &Arc<Policy>> {
        let signed = self.networks.values().map(|of| &of.merged);
        signed.filter(|policy| !self.lost.contains_key(&policy.network)).chain(self.lost.values())
    }

    /// Adds what a stored copy has, and closes the `enforced` networks whose rules neither has. An older agent may have
    /// left both behind in another region.
    pub fn restore(&mut self, copy: &Rulebook, enforced: &BTreeMap<NetworkId, Enforcement>, trust: &Trust) {
        let statements = copy.networks.values().flat_map(|of| &of.statements);
        if self != copy {
            for (signed, policy) in statements.filter(|(_, policy)| policy.region == *trust.region()) {
                self.add(signed.clone(), Policy::clone(policy), trust);
            }
        }
        for closed in enforced.iter().map(|(network, of)| of.clone().closed(*network)) {
            if closed.region == *trust.region()
                && !self.policy(closed.network).is_some_and(|own| own.makes_up_for(&closed))
            {
                Arc::make_mut(&mut self.lost).insert(closed.network, Arc::new(closed));
            }
        }
    }

    /// A hash of each network's statements.
    pub fn fingerprints(&self) -> BTreeMap<NetworkId, u64> {
        self.networks.iter().map(|(network, of)| (*network, of.fingerprint)).collect()
    }

    /// The signed form of a network's rules.
    pub fn statements(&self, network: NetworkId) -> impl Iterator<Item = &Signed> {
        self.networks.get(&network).into_iter().flat_map(|of| &of.statements).map(|(signed, _)| signed)
    }

    /// Checks a statement from another host.
    ///
    /// # Errors
    /// It is not a policy that an authority of this region has signed.
    pub fn verify(signed: &Signed, trust: &Trust) -> Result<Policy, InvalidStatement> {
        if !trust.is_authority(&signed.signer()) {
            return Err(InvalidStatement::Signer);
        }
        let policy: Policy = signed.verify()?;
        if policy.region == *trust.region() {
            Ok(policy)
        } else {
            Err(InvalidStatement::Region(policy.region))
        }
    }

    /// Adds a verified statement, and drops those that it supersedes.
    pub fn add(&mut self, signed: Signed, policy: Policy, trust: &Trust) {
        let lasting = trust.without_retiring();
        let rank = |signed: &Signed| {
            let signer = signed.signer();
            (
                lasting.is_authority(&signer),
                trust.is_authority(&signer),
                lasting.is_ca(&signer),
                Reverse(signed.signature()),
            )
        };
        let supersedes = |(signed, policy): &(Signed, Arc<Policy>),
                          (other, of_other): &(Signed, Arc<Policy>)| {
            // Other hosts cannot verify a former authority's statement, so a later edit has to do without it.
            let outlives = !trust.is_authority(&other.signer()) && policy.latest_ms() > of_other.latest_ms();
            outlives
                || policy.includes(of_other) && (!of_other.includes(policy) || rank(signed) >= rank(other))
        };
        let (network, new) = (policy.network, (signed, Arc::new(policy)));
        let mut statements = self.networks.get(&network).map(|of| of.statements.clone()).unwrap_or_default();
        if !statements.iter().any(|old| supersedes(old, &new)) {
            statements.retain(|old| !supersedes(&new, old));
            statements.push(new);
            self.set(network, statements);
        }
    }

    fn set(&mut self, network: NetworkId, statements: Vec<(Signed, Arc<Policy>)>) {
        let policies = statements.iter().map(|(_, policy)| policy.clone());
        let Some(merged) = policies.reduce(|one, other| Arc::new(one.merged(&other))) else { return };
        if self.lost.get(&network).is_some_and(|lost| merged.makes_up_for(lost)) {
            Arc::make_mut(&mut self.lost).remove(&network);
        }
        let hashes = statements
            .iter()
            .map(|(signed, _)| u64::from_be_bytes(Blake2b::<U8>::digest(signed.signature().0).into()));
        let fingerprint = hashes.fold(0, u64::wrapping_add);
        let old = Arc::make_mut(&mut self.networks)
            .insert(network, Arc::new(SignedPolicies { statements, merged, fingerprint }));
        self.sum = self.sum.wrapping_sub(old.map_or(0, |old| old.fingerprint)).wrapping_add(fingerprint);
    }

    /// The policies that an issuer should sign again: merged ones, and those of authorities that are retiring or gone.
    pub fn unsettled(&self, trust: &Trust) -> Vec<Arc<Policy>> {
        let lasting = trust.without_retiring();
        let is_settled = |of: &SignedPolicies| matches!(&of.statements[..], [(signed, _)] if lasting.is_authority(&signed.signer()));
        self.networks.values().filter(|of| !is_settled(of)).map(|of| of.merged.clone()).collect()
    }
}

/// Restores stored statements. They were verified when they arrived.
impl TryFrom<Vec<Signed>> for Rulebook {
    type Error = InvalidStatement;
    fn try_from(stored: Vec<Signed>) -> Result<Rulebook, InvalidStatement> {
        let mut networks: BTreeMap<NetworkId, Vec<_>> = BTreeMap::new();
        for signed in stored {
            let policy: Policy = signed.verify()?;
            networks.entry(policy.network).or_default().push((signed, Arc::new(policy)));
        }
        let mut book = Rulebook::default();
        networks.into_iter().for_each(|(network, statements)| book.set(network, statements));
        Ok(book)
    }
}

impl From<Rulebook> for Vec<Signed> {
    fn from(book: Rulebook) -> Vec<Signed> {
        book.networks.keys().flat_map(|network| book.statements(*network)).cloned().collect()
    }
}
