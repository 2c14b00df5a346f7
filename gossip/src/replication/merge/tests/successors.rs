//! Tests of a new machine that takes the name of a dead host.

use super::*;
use crate::records::record::CERTIFICATE_KEY;
use crate::records::seal::certificate_value;
use crate::testing;
use crate::trust::certificate::Validity;
use crate::trust::identity::Identity;
use crate::trust::key::SigningKey;
use crate::trust::{Trust, TrustStore};

const OLD_KEY: [u8; 32] = [1; 32];
const NEW_KEY: [u8; 32] = [2; 32];

fn name() -> HostId {
    "b".parse().unwrap()
}

/// A generation of the host b that has just started, so chitchat has not heard it yet.
fn started(generation: u64, key_seed: [u8; 32]) -> Seen {
    let authority = testing::authority(&"r".parse().unwrap());
    let key = SigningKey::from_seed(key_seed);
    let certificate = authority.issue(&name(), &key.verifying_key(), Validity { from: 0, to: 86_400 });
    let trust = Trust::new(vec![authority.certificate().clone()]).unwrap();
    let identity = Identity::new(vec![certificate], key, TrustStore::new(trust)).unwrap();

    let mut state = Seen { live: false, ..seen("b", generation, 3, &[host("b"), member(1)]) };
    state.key_values.push((CERTIFICATE_KEY.to_owned(), certificate_value(&identity)));
    state
}

fn region_with_dead_host() -> Region {
    let mut region = Region::of(&[]);
    region.read_state(started(5, OLD_KEY));

    let view = region.after(Timings::of(INTERVAL).detection);
    assert_eq!(view.hosts[&name()].liveness, Liveness::Dead);
    region
}

#[tokio::test(start_paused = true)]
async fn a_new_machine_with_a_dead_hosts_name_is_alive_until_it_is_silent_itself() {
    let mut region = region_with_dead_host();

    let view = region.read_state(started(6, NEW_KEY));
    assert_eq!(view.hosts[&name()].liveness, Liveness::Alive);
    assert_eq!(view.hosts[&name()].down_since, None);

    let view = region.after(Timings::of(INTERVAL).detection);
    assert_eq!(view.hosts[&name()].liveness, Liveness::Dead);
}

#[tokio::test(start_paused = true)]
async fn a_dead_host_that_restarts_must_send_heartbeats_first() {
    let mut region = region_with_dead_host();

    let view = region.read_state(started(6, OLD_KEY));
    assert_eq!(view.hosts[&name()].generation, 6);
    assert_eq!(view.hosts[&name()].liveness, Liveness::Dead);
}
