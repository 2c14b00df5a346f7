//! An operator's changes to a region: who belongs to it, and who may issue certificates. Each change is a set of
//! signed statements, which any host can pass on. Pure.

use std::collections::{BTreeMap, BTreeSet};

use gossip::id::HostId;
use gossip::trust::authority::Authority;
use gossip::trust::certificate::{CertificateDer, Validity};
use gossip::trust::key::VerifyingKey;
use gossip::trust::statement::{Authorities, Revocation, Signed};
use gossip::trust::{REVOCATIONS_MAX, Statements, Trust};
use node_state::error::Error;

/// Maximum number of issuers. During a rotation the signed list contains two certificates per issuer, and the list must
/// fit into a frame.
const ISSUERS_MAX: usize = 8;
/// Maximum number of revocations that the CA takes over from a revoked issuer.
const ADOPTED_MAX: usize = REVOCATIONS_MAX / 2;

/// The certificates of a region's hosts.
pub type HostCertificates = BTreeMap<HostId, CertificateDer<'static>>;

/// The hosts whose certificates are valid under `before` but not under `after`. `now` is in seconds since 1970.
pub fn hosts_losing_trust(
    before: &Trust,
    after: &Trust,
    certificates: &HostCertificates,
    now: i64,
) -> Vec<HostId> {
    let is_valid = |trust: &Trust, certificate| trust.verify(certificate, &[], now).is_ok();
    let losing = certificates.iter().filter(|(_, of)| !is_valid(after, of) && is_valid(before, of));
    losing.map(|(host, _)| host.clone()).collect()
}

/// Revokes a host's key. If the host is an issuer, the certificates that it has issued become invalid too. `now` is in
/// seconds since 1970.
///
/// # Errors
/// The region does not allow the authority to revoke this host.
pub fn revoke(
    trust: &Trust,
    authority: &Authority,
    host: &HostId,
    key: VerifyingKey,
    now: i64,
) -> Result<Statements, Error> {
    // Also revoke the host's issuer keys: an issuer may have given itself a host certificate with a different key.
    let keys: BTreeSet<VerifyingKey> = issuer_keys(trust, host).chain([key]).collect();
    if keys.iter().any(|key| !trust.may_revoke(&authority.key().verifying_key(), key)) {
        let message = format!("host {host} issues certificates, so only the region's CA can revoke it");
        return Err(
            Error::permission_denied(message).hint("use `--dir` with the directory containing ca.key")
        );
    }
    // Date the revocation no earlier than the newest CA, in case the local clock is behind. A revocation that predates
    // the CA would be treated as obsolete.
    let at = trust.cas().iter().map(|ca| ca.validity.from).fold(now, i64::max);
    let new = keys.iter().map(|key| Revocation {
        region: trust.region().clone(),
        host: host.clone(),
        key: *key,
        at,
    });
    // Re-sign the revocations that the revoked host signed, so that they stay valid. Cap their number and their dates,
    // because a compromised issuer may have signed many, with dates that never become obsolete.
    let old = keys.iter().flat_map(|key| trust.revocations_by(key)).take(ADOPTED_MAX);
    let old = old.map(|revocation| Revocation { at: revocation.at.min(at), ..revocation.clone() });
    let signed = new.chain(old).map(|revocation| Signed::new(&revocation, authority.key()));
    Ok(Statements { revocations: signed.collect(), ..trust.statements_since(trust) })
}

/// Lets a host issue certificates with its own key. Also cancels the host's removal as an issuer.
///
/// # Errors
/// The CA is being rotated, or the region has too many issuers.
pub fn add_issuer(
    trust: &Trust,
    ca: &Authority,
    host: &HostId,
    key: VerifyingKey,
    validity: Validity,
) -> Result<Statements, Error> {
    check_not_rotating(trust)?;
    let mut list = trust.authorities().clone();
    list.retiring.remove(&key);
    list.removed.remove(&key);
    if !issuer_keys(trust, host).any(|listed| listed == key) {
        list.issuers.push(ca.delegate(host, &key, validity));
    }
    if list.issuers.len() > ISSUERS_MAX {
        return Err(Error::conflict(format!("a region can have at most {ISSUERS_MAX} issuers"))
            .hint("remove one with `warren region issuer rm`"));
    }
    Ok(sign(list, ca))
}

/// Starts removing an issuer: hosts whose certificates it issued get new ones. [`drop_retiring`] completes the removal.
///
/// # Errors
/// The CA is being rotated, or the host is not an issuer.
pub fn retire_issuer(trust: &Trust, ca: &Authority, host: &HostId) -> Result<Statements, Error> {
    check_not_rotating(trust)?;
    if issuer_keys(trust, host).next().is_none() {
        return Err(Error::not_found(format!("host {host} is not an issuer")).hint(
            "`warren region show` lists the issuers. A host with ca.key can issue until you move that file off it",
        ));
    }
    let mut list = trust.authorities().clone();
    list.retiring.extend(issuer_keys(trust, host));
    Ok(sign(list, ca))
}

/// Starts replacing the CA: all hosts get certificates under its successor. [`drop_retiring`] completes the rotation.
pub fn start_rotation(
    trust: &Trust,
    ca: &Authority,
    successor: &Authority,
    validity: Validity,
) -> Statements {
    let mut list = trust.authorities().clone();
    list.cas.push(successor.certificate().clone());
    for issuer in trust.without_retiring().issuers() {
        let host = issuer.host.as_ref().filter(|_| !trust.revoked().contains_key(&issuer.key));
        list.issuers.extend(host.map(|host| successor.delegate(host, &issuer.key, validity)));
    }
    sign(list, ca)
}

/// Starts replacing a CA whose key is lost. Only a host that is given these statements by hand accepts them.
/// [`drop_retiring`] completes the replacement.
pub fn start_replacement(trust: &Trust, new: &Authority) -> Statements {
    let mut list = trust.authorities().clone();
    list.cas.push(new.certificate().clone());
    Statements { revocations: trust.statements().revocations, ..sign(list, new) }
}

/// Drops the old CA and the retiring issuers. `ca` is the CA that stays; it signs all revocations again.
pub fn drop_retiring(trust: &Trust, ca: &Authority) -> Statements {
    // A replacement certifies the keys that one host knew, which may have missed a revocation. So none may be obsolete.
    let newest = trust.cas().last().filter(|_| trust.is_replacing_ca());
    let earliest = newest.map_or(i64::MIN, |ca| ca.validity.from);

    let mut revocations = Vec::new();
    for revocation in trust.valid_revocations() {
        let dated = Revocation { at: revocation.at.max(earliest), ..revocation.clone() };
        revocations.push(Signed::new(&dated, ca.key()));
    }
    Statements { revocations, ..sign(trust.without_retiring().authorities().clone(), ca) }
}

fn issuer_keys<'a>(trust: &'a Trust, host: &'a HostId) -> impl Iterator<Item = VerifyingKey> + 'a {
    trust.issuers().iter().filter(|issuer| issuer.host.as_ref() == Some(host)).map(|issuer| issuer.key)
}

fn check_not_rotating(trust: &Trust) -> Result<(), Error> {
    if trust.authorities().is_rotating() {
        return Err(Error::conflict("cannot change the issuers while the region is rotating its CA")
            .hint("complete the rotation with `warren region rotate`"));
    }
    Ok(())
}

fn sign(list: Authorities, ca: &Authority) -> Statements {
    let list = Authorities { number: list.number + 1, ..list };
    Statements { authorities: Some(Signed::new(&list, ca.key())), revocations: Vec::new() }
}

#[cfg(test)]
mod tests;
