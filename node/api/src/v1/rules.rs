//! `/v1/rules` and `/v1/networks/{network}/rules`.

use std::collections::BTreeSet;

use axum::Json;
use axum::extract::State;
use gossip::id::{IdOrName, Name, NetworkId};
use node_agent::{AgentState, Confirmations};
use node_features::rules::check_hosts_enforce;
use node_features::rules::observed::{self, Suggestions};
use node_features::traffic::Gap;
use node_state::error::Error;
use node_state::host::allocation::networks::Networks;
use node_state::host::policy::{AllowRule, Policy, PolicyEdit, RuleMode};
use node_state::text::schema;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::confirmed::Confirmed;
use super::map;
use super::networks::NetworkPath;
use crate::ApiState;
use crate::input::{Body, Path};
use crate::problem::Rejection;

/// The rules of a network.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct RuleList {
    /// The network.
    #[schemars(with = "schema::NetworkId")]
    pub network: NetworkId,
    /// The network's name, if it has one.
    #[schemars(with = "Option<schema::Name>")]
    pub network_name: Option<Name>,
    /// How the rules apply.
    pub mode: RuleMode,
    /// The rules, such as `web db:5432`.
    #[schemars(with = "Vec<String>")]
    pub rules: BTreeSet<AllowRule>,
    /// Whether the responding host has lost the rules, and so lists none.
    #[serde(default)]
    pub lost: bool,
}

/// A change to a network's rules. It applies completely or not at all.
#[derive(Debug, Default, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct RulesRequest {
    /// How the rules apply. Default: unchanged.
    pub mode: Option<RuleMode>,
    /// Rules to add, such as `web db:5432`.
    #[schemars(with = "Vec<String>")]
    pub allow: BTreeSet<AllowRule>,
    /// Existing rules to withdraw.
    #[schemars(with = "Vec<String>")]
    pub withdraw: BTreeSet<AllowRule>,
    /// Withdraw all rules that are not in `allow`.
    pub replace: bool,
    /// Only check the change, and return the rules that it would leave.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub dry_run: bool,
}

/// The result of a change to a network's rules.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct ChangedRules {
    /// The rules after the change.
    #[serde(flatten)]
    pub list: RuleList,
    /// The hosts with members of the network.
    #[serde(flatten)]
    pub confirmed: Confirmed,
    /// Apps in the new rules that have no containers.
    pub warnings: Vec<String>,
}

impl RuleList {
    fn of(policy: &Policy) -> RuleList {
        let (network_name, rules) = (policy.written().name().cloned(), policy.rules().clone());
        RuleList { network: policy.network, network_name, mode: policy.mode(), rules, lost: policy.is_lost() }
    }
}

/// A network's rules. They outlive the network.
fn policy(state: &AgentState, written: &IdOrName<NetworkId>) -> Result<Policy, Error> {
    let network = written.id(&state.here.region);
    let new = || {
        Some(Policy::new(
            &state.here.region,
            &IdOrName::new(network, Networks::settings(&state.view, network)?.name),
        ))
    };
    let policy = state.journal.region.rules.policy(network).map(|policy| Policy::clone(policy)).or_else(new);
    policy.ok_or_else(|| {
        Error::not_found(format!("network {written} not found")).hint("`warren networks` lists all networks")
    })
}

pub(crate) async fn list(State(api): State<ApiState>) -> Json<Vec<RuleList>> {
    let book = api.state.borrow().journal.region.rules.clone();
    let mut lists: Vec<RuleList> = book.policies().map(|policy| RuleList::of(policy)).collect();
    lists.retain(|list| list.mode != RuleMode::Off || !list.rules.is_empty());
    lists.sort_by(|a, b| a.network_name.cmp(&b.network_name));
    Json(lists)
}

pub(crate) async fn inspect(
    State(api): State<ApiState>,
    Path(path): Path<NetworkPath>,
) -> Result<Json<RuleList>, Rejection> {
    Ok(Json(RuleList::of(&policy(&api.state.borrow(), &path.network)?)))
}

pub(crate) async fn change(
    State(api): State<ApiState>,
    Path(path): Path<NetworkPath>,
    Body(request): Body<RulesRequest>,
) -> Result<Json<ChangedRules>, Rejection> {
    let state = api.state.borrow().clone();
    let before = policy(&state, &path.network)?;
    let (key, network) = (api.agent.rules.signing_key()?, before.written());
    if request.mode == Some(RuleMode::Enforce) {
        check_hosts_enforce(&state, &network)?;
    }
    let RulesRequest { mode, allow, withdraw, replace: replaces, dry_run } = request;
    let warnings =
        observed::unknown_apps(&allow, &observed::apps_of(&state.view, before.network), before.network);
    let edit = PolicyEdit { mode, replaces, allow, withdraw };
    if dry_run {
        let list = RuleList::of(&api.agent.rules.preview(network, edit).await?);
        return Ok(Json(ChangedRules { list, confirmed: Confirmations::new().into(), warnings }));
    }

    let confirmed = api.agent.rules.edit(network, edit, key).await?.into();
    Ok(Json(ChangedRules {
        list: RuleList::of(&policy(&api.state.borrow(), &path.network)?),
        confirmed,
        warnings,
    }))
}

pub(crate) async fn suggest(
    State(api): State<ApiState>,
    Path(path): Path<NetworkPath>,
) -> Result<Json<Suggestions>, Rejection> {
    let state = api.state.borrow().clone();
    let policy = policy(&state, &path.network)?;
    let (mut map, (denied, mut gaps)) =
        tokio::join!(map::traffic_map(&api, policy.network), map::denied(&api, policy.network, true));
    // Under enforcement, the map also has connections that a withdrawal has cut.
    map.edges.retain(|_| policy.mode() != RuleMode::Enforce);
    gaps.extend(
        map.gaps
            .into_iter()
            .filter(|gap| !gaps.iter().any(|known| known.host == gap.host))
            .collect::<Vec<_>>(),
    );
    if policy.is_lost() {
        let reason =
            "it has lost the rules, so this lists what was denied, and not what they allowed".to_owned();
        gaps.push(Gap { host: state.here.host.clone(), reason });
    }
    let (missing, ranges) =
        observed::suggest(&policy, &observed::apps_of(&state.view, policy.network), denied, &map.edges);
    let (mode, mode_since_ms, rules) = (policy.mode(), policy.mode_since_ms(), policy.rules().clone());
    Ok(Json(Suggestions { mode, mode_since_ms, rules, missing, ranges, gaps }))
}
