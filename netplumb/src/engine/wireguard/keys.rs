//! The private keys of an interface.

use std::sync::Arc;
use std::time::Duration;

use boringtun::noise::rate_limiter::RateLimiter;
use boringtun::x25519::{self, StaticSecret};
use tokio::time::Instant;

use crate::model::state::PrivateKey;

/// How long an interface accepts handshakes for its former key. An unreachable host cannot learn the new key, so the
/// former key must stay valid for longer than agents keep their tunnels to such a host.
const FORMER_KEY_TTL: Duration = Duration::from_secs(30 * 60);

/// Handshake messages per second that are handled without a cookie. Each takes about 0.3 ms. When 50 members
/// join at once they send 200, including retries. Cookies spread the handshakes of a full network of 1,022
/// members over a few seconds.
const HANDSHAKES_PER_SECOND: u64 = 512;

/// A private key with its public key.
pub(crate) struct KeyPair {
    pub(crate) private: StaticSecret,
    pub(crate) public: x25519::PublicKey,
    /// Verifies handshake messages to this key, and limits their rate.
    pub(crate) limiter: RateLimiter,
    /// Verifies handshake messages without counting them, because `limiter` has already counted them.
    pub(crate) uncounted_limiter: Arc<RateLimiter>,
}

/// The keys that an interface accepts handshakes for.
pub(crate) struct InterfaceKeys {
    pub(crate) current: Arc<KeyPair>,
    /// The key before the last change, and when it was replaced. Peers use it until they learn the new one.
    former: Option<(Arc<KeyPair>, Instant)>,
}

impl KeyPair {
    pub(crate) fn new(key: &PrivateKey) -> KeyPair {
        let private = StaticSecret::from(key.0);
        let public = x25519::PublicKey::from(&private);
        KeyPair {
            limiter: RateLimiter::new(&public, HANDSHAKES_PER_SECOND),
            uncounted_limiter: Arc::new(RateLimiter::new(&public, u64::MAX)),
            private,
            public,
        }
    }
}

impl InterfaceKeys {
    pub(crate) fn new(key: &PrivateKey) -> InterfaceKeys {
        InterfaceKeys { current: Arc::new(KeyPair::new(key)), former: None }
    }

    /// Replaces the key. The former key stays valid for a while.
    pub(crate) fn replace(&mut self, key: &PrivateKey, now: Instant) {
        if self.current.private.to_bytes() != key.0 {
            let former = std::mem::replace(&mut self.current, Arc::new(KeyPair::new(key)));
            self.former = Some((former, now));
        }
    }

    /// The former key, while it is still valid.
    pub(crate) fn former(&self, now: Instant) -> Option<&Arc<KeyPair>> {
        let (former, replaced_at) = self.former.as_ref()?;
        (now.duration_since(*replaced_at) < FORMER_KEY_TTL).then_some(former)
    }

    /// Both keys, the current one first.
    pub(crate) fn all(&self, now: Instant) -> impl Iterator<Item = &Arc<KeyPair>> {
        [&self.current].into_iter().chain(self.former(now))
    }

    /// The key to initiate with after `attempt` unanswered initiations. Every third initiation uses the former key, in
    /// case the peer has not learned the new one yet.
    pub(crate) fn for_attempt(&self, attempt: u32, now: Instant) -> &KeyPair {
        let former = self.former(now).filter(|_| attempt % 3 == 2);
        former.unwrap_or(&self.current)
    }
}
