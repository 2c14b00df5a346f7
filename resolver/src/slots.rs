//! A limit that the containers of a host share, and that no network can use up.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// A tenant may hold this many times the free slots. One tenant then gets 8/9 of all, and ten busy ones leave 1/81.
const HELD_PER_FREE: usize = 8;
/// How long a refusal is reported.
const REFUSAL_MEMORY: Duration = Duration::from_secs(30);

/// The ids of a container's networks. Containers with the same networks have one share.
pub(crate) type Tenant = Arc<[String]>;

/// Clones share their slots.
#[derive(Clone, Debug)]
pub(crate) struct SharedSlots(Arc<Mutex<SlotUsage>>);

#[derive(Debug)]
struct SlotUsage {
    free: usize,
    held: BTreeMap<Tenant, usize>,
    refused_at: BTreeMap<Tenant, Instant>,
}

/// Frees its slot when dropped.
#[derive(Debug)]
pub(crate) struct HeldSlot {
    slots: SharedSlots,
    tenant: Tenant,
}

impl SharedSlots {
    pub(crate) fn new(count: usize) -> SharedSlots {
        let usage = SlotUsage { free: count, held: BTreeMap::new(), refused_at: BTreeMap::new() };
        SharedSlots(Arc::new(Mutex::new(usage)))
    }

    /// `None` if the tenant has its share.
    pub(crate) fn take(&self, tenant: &Tenant) -> Option<HeldSlot> {
        let mut usage = self.0.lock();
        let held = usage.held.get(tenant).copied().unwrap_or(0);
        if held >= HELD_PER_FREE * usage.free {
            if usage.refused_at.insert(tenant.clone(), Instant::now()).is_none() {
                usage.refused_at.retain(|_, at| at.elapsed() < REFUSAL_MEMORY);
            }
            return None;
        }

        usage.free -= 1;
        usage.held.insert(tenant.clone(), held + 1);
        Some(HeldSlot { slots: self.clone(), tenant: tenant.clone() })
    }

    /// The networks of the tenants that were refused lately.
    pub(crate) fn refused_networks(&self) -> Vec<String> {
        let usage = self.0.lock();
        let recent = usage.refused_at.iter().filter(|(_, at)| at.elapsed() < REFUSAL_MEMORY);
        recent.flat_map(|(tenant, _)| tenant.to_vec()).collect()
    }
}

impl Drop for HeldSlot {
    fn drop(&mut self) {
        let mut usage = self.slots.0.lock();
        usage.free += 1;
        if let Some(held @ 2..) = usage.held.remove(&self.tenant) {
            usage.held.insert(self.tenant.clone(), held - 1);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn tenant(number: usize) -> Tenant {
        Arc::new([format!("pn-{number}")])
    }

    #[tokio::test(start_paused = true)]
    async fn busy_tenants_leave_slots_for_a_quiet_one() {
        for busy in [1, 2, 10] {
            let slots = SharedSlots::new(4096);
            let held = Vec::from_iter((0..8000).filter_map(|turn| slots.take(&tenant(turn % busy))));
            assert!(held.len() > 3600, "{busy}: {}", held.len());

            let quiet = Vec::from_iter((0..40).filter_map(|_| slots.take(&tenant(99))));
            assert_eq!(quiet.len(), 40, "{busy}");
            assert_eq!(slots.refused_networks().len(), busy);

            drop((held, quiet));
            tokio::time::sleep(REFUSAL_MEMORY).await;
            assert!(slots.refused_networks().is_empty());
            assert!(slots.0.lock().held.is_empty());
            assert_eq!(slots.0.lock().free, 4096);
        }
    }
}
