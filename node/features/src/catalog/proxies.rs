//! This host's proxies: which of them have a file, and the step of a drain that waits until none routes to the container.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use gossip::Limit;
use gossip::id::{HostId, MemberId, NetworkId};
use node_agent::{Confirmations, Handle, HostRequest};
use node_state::host::allocation::MemberKey;
use node_state::host::model::Entry;
use serde::{Deserialize, Serialize};
use tokio::time::{Instant, sleep_until, timeout_at};

use super::listing::Listing;
use super::local::NamespaceOwner;
use super::readers::{CatalogReader, members_of, reading_hosts};
use super::shared::Catalog;

/// How long a proxy may take to read a new list.
const READ_TIMEOUT: Duration = Duration::from_secs(5);
/// How long it then needs to apply that list. By default, Traefik delays a change by up to 2 s.
const APPLY_TIME: Duration = Duration::from_secs(3);
const ASK_TIMEOUT: Duration = Duration::from_secs(9);

/// Respond when your proxies no longer route to this member of mine.
#[derive(Serialize, Deserialize)]
pub(super) struct AwaitProxies {
    network: NetworkId,
    member: MemberId,
}

impl HostRequest for AwaitProxies {
    const NAME: &'static [&'static str] = &["catalog", "await-proxies"];
    type Response = Result<(), String>;

    fn is_within(&self, limit: &Limit) -> bool {
        limit.allows(self.network)
    }
}

/// Waits for the proxies in the networks of a drained container. Returns the hosts that have not confirmed.
pub(crate) async fn wait_for_proxies(handle: &Handle, entries: &[Entry]) -> Confirmations {
    let view = handle.snapshot().view;
    let mut questions = Vec::new();
    for entry in entries.iter().filter(|entry| entry.placement.is_none()) {
        for host in reading_hosts(&view, entry.network) {
            let request = AwaitProxies { network: entry.network, member: entry.member.clone() };
            questions
                .push(async move { (host.clone(), handle.ask(host, &request, ASK_TIMEOUT).await.flatten()) });
        }
    }
    join_all(questions).await.into_iter().filter(|(_, answer)| answer.is_err()).collect()
}

pub(super) async fn answer(
    catalog: Arc<Catalog>,
    from: HostId,
    request: AwaitProxies,
) -> Option<Result<(), String>> {
    Some(wait_until_unrouted(&catalog, &MemberKey::new(&from, request.network, &request.member)).await)
}

async fn wait_until_unrouted(catalog: &Catalog, key: &MemberKey) -> Result<(), String> {
    let deadline = Instant::now() + READ_TIMEOUT;
    let journal = catalog.handle.snapshot().journal;
    let mut listings = catalog.listing.subscribe();
    let mut readers = catalog.readers.subscribe();

    let mut applied_at = Instant::now();
    for cookie in catalog.readers.proxies() {
        let Some(entry) = members_of(&journal, cookie).find(|entry| entry.network == key.network) else {
            continue;
        };
        let proxy = &entry.container;
        if timeout_at(deadline, listings.wait_for(|listing| !lists(listing, key))).await.is_err() {
            return Err(format!(
                "{proxy} still routes to it, because no successor is ready in `warren catalog` there"
            ));
        }

        let has_read =
            readers.wait_for(|all| all.get(&cookie).is_none_or(|reader| !may_route_to(reader, key)));
        let Ok(Ok(all)) = timeout_at(deadline, has_read).await else {
            return Err(format!(
                "{proxy} has not read the catalog since the drain, and may still route to it"
            ));
        };
        if let Some(list) = all.get(&cookie).and_then(|reader| reader.last_list.as_ref()) {
            applied_at = applied_at.max(list.at + APPLY_TIME);
        }
    }

    sleep_until(applied_at).await;
    Ok(())
}

/// Looks for the file of each new proxy. A container's first command may write that file, so this waits until the container
/// follows the events. Never returns.
pub(super) async fn find_files(catalog: &Catalog) {
    let mut readers = catalog.readers.subscribe();
    let mut containers = catalog.local.containers.subscribe();
    loop {
        tokio::select! {
            biased;
            _ = readers.changed() => {}
            _ = containers.changed() => {}
        }

        let journal = catalog.handle.state.borrow().journal.clone();
        let mut pids = BTreeSet::new();
        for cookie in catalog.readers.proxies() {
            let Some(entry) = members_of(&journal, cookie).next() else { continue };
            for proxy in catalog.local.in_namespace(entry.inode) {
                if let NamespaceOwner::Process(pid) = proxy.owner
                    && !proxy.proxy_settings.is_empty()
                {
                    catalog.proxy_files.examine(pid, proxy.proxy_settings.named_file.clone()).await;
                    pids.insert(pid);
                }
            }
        }
        catalog.proxy_files.retain(&pids);
    }
}

fn lists(listing: &Listing, key: &MemberKey) -> bool {
    listing.containers_of(key).next().is_some()
}

fn may_route_to(reader: &CatalogReader, key: &MemberKey) -> bool {
    match &reader.last_list {
        Some(list) => list.listing.containers_of(key).any(|container| !reader.ignores(container)),
        None => reader.is_awaited,
    }
}
