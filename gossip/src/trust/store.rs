//! Trust state shared by the components of an agent.

use std::sync::{Arc, OnceLock};
use std::{fmt, io};

use tokio::sync::watch;

use super::statement::InvalidStatement;
use super::{Statements, Trust};

/// Writes the statements to disk.
type Save = Box<dyn Fn(&Statements) -> io::Result<()> + Send + Sync>;

/// The trust state shared by the transport, the gossip task and the rest of the agent. It can change at run time.
#[derive(Clone)]
pub struct TrustStore {
    trust: Arc<watch::Sender<Arc<Trust>>>,
    save: Arc<OnceLock<Save>>,
}

impl fmt::Debug for TrustStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("TrustStore").field(&self.current()).finish()
    }
}

impl TrustStore {
    /// Creates a store with this initial state.
    pub fn new(trust: Trust) -> Self {
        Self { trust: Arc::new(watch::Sender::new(Arc::new(trust))), save: Arc::default() }
    }

    /// Restores the saved trust state, and saves every later change.
    pub(crate) fn restore(
        &self,
        stored: Option<Trust>,
        save: impl Fn(&Statements) -> io::Result<()> + Send + Sync + 'static,
    ) {
        // An agent sets this only once.
        _ = self.save.set(Box::new(save));
        if let Some(stored) = stored {
            self.trust.send_replace(Arc::new(stored));
        }
    }

    /// The current trust state.
    pub fn current(&self) -> Arc<Trust> {
        self.trust.borrow().clone()
    }

    /// Returns a receiver that is notified of each change.
    pub fn subscribe(&self) -> watch::Receiver<Arc<Trust>> {
        self.trust.subscribe()
    }

    /// Adds statements, and saves them to disk before notifying subscribers. Returns whether any were new.
    ///
    /// # Errors
    /// See [`Trust::merged`].
    pub fn merge(&self, news: &Statements) -> Result<bool, InvalidStatement> {
        let mut merged = Ok(false);
        self.trust.send_if_modified(|trust| match trust.merged(news) {
            Ok(Some(next)) => {
                let saved = self.save.get().map_or(Ok(()), |save| save(&next.stored_statements()));
                if let Err(error) = saved {
                    // Not fatal: other hosts store the statements too, and this host fetches them after a restart.
                    tracing::error!("cannot store the region's revocations and authorities: {error}");
                }
                *trust = Arc::new(next);
                merged = Ok(true);
                true
            }
            Ok(None) => false,
            Err(error) => {
                merged = Err(error);
                false
            }
        });
        merged
    }
}
