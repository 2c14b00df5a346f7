//! Leaving the region: once this agent has stopped, the other hosts treat this host as removed instead of
//! waiting for it to return.

use netplumb::kernel::Kernel;

use super::EventLoop;
use crate::store::Store;

impl<K: Kernel, S: Store + Clone> EventLoop<K, S> {
    /// Publishes this host's own removal, which takes effect once the host stops responding. A later start undoes the
    /// removal, because it uses a higher generation.
    pub(super) fn leave(&mut self) {
        let Some(generation) = self.region.own_host().map(|own| own.generation) else { return };
        tracing::info!("leaving the region when this agent stops");
        self.is_leaving = true;
        let own = self.here.host.node_id();
        self.journal_mut().remove_host(own, generation);
    }
}
