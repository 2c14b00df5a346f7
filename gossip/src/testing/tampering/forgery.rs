//! Turns genuine frames and snapshots into forged ones that are still well-formed.

use bytes::Bytes;

use rand::seq::SliceRandom as _;

use crate::records::delta::{Delta, KeyValue, Status};
use crate::records::owner::Owner;
use crate::records::record::{CERTIFICATE_KEY, SEAL_KEY};
use crate::records::seal::{SealedRecords, certificate_value};
use crate::replication::eager::frame::{self, Frame};
use crate::replication::snapshot::page::{self, Answer};
use crate::trust::identity::Identity;

/// How far forged versions and generations are ahead of the true ones.
const AHEAD: u64 = 1_000;

/// Records that no agent accepts.
const MALFORMED: [(&str, &str); 4] = [
    ("host/more", "{}"),
    (
        "net/pn-ad0fd6a1-d05e-40ea-bf63-c4f8a75a9d8c",
        r#"{"v":1,"c":281474976710656,"vni":7,"subnet":"10.240.0.0/22"}"#,
    ),
    ("mem/pn-ad0fd6a1-d05e-40ea-bf63-c4f8a75a9d8c/00000000000000aa", r#"{"v":99,"c":1}"#),
    ("mem/pn-ad0fd6a1-d05e-40ea-bf63-c4f8a75a9d8c/00000000000000ab", "[]"),
];

/// Forges a newer version of another host's whole state, in which the members are missing or released.
pub(super) fn forge(frame: &[u8], forger: &Identity) -> Option<Bytes> {
    rewrite(frame, |delta| {
        let certificate = certificate_value(forger);
        let released: Vec<_> =
            delta.key_values.iter().map(|kv| kv.value.replace("\"ready\"", "\"released\"")).collect();
        let mut delta: Delta<'_> = delta;
        let version = delta.range.to;
        delta.range.to += AHEAD;
        for (kv, value) in delta.key_values.iter_mut().zip(&released) {
            (kv.value, kv.version) = (value, kv.version + AHEAD);
        }
        match rand::random_range(0..7) {
            0 => delta.key_values.retain(|kv| !kv.key.starts_with("mem/")),
            1 => delta.key_values.retain(|kv| kv.key != SEAL_KEY),
            2 => delta.owner.generation += AHEAD,
            3 => delta.owner.node_id = "invented".into(),
            4 => set(&mut delta, CERTIFICATE_KEY, &certificate),
            // Send the forgery as a partial update. The receiver cannot tell whether the update or its own copy is
            // wrong, so it asks the forger for the whole state.
            5 => delta.range.from = version,
            _ => {}
        }
        if rand::random() { sealed(delta, forger) } else { frame::encode(&delta, true) }
    })
}

/// Changes only the parts of a frame that its seal does not cover.
pub(super) fn distort(frame: &[u8]) -> Option<Bytes> {
    rewrite(frame, |mut delta| {
        delta.key_values.retain(|kv| kv.status == Status::Set);
        delta.key_values.shuffle(&mut rand::rng());
        for (kv, version) in delta.key_values.iter_mut().zip(delta.range.from + 1..) {
            kv.version = version;
        }
        delta.range.gc = rand::random_range(0..=delta.range.to);
        frame::encode(&delta, true)
    })
}

/// Adds some malformed records to one of the host's own frames, and seals it again.
pub(super) fn add_malformed(frame: &[u8], owner: &Identity) -> Option<Bytes> {
    rewrite(frame, |mut delta| {
        let is_unused = |version: &u64| delta.key_values.iter().all(|kv| kv.version != *version);
        let unused: Vec<u64> = (delta.range.from + 1..delta.range.to).filter(is_unused).collect();
        for ((key, value), version) in MALFORMED.into_iter().filter(|_| rand::random()).zip(unused) {
            delta.key_values.push(KeyValue { key, value, version, status: Status::Set });
        }
        sealed(delta, owner)
    })
}

/// Leaves hosts out of a snapshot's page, or reports them as dead. If `forges` is set, some get a higher version too.
pub(super) fn falsify_snapshot(response: &[u8], forges: bool) -> Option<Vec<u8>> {
    let bytes = page::unpacked(response)?;
    let Answer::Page(mut page) = Answer::decode(&bytes)? else { return None };
    page.deltas.retain(|_| rand::random_bool(0.7));
    for host in &mut page.deltas {
        match rand::random_range(0..3) {
            0 => host.down_ms = Some(rand::random_range(0..200_000)),
            1 if forges => host.range.to += AHEAD,
            _ => {}
        }
    }
    Some(Answer::Page(page).encode())
}

fn rewrite(frame: &[u8], change: impl FnOnce(Delta<'_>) -> Bytes) -> Option<Bytes> {
    let frame = Frame::of(frame).ok()?;
    let (header, body) = (&frame.header, frame.body().ok()?);
    let owner = Owner::new(header.node_id, header.generation, header.address);
    Some(change(Delta { owner, range: header.range, key_values: frame::key_values(&body).ok()? }))
}

fn sealed(delta: Delta<'_>, signer: &Identity) -> Bytes {
    let live = delta.key_values.iter().filter(|kv| kv.status == Status::Set).map(|kv| (kv.key, kv.value));
    let seal = SealedRecords::new(&delta.owner, delta.range.to, live).sign(signer);
    let mut delta: Delta<'_> = delta;
    set(&mut delta, SEAL_KEY, &seal);
    frame::encode(&delta, true)
}

fn set<'a>(delta: &mut Delta<'a>, key: &str, value: &'a str) {
    delta.key_values.iter_mut().filter(|kv| kv.key == key).for_each(|kv| kv.value = value);
}
