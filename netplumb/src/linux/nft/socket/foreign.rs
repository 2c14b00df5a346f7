//! Tells whether another program has changed the nftables of a namespace.
//!
//! The kernel counts the transactions of each namespace. Without this process's own, that number stays the same for as
//! long as nobody else has changed anything, so that an audit need not read the tables again.

use std::collections::BTreeMap;
use std::io;
use std::os::fd::AsFd as _;
use std::sync::{Arc, Weak};

use netlink_packet_netfilter::nftables::{GenMessage, NfTablesMessage};
use parking_lot::Mutex;

use super::NftSocket;
use crate::linux::dump::nested;
use crate::linux::netns::cookie_of;

/// This process's transactions, by the cookie of their namespace. It is global, because the DNS redirect writes through
/// sockets of its own, every few seconds.
static OWN: Mutex<BTreeMap<u64, Weak<Mutex<u32>>>> = Mutex::new(BTreeMap::new());

/// The number of transactions by other programs. Two values are equal if there was none in between.
#[derive(Clone)]
pub(crate) struct ForeignChanges {
    own: Arc<Mutex<u32>>,
    count: u32,
}

impl PartialEq for ForeignChanges {
    fn eq(&self, other: &ForeignChanges) -> bool {
        Arc::ptr_eq(&self.own, &other.own) && self.count == other.count
    }
}

impl NftSocket {
    pub(crate) fn foreign_changes(&self) -> io::Result<ForeignChanges> {
        let own = self.own_transactions()?;
        let counted = own.lock();
        let count = self.generation()?.wrapping_sub(*counted);
        Ok(ForeignChanges { own: own.clone(), count })
    }

    /// Runs `commit`, and counts its transaction as this process's.
    pub(super) fn as_own(&self, commit: impl FnOnce() -> io::Result<()>) -> io::Result<()> {
        let own = self.own_transactions()?;
        let mut counted = own.lock();
        // Without nf_tables this fails, but the batch has the clearer error.
        let before = self.generation();
        commit()?;
        // The kernel does not count a transaction that changes nothing.
        *counted = counted.wrapping_add((self.generation()? != before?).into());
        Ok(())
    }

    fn own_transactions(&self) -> io::Result<Arc<Mutex<u32>>> {
        let (cookie, mut all) = (cookie_of(self.as_fd())?, OWN.lock());
        Ok(all.get(&cookie).and_then(Weak::upgrade).unwrap_or_else(|| {
            let own = Arc::default();
            all.retain(|_, own| own.strong_count() > 0);
            all.insert(cookie, Arc::downgrade(&own));
            own
        }))
    }

    fn generation(&self) -> io::Result<u32> {
        const NFTA_GEN_ID: u16 = 1;
        let reply = self.get(NfTablesMessage::GetGen(GenMessage { attributes: vec![] }))?;
        let id = nested(&reply, &[NFTA_GEN_ID]).and_then(|id| id.try_into().ok());
        Ok(u32::from_be_bytes(id.ok_or(io::ErrorKind::InvalidData)?))
    }
}
