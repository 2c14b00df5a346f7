//! `/v1/region`: who belongs to the region, who may issue certificates, and which hosts were revoked.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use axum::Json;
use axum::extract::State;
use gossip::id::HostId;
use gossip::trust::certificate::{HostCertificate, from_pem, to_pem};
use gossip::trust::key::VerifyingKey;
use gossip::trust::{Statements, Trust};
use node_agent::caller;
use node_features::certificates::holders::{awaiting_renewal, host_certificates, is_removed, keys};
use node_features::certificates::statements::HostCertificates;
use node_state::error::Error;
use node_state::host::EventKind;
use node_state::text::schema;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::confirmed::Confirmed;
use crate::ApiState;
use crate::input::Body;
use crate::problem::Rejection;

/// A region's certificates and revocations, as seen by the responding agent.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct RegionDetail {
    /// The region's name.
    pub region: String,
    /// The responding agent's host.
    #[schemars(with = "schema::HostId")]
    pub host: HostId,
    /// The responding agent's state directory, which may contain the CA's key.
    #[schemars(with = "String")]
    pub state_dir: PathBuf,
    /// The path of that host's private key, which an issuer uses for signing.
    #[schemars(with = "String")]
    pub key_file: PathBuf,
    /// The region's certificate authorities (CAs), and the hosts that issue certificates for them.
    pub authorities: Vec<AuthorityRow>,
    /// The hosts' certificates.
    pub certificates: Vec<CertificateRow>,
    /// The public key of each host in base64. Includes removed hosts, and absent ones that this agent has admitted.
    #[schemars(with = "BTreeMap<String, String>")]
    pub keys: BTreeMap<HostId, VerifyingKey>,
    /// Those of these hosts that may use only some networks.
    #[serde(default)]
    #[schemars(with = "Vec<schema::HostId>")]
    pub limited: Vec<HostId>,
    /// Those of these hosts that could issue certificates when they were last heard.
    #[serde(default)]
    #[schemars(with = "Vec<schema::HostId>")]
    pub issuing: Vec<HostId>,
    /// Those of these hosts that have left or were removed.
    #[serde(default)]
    #[schemars(with = "Vec<schema::HostId>")]
    pub removed: Vec<HostId>,
    /// Hosts that need a new certificate before the region can drop its retiring authorities.
    #[schemars(with = "Vec<schema::HostId>")]
    pub awaiting_renewal: Vec<HostId>,
    /// Hosts that the region does not trust any more.
    pub revocations: Vec<RevocationRow>,
    /// The signed form of authorities and revocations.
    #[schemars(with = "serde_json::Map<String, serde_json::Value>")]
    pub statements: Statements,
}

/// A certificate authority, or a host that issues certificates.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct AuthorityRow {
    /// The host; null for the region's CA.
    #[schemars(with = "Option<schema::HostId>")]
    pub host: Option<HostId>,
    /// Whether the region is replacing or removing it.
    pub retiring: bool,
    /// When its certificate expires, in seconds since 1970.
    pub expires: i64,
    /// Its certificate in PEM form.
    pub certificate: String,
}

/// The certificate of a host.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct CertificateRow {
    /// The host.
    #[schemars(with = "schema::HostId")]
    pub host: HostId,
    /// When it expires, in seconds since 1970.
    pub expires: i64,
    /// The certificate in PEM form.
    pub certificate: String,
}

/// A host that was revoked.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct RevocationRow {
    /// The host's name. Another host may have reused the name since.
    #[schemars(with = "schema::HostId")]
    pub host: HostId,
    /// The revoked public key, in base64.
    pub key: String,
    /// When it was revoked, in seconds since 1970.
    pub at: i64,
}

impl RegionDetail {
    /// The authorities and revocations that the agent uses.
    ///
    /// # Errors
    /// A certificate or a statement cannot be read.
    pub fn trust(&self) -> Result<Trust, Error> {
        let unreadable = |error: &dyn ToString| {
            Error::failed(format!("cannot read the agent's response: {}", error.to_string()))
                .hint("use the same version of warren for the agent and this command")
        };
        let cas = self.authorities.iter().filter(|authority| authority.host.is_none());
        let cas: Result<_, String> = cas.map(|ca| from_pem(&ca.certificate)).collect();
        let trust =
            Trust::new(cas.map_err(|error| unreadable(&error))?).map_err(|error| unreadable(&error))?;
        trust.restored(&self.statements).map_err(|error| unreadable(&error))
    }

    /// The public key of a host.
    ///
    /// # Errors
    /// The agent does not know the host.
    pub fn key(&self, host: &HostId) -> Result<VerifyingKey, Error> {
        self.keys.get(host).copied().ok_or_else(|| {
            Error::not_found(format!("the region has no host {host}"))
                .hint("`warren region show` lists its hosts")
        })
    }

    pub fn certificates(&self) -> HostCertificates {
        let certificates = self.certificates.iter();
        certificates.filter_map(|row| Some((row.host.clone(), from_pem(&row.certificate).ok()?))).collect()
    }
}

fn authorities(trust: &Trust) -> Vec<AuthorityRow> {
    let certificates = |trust: &Trust| [&trust.authorities().cas[..], &trust.authorities().issuers].concat();
    let remaining = certificates(&trust.without_retiring());
    let all = certificates(trust).into_iter().zip(trust.cas().iter().chain(trust.issuers()));
    let valid = all.filter(|(_, read)| !trust.revoked().contains_key(&read.key));
    let rows = valid.map(|(certificate, read)| AuthorityRow {
        host: read.host.clone(),
        retiring: !remaining.contains(&certificate),
        expires: read.validity.to,
        certificate: to_pem(&certificate),
    });
    rows.collect()
}

pub(crate) async fn inspect(State(api): State<ApiState>) -> Json<RegionDetail> {
    Json(detail(&api))
}

fn detail(api: &ApiState) -> RegionDetail {
    let (trust, state) = (api.identity.trust.current(), api.state.borrow().clone());
    let certificates = host_certificates(&api.identity, &state);
    let rows = certificates.iter().filter_map(|(host, certificate)| {
        let expires = HostCertificate::read(certificate).ok()?.validity.to;
        Some(CertificateRow { host: host.clone(), expires, certificate: to_pem(certificate) })
    });
    let revocations = trust.revoked().values();
    let revocations = revocations.map(|revocation| RevocationRow {
        host: revocation.host.clone(),
        key: revocation.key.to_string(),
        at: revocation.at,
    });
    let absent =
        state.journal.host.invitations.limited_hosts().filter(|id| !state.view.hosts.contains_key(*id));
    let limited = state.view.hosts.iter().filter(|(_, host)| host.is_limited()).map(|(id, _)| id);
    let mut issuing = BTreeSet::from_iter(
        state.view.hosts.iter().filter(|(_, host)| host.records.host.issues).map(|(id, _)| id),
    );
    issuing.extend(state.journal.region.absent.iter().filter(|(_, host)| host.issues).map(|(id, _)| id));
    let keys = keys(&state, &trust, &certificates);
    RegionDetail {
        removed: keys.keys().filter(|host| is_removed(&state, host)).cloned().collect(),
        issuing: issuing.into_iter().cloned().collect(),
        limited: limited.chain(absent).cloned().collect(),
        region: api.config.region.to_string(),
        host: api.config.host.clone(),
        state_dir: api.config.state_dir.clone(),
        authorities: authorities(&trust),
        key_file: api.config.tls.key.clone(),
        certificates: rows.collect(),
        keys,
        awaiting_renewal: awaiting_renewal(&state, &trust, &certificates),
        revocations: revocations.collect(),
        statements: trust.statements(),
    }
}

/// Signed statements about the region.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
#[serde(transparent)]
pub struct SignedStatements(
    /// Authorities and revocations, each with its signature.
    #[schemars(with = "serde_json::Map<String, serde_json::Value>")]
    pub Statements,
);

pub(crate) async fn add_statements(
    State(api): State<ApiState>,
    Body(SignedStatements(statements)): Body<SignedStatements>,
) -> Result<Json<RegionDetail>, Rejection> {
    // The task goes on if the caller leaves.
    caller::spawn(merge_and_record(api.clone(), statements)).await.map_err(|_| Error::stopping())??;
    Ok(Json(detail(&api)))
}

async fn merge_and_record(api: ApiState, statements: Statements) -> Result<(), Error> {
    let before = api.identity.trust.current();
    // The statements are written to disk before they are sent to other hosts.
    let trust = api.identity.trust.clone();
    let merged = tokio::task::spawn_blocking(move || trust.merge(&statements).map(|_| trust.save())).await;

    let changes = trust_changes(&before, &api.identity.trust.current());
    if !changes.is_empty() {
        api.agent.handle.record(EventKind::TrustChanged, changes.join("; ")).await;
    }

    merged
        .map_err(|error| Error::failed(error.to_string()))?
        .map_err(|error| Error::permission_denied(format!("the statements were rejected: {error}")))?
        .map_err(|error| {
            Error::failed(format!("the change is in force, but this host has not saved it: {error}"))
                .hint("free up space in state_dir, or make it writable")
        })
}

fn trust_changes(before: &Trust, now: &Trust) -> Vec<String> {
    let mut changes = Vec::new();
    for (key, revocation) in now.revoked() {
        if !before.revoked().contains_key(key) {
            changes.push(format!("the key of host {} revoked", revocation.host));
        }
    }

    let old = authority_names(before);
    let new = authority_names(now);
    if old != new {
        changes.push(format!("authorities changed from {old} to {new}"));
    }
    changes
}

fn authority_names(trust: &Trust) -> String {
    let mut names = Vec::new();
    for authority in authorities(trust) {
        let name = authority.host.map_or("CA".to_owned(), |host| format!("issuer {host}"));
        names.push(if authority.retiring { format!("retiring {name}") } else { name });
    }
    format!("[{}]", names.join(", "))
}

/// A revocation that the responding agent has.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields)]
pub struct RevokedKey {
    /// The revoked public key, in base64.
    #[schemars(with = "String")]
    pub key: VerifyingKey,
}

/// The hosts on which a revocation is in force.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct ConfirmedRevocation {
    /// Whether no live host is missing, and the responding host is not the only one within reach.
    pub confirmed: bool,
    /// The live hosts that can confirm it.
    #[serde(flatten)]
    pub hosts: Confirmed,
    /// Hosts that are down or cut off.
    #[schemars(with = "Vec<schema::HostId>")]
    pub away: Vec<HostId>,
    /// Live hosts whose version cannot confirm it.
    #[schemars(with = "Vec<schema::HostId>")]
    pub older: Vec<HostId>,
}

pub(crate) async fn confirm_revocation(
    State(api): State<ApiState>,
    Body(RevokedKey { key }): Body<RevokedKey>,
) -> Result<Json<ConfirmedRevocation>, Rejection> {
    if !api.identity.trust.current().revoked().contains_key(&key) {
        return Err(Error::conflict(format!("the key {key} is not revoked"))
            .hint("add its revocation first")
            .into());
    }
    let spread = api.agent.region.confirm_revocation(key).await;
    let confirmed = spread.is_confirmed();
    Ok(Json(ConfirmedRevocation {
        confirmed,
        hosts: spread.asked.into(),
        away: spread.away,
        older: spread.older,
    }))
}
