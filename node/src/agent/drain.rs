//! Draining this host: it accepts no new members, and its members leave DNS. Existing members keep running, and their
//! connections stay open, until they are detached.

use netplumb::kernel::Kernel;

use super::EventLoop;
use crate::error::Error;
use crate::state::EventKind;
use crate::store::Store;
use crate::text::count;

impl<K: Kernel, S: Store + Clone> EventLoop<K, S> {
    /// Starts or stops draining.
    pub(super) fn set_draining(&mut self, draining: bool) {
        if draining == self.journal.draining() {
            return;
        }
        self.journal_mut().set_draining(draining);
        let members = self.journal.live().count();
        let here = count(members, "member");
        let what = if draining {
            format!("drain started: no new members; {here} removed from DNS")
        } else {
            format!("drain ended: this host accepts new members; {here} back in DNS")
        };
        tracing::info!(members, "{what}");
        self.events.add(EventKind::Draining, what);
    }

    /// Fails while this host is being drained.
    pub(super) fn check_not_draining(&self) -> Result<(), Error> {
        if !self.journal.draining() {
            return Ok(());
        }
        let message = format!("host {} is being drained and accepts no new members", self.here.host);
        Err(Error::conflict(message)
            .hint("start the container on another host, or end the drain with `warren drain --off`"))
    }
}
