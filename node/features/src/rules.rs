//! Rules between apps: signs edits, fetches the other hosts' statements, and collects the denied traffic.

mod denied;
mod difference;
mod fetch;
mod findings;
pub mod observed;
pub mod range_offers;

use std::sync::Arc;

use blake2::Blake2b;
use blake2::digest::{Digest as _, consts::U8};
use gossip::id::{HostId, IdOrName, NetworkId};
use gossip::trust::key::SigningKey;
use gossip::trust::statement::Signed;
use gossip::trust::{Trust, TrustStore};
use netplumb::kernel::Kernel;
use node_agent::{
    AgentState, Confirmations, Handle, HostRequest, Registry, TICK, ask_network, confirm_change, interval,
    lost_at_restart, old_hosts,
};
use node_state::error::{Error, ErrorKind};
use node_state::host::model::{ItemFile, ItemId};
use node_state::host::policy::{
    EditStamp, Policy, PolicyEdit, RULES_MAX, RULES_WAIT, RuleMode, RuleStanding, Rulebook,
};
use node_state::host::{EventKind, HostState};
use node_state::metrics::Samples;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, timeout};

use self::denied::DenialCollector;
pub use self::denied::ReportDenied;
use crate::certificates::Certificates;
use crate::networks::allocate::{Blocked, run_rounds};

/// Maximum number of networks with rules. Their list has to fit into one response.
const NETWORKS_MAX: usize = 10_000;

/// Changes the rules of the region's networks.
pub struct Rules {
    handle: Handle,
    trust: TrustStore,
    certificates: Option<Certificates>,
    collector: Arc<DenialCollector>,
}

/// Respond as soon as this edit is in your kernel and on your disk.
#[derive(Serialize, Deserialize)]
struct ConfirmRules(NetworkId, EditStamp);

impl HostRequest for ConfirmRules {
    const NAME: &'static [&'static str] = &["rules", "confirm"];
    type Response = Result<(), String>;
}

impl Rules {
    pub(crate) fn start<K: Kernel>(
        handle: &Handle,
        registry: &mut Registry,
        kernel: &Arc<K>,
        trust: TrustStore,
        certificates: Option<Certificates>,
    ) -> Rules {
        registry.answer(handle, confirm);
        let trusted = trust.clone();
        registry.findings.add(move |state, ledger| {
            findings::all(state, ledger, &trusted.current(), (Instant::now(), gossip::unix_ns() / 1_000_000))
        });
        fetch::start(handle, registry, trust.clone(), accept);
        if let Some(certificates) = &certificates {
            registry.spawn(sign_again(handle.clone(), certificates.clone()));
        }
        Rules {
            handle: handle.clone(),
            trust,
            certificates,
            collector: DenialCollector::start(handle, registry, kernel),
        }
    }

    /// The key with which this host signs rules.
    pub fn signing_key(&self) -> Result<SigningKey, Error> {
        let authority = self.certificates.as_ref().map(Certificates::authority).transpose()?.flatten();
        authority.map(|authority| authority.key().clone()).ok_or_else(|| {
            let (own, view) = (&self.handle.host, self.handle.snapshot().view);
            let issuers = view.hosts_up().filter(|(_, host)| host.records.host.issues);
            let hint = match issuers.map(|(host, _)| host.as_str()).collect::<Vec<_>>().join(" or ") {
                none if none.is_empty() => "start an issuer's agent, or copy ca.key into this host's state directory".to_owned(),
                issuers => format!("run the command on {issuers}, or run `warren region issuer add {own}` on the host with ca.key"),
            };
            Error::permission_denied(format!("only issuers can change rules, and host {own} is not one")).hint(hint)
        })
    }

    /// Signs a change to a network's rules. Returns when the network's hosts have responded.
    pub async fn edit(
        &self,
        network: IdOrName<NetworkId>,
        edit: PolicyEdit,
        key: SigningKey,
    ) -> Result<Confirmations, Error> {
        // An edit withdraws only the rules that this host has seen.
        let is_settled = |state: &AgentState| {
            matches!(state.rule_standing(Instant::now()), RuleStanding::Current | RuleStanding::Withheld(_))
        };
        drop(timeout(RULES_WAIT, self.handle.state.clone().wait_for(is_settled)).await);
        let (id, trust) = (network.id(&self.handle.region), self.trust.current());
        // A run never reuses the stamps of an earlier one, whose edits may have been lost here.
        let run =
            Blake2b::<U8>::digest(format!("{}/{}", self.handle.host, self.handle.snapshot().generation));
        let run = u64::from_be_bytes(run.into()) >> 16;
        let stamp = self.handle.change(move |local| {
            let (policy, stamp) = edited(local, &network, &edit, run)?;
            sign(local, &policy, &key, &trust).map(|()| stamp)
        });
        let request = ConfirmRules(id, stamp.await??);
        let (saved, confirmations) = tokio::join!(
            self.handle.wait_for_disk(ItemId::Host(ItemFile::RULES)),
            ask_network(&self.handle, id, &request)
        );
        saved.map(|()| confirmations).map_err(lost_at_restart)
    }

    /// The policy that [`edit`](Self::edit) would sign.
    pub async fn preview(&self, network: IdOrName<NetworkId>, edit: PolicyEdit) -> Result<Policy, Error> {
        self.handle.change(move |local| edited(local, &network, &edit, 0).map(|(policy, _)| policy)).await?
    }

    /// Fails if this host could not set the mode of a network, which need not exist yet. Waits for the host to join.
    pub async fn check_mode(&self, network: IdOrName<NetworkId>, mode: RuleMode) -> Result<(), Error> {
        self.signing_key()?;
        let edit = PolicyEdit { mode: Some(mode), ..PolicyEdit::default() };
        run_rounds(&self.handle, move |local, _| match edited(local, &network, &edit, 0) {
            Ok(_) => Ok(()),
            Err(error) if error.kind == ErrorKind::Unavailable => Err(Blocked::retry(local, error.message)),
            Err(error) => Err(error.into()),
        })
        .await
    }

    /// Adds the metrics of rules.
    pub fn sample(&self, samples: &mut Samples) {
        self.collector.sample(samples);
    }
}

/// Fails if the network has members on a host that is too old for rules.
pub fn check_hosts_enforce(state: &AgentState, network: &IdOrName<NetworkId>) -> Result<(), Error> {
    let Some(hosts) = old_hosts(&state.view, network.id(&state.here.region)) else { return Ok(()) };
    let message = format!("{network} has members on {hosts}, whose version of warren cannot enforce rules");
    Err(Error::conflict(message).hint("upgrade warren there first"))
}

fn edited(
    local: &HostState,
    network: &IdOrName<NetworkId>,
    edit: &PolicyEdit,
    run: u64,
) -> Result<(Policy, EditStamp), Error> {
    let (id, book) = (network.id(&local.here.region), &local.journal.region.rules);
    let awaited = match local.rule_standing() {
        RuleStanding::Missing { holder, .. } => {
            Some(format!("this host has not received the rules of host {holder} yet"))
        }
        _ => None,
    };
    if let Some(reason) = local.not_joined().or(awaited) {
        return Err(Error::unavailable(reason).hint("try again when `warren status` shows no problem"));
    }
    if let (Some(host), None) = (local.rules.unverified().get(&id), edit.mode) {
        let message = format!("host {host} has rules for {network} that this host cannot verify");
        return Err(Error::conflict(message).hint(format!(
            "save them there with `warren rules --network {network}`; then run `warren network update {network} --rules enforce` \
             or `audit` here, and apply them again"
        )));
    }
    let new = Policy::new(&local.here.region, network);
    let policy = book.policy(id).map_or(&new, |policy| policy);
    if policy.is_lost() && !edit.replaces && edit.mode.is_none() {
        return Err(Error::conflict(format!("this host has lost the rules of {network}"))
            .hint(findings::restoring(network)));
    }
    if let Some(unknown) = edit.withdraw.difference(policy.rules()).next() {
        let wider = policy.between(&unknown.from, &unknown.to).find(|rule| rule.ports.covers(&unknown.ports));
        let hint = wider.map_or(format!("`warren rules --network {network}` lists them"), |rule| {
            format!("the rule `{rule}` allows that; remove it, and allow what should remain")
        });
        return Err(Error::not_found(format!("{network} has no rule `{unknown}`")).hint(hint));
    }
    let (next, stamp) = policy.edited(edit, run, local.events.now_ms());
    if next.rules().len() > RULES_MAX.max(policy.rules().len()) {
        let message = format!("{network} would have {} rules; the limit is {RULES_MAX}", next.rules().len());
        return Err(Error::invalid(message).hint("use port ranges, whole apps or *"));
    }
    if book.policy(id).is_none() && book.policies().count() >= NETWORKS_MAX {
        return Err(Error::conflict(format!(
            "the region has reached the limit of {NETWORKS_MAX} networks with rules"
        ))
        .hint("reuse the name of a removed network"));
    }
    Ok((next, stamp))
}

fn sign(local: &mut HostState, policy: &Policy, key: &SigningKey, trust: &Trust) -> Result<(), Error> {
    let signed = Signed::new(policy, key);
    let policy = Rulebook::verify(&signed, trust)
        .map_err(|error| Error::failed(format!("cannot sign the rules: {error}")))?;
    accept(local, signed, policy, trust);
    Ok(())
}

/// Adds a verified statement, and reports what it changes.
fn accept(local: &mut HostState, signed: Signed, policy: Policy, trust: &Trust) {
    let (network, before) = (policy.network, local.journal.region.rules.policy(policy.network).cloned());
    local.add_rules(signed, policy, trust);
    let is_new = |now: &&Arc<Policy>| {
        before.as_ref().is_none_or(|before| (before.mode(), before.rules()) != (now.mode(), now.rules()))
    };
    let is_of_interest = |_: &&Arc<Policy>| local.facts.issues || local.journal.networks().contains(&network);
    if let Some(now) = local.journal.region.rules.policy(network).filter(is_new).filter(is_of_interest) {
        let before = before.unwrap_or_else(|| Arc::new(Policy::new(&now.region, &now.written())));
        let what = difference::describe(&before, now);
        local.events.add(EventKind::RulesChanged, what);
    }
}

async fn confirm(
    handle: Handle,
    from: HostId,
    ConfirmRules(network, stamp): ConfirmRules,
) -> Option<Result<(), String>> {
    let has_arrived = |state: &AgentState| {
        state
            .journal
            .region
            .rules
            .policy(network)
            .is_some_and(|policy| policy.has_seen(stamp) && !policy.is_lost())
    };
    let mut confirmed = confirm_change(&handle, &from, network, has_arrived).await;
    if confirmed.is_ok() {
        let saved = handle.wait_for_disk(ItemId::Host(ItemFile::RULES)).await;
        confirmed = saved.map_err(|error| lost_at_restart(error).message);
    }
    let state = handle.snapshot();
    let is_open = state.here.guard.is_none() && state.journal.region.rules.mode(network) != RuleMode::Off;
    Some(if is_open {
        Err("it is unguarded, so its containers accept everything".to_owned())
    } else {
        confirmed
    })
}

/// On an issuer, keeps all rules signed by an authority that stays.
async fn sign_again(handle: Handle, certificates: Certificates) -> Result<(), Error> {
    let mut tick = interval(TICK);
    loop {
        tick.tick().await;
        let (book, trust) =
            (handle.state.borrow().journal.region.rules.clone(), certificates.identity.trust.current());
        if book.digest().is_none() || book.unsettled(&trust).is_empty() {
            continue;
        }
        let Ok(Some(authority)) = certificates.authority() else { continue };
        handle
            .change(move |local| {
                for policy in local.journal.region.rules.unsettled(&trust) {
                    if let Err(error) = sign(local, &policy, authority.key(), &trust) {
                        tracing::debug!(network = %policy.written(), "{error}");
                    }
                }
            })
            .await?;
    }
}
