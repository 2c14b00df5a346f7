//! Lists and withdraws the invitations of a region. Each is stored only on the host that has printed its token.

use std::time::Duration;

use futures::future::join_all;
use gossip::id::HostId;
use gossip::{Ability, Limit, unix_s};
use node_agent::{AgentState, Handle, HostRequest, Registry, lost_at_restart};
use node_state::error::Error;
pub use node_state::host::model::invitation_id;
use node_state::host::model::{ItemFile, ItemId};
use node_state::text::schema;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use crate::access::tracked;

const LIST_TIMEOUT: Duration = Duration::from_secs(2);
/// Includes a write to a slow disk.
const WITHDRAW_TIMEOUT: Duration = Duration::from_secs(30);

/// An invitation, without its token.
#[derive(Debug, Clone, Serialize, Deserialize, JsonSchema)]
pub struct InvitationRow {
    /// Its id, which is no secret.
    pub id: String,
    /// The host that has printed its token.
    #[schemars(with = "schema::HostId")]
    pub issuer: HostId,
    /// Whether it still admits hosts.
    pub state: InvitationState,
    /// When it expires, in seconds since 1970.
    pub expires: i64,
    /// How many hosts may join with it in all.
    pub uses: usize,
    /// The hosts that have joined with it, the oldest first.
    #[schemars(with = "Vec<schema::HostId>")]
    pub used_by: Vec<HostId>,
    /// The networks to which it limits its hosts. Empty if it sets no limit.
    pub networks: Vec<String>,
    /// Whether its hosts are ephemeral.
    pub ephemeral: bool,
}

/// Whether an invitation still admits hosts.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(rename_all = "lowercase")]
pub enum InvitationState {
    /// It does.
    Open,
    /// All of its hosts have joined.
    Used,
    /// Its time is over.
    Expired,
    /// An operator has ended it.
    Withdrawn,
}

/// The invitations of a region. Each is forgotten a week after its expiry.
#[derive(Debug, Default, Serialize, Deserialize, JsonSchema)]
pub struct InvitationList {
    /// In the order of their expiry.
    pub invitations: Vec<InvitationRow>,
    /// The issuers whose invitations are missing.
    pub gaps: Vec<InvitationGap>,
}

/// An issuer that has not listed its invitations.
#[derive(Debug, Serialize, Deserialize, JsonSchema)]
pub struct InvitationGap {
    /// The issuer.
    #[schemars(with = "schema::HostId")]
    pub host: HostId,
    /// Why, and what to do.
    pub reason: String,
}

/// List your invitations.
#[derive(Serialize, Deserialize)]
struct ListInvitations;

impl HostRequest for ListInvitations {
    const NAME: &'static [&'static str] = &["invitations", "list"];
    type Response = Vec<InvitationRow>;
}

/// Withdraw your invitation with this id, and respond when that is on disk.
#[derive(Serialize, Deserialize)]
struct WithdrawInvitation(String);

impl HostRequest for WithdrawInvitation {
    const NAME: &'static [&'static str] = &["invitations", "withdraw"];
    type Response = Result<(), Error>;
}

impl InvitationList {
    /// The invitation with this id.
    pub fn find(&self, id: &str) -> Result<&InvitationRow, Error> {
        if let Some(row) = self.invitations.iter().find(|row| row.id == id) {
            return Ok(row);
        }
        Err(match self.gaps.first() {
            Some(gap) => Error::unavailable(format!("the invitation {id} may be open on {}", gap.host))
                .hint(&gap.reason),
            None => Error::not_found(format!("no live host has the invitation {id}"))
                .hint("`warren invite ls --all` lists them"),
        })
    }
}

pub(super) fn start(handle: &Handle, registry: &mut Registry) {
    registry.answer(handle, async |handle: Handle, _, ListInvitations| Some(own_rows(&handle.snapshot())));
    registry.answer(handle, async |handle: Handle, from, WithdrawInvitation(id)| {
        Some(withdraw_own(&handle, &from, &id).await)
    });
}

/// Asks all hosts that could have invitations. One whose CA key is offline is no issuer now, but keeps them.
pub async fn list(handle: &Handle) -> Result<InvitationList, Error> {
    let state = handle.snapshot();
    if state.here.limit.is_set() {
        return Err(Error::permission_denied("a limited host sees no invitations")
            .hint("run the command on a host without a limit"));
    }

    let mut questions = Vec::new();
    for (id, host) in state.view.hosts_up() {
        if *id != handle.host && !host.is_limited() {
            questions.push(async move { (id, handle.ask(id, &ListInvitations, LIST_TIMEOUT).await) });
        }
    }

    let mut list = InvitationList { invitations: own_rows(&state), gaps: Vec::new() };
    let mut answered = vec![&handle.host];
    for (id, answer) in join_all(questions).await {
        if let Ok(rows) = answer {
            list.invitations.extend(rows.into_iter().filter(|row| row.issuer == *id));
            answered.push(id);
        }
    }
    list.invitations.sort_by_key(|row| row.expires);

    for (id, host) in state.view.issuers().filter(|(id, _)| !answered.contains(id)) {
        let reason = if host.supports(Ability::ListInvitations) {
            format!("the agent on {id} does not answer; start or upgrade it, and run the command again")
        } else {
            format!("the agent on {id} is too old; upgrade warren there, and run the command again")
        };
        list.gaps.push(InvitationGap { host: id.clone(), reason });
    }
    Ok(list)
}

/// Ends an invitation on the host that has it.
pub async fn withdraw(handle: &Handle, id: &str) -> Result<InvitationRow, Error> {
    let issuer = list(handle).await?.find(id)?.issuer.clone();
    if issuer == handle.host {
        withdraw_own(handle, &issuer, id).await?;
    } else {
        let answer = handle.ask(&issuer, &WithdrawInvitation(id.to_owned()), WITHDRAW_TIMEOUT).await;
        answer.map_err(|error| {
            Error::unavailable(format!("{issuer} has not confirmed the withdrawal: {error}"))
                .hint(format!("run the command on {issuer}"))
        })??;
    }

    // A host may have joined since the first list.
    list(handle).await?.find(id).cloned()
}

async fn withdraw_own(handle: &Handle, asker: &HostId, id: &str) -> Result<(), Error> {
    let journal = handle.snapshot().journal;
    let Some(key) = journal.host.invitations.all().map(|(key, _)| *key).find(|key| invitation_id(key) == id)
    else {
        return Err(Error::not_found(format!("{} has no invitation {id}", handle.host)));
    };

    handle.change(move |local| tracked(local, |local| local.invitations_mut().withdraw(&key))).await?;
    tracing::info!(id, %asker, "withdrew an invitation");
    handle.wait_for_disk(ItemId::Host(ItemFile::INVITATIONS)).await.map_err(lost_at_restart)
}

fn own_rows(agent: &AgentState) -> Vec<InvitationRow> {
    let invitations = &agent.journal.host.invitations;
    let ledger = std::cell::LazyCell::new(|| agent.ledger());

    let mut rows = Vec::new();
    for (key, invitation) in invitations.all() {
        let state = if invitations.is_withdrawn(key) {
            InvitationState::Withdrawn
        } else if invitation.used_by.len() >= invitation.uses {
            InvitationState::Used
        } else if unix_s() > invitation.expires {
            InvitationState::Expired
        } else {
            // Also while this host's clock is behind: the token works again once that is corrected.
            InvitationState::Open
        };

        let networks = invitation.limit.iter().flat_map(Limit::networks);
        rows.push(InvitationRow {
            id: invitation_id(key),
            issuer: agent.here.host.clone(),
            state,
            expires: invitation.expires,
            uses: invitation.uses,
            used_by: invitation.used_by.clone(),
            networks: networks.map(|network| ledger.networks.written(network).to_string()).collect(),
            ephemeral: invitation.ephemeral,
        });
    }
    rows
}
