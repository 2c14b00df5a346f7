//! Records and a configuration for tests.

use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use crate::config::Config;
use crate::id::MemberId;
use crate::records::liveness::Timings;
use crate::records::record::{HostRecord, MemberRecord, MemberState, PublicKey, Record};
use crate::records::seal::SealVerifier;
use crate::testing;
use crate::trust::identity::Identity;

pub(crate) const NETWORK: &str = "pn-ad0fd6a1-d05e-40ea-bf63-c4f8a75a9d8c";
pub(crate) const APP: &str = "ap-0f2bd1c4-5a4e-4a43-9d7e-6f6a3b2c1d0e";

/// The `host` record of a host.
pub(crate) fn host(name: &str) -> Record {
    let host = HostRecord::new(name.parse().unwrap(), "192.0.2.1:4789".parse().unwrap(), 1500);
    Record::Host(HostRecord { counter: 1, ..host })
}

/// A member identified by its number.
pub(crate) fn member(number: u32) -> Record {
    let id: MemberId = format!("{number:016x}").parse().unwrap();
    let record = MemberRecord {
        counter: number.into(),
        state: MemberState::Ready,
        app: APP.parse().unwrap(),
        app_name: None,
        discovery: Default::default(),
        process_type: "web".parse().unwrap(),
        ordinal: Some(number),
        ordinal_chosen: false,
        address: Ipv4Addr::from_bits(Ipv4Addr::new(10, 240, 0, 0).to_bits() + number),
        address6: None,
        key: PublicKey([7; 32]),
        ports: Vec::new(),
        unknown: Default::default(),
    };
    Record::Member(NETWORK.parse().unwrap(), id, record)
}

/// A host of region `r`.
pub(crate) fn identity(name: &str) -> Arc<Identity> {
    testing::identity(&"r".parse().unwrap(), &name.parse().unwrap())
}

/// A verifier that trusts every host created by [`identity`].
pub(crate) fn verifier() -> SealVerifier {
    SealVerifier::new(identity("a").trust.clone(), Arc::new(|| 1000))
}

/// The configuration of a host at 192.0.2.1 without seeds or known hosts.
pub(crate) fn config(name: &str) -> Config {
    let (address, interval) = (([192, 0, 2, 1], 7946).into(), Duration::from_millis(500));
    Config {
        identity: identity(name),
        listen: address,
        advertise: address,
        seeds: Vec::new(),
        interval,
        known_hosts: Vec::new(),
        inherited_members: Vec::new(),
        generation_floor: 0,
        timings: Timings::of(interval),
        eager_push: true,
        now_ns: Arc::new(|| 1000),
    }
}

/// Scales a time bound by `WARREN_TEST_PATIENCE`, for slow machines such as emulated ones.
pub(crate) fn patience(bound: std::time::Duration) -> std::time::Duration {
    let times = std::env::var("WARREN_TEST_PATIENCE").ok().and_then(|times| times.parse().ok());
    bound * times.unwrap_or(1)
}
