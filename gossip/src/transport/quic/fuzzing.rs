//! What the targets of `make fuzz` do with a stranger's bytes. Each function returns whether it has accepted them.

use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4};
use std::sync::{Arc, LazyLock};

use futures::FutureExt as _;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::danger::ClientCertVerifier as _;
use serde_json::{Value, json};
use tokio::io::AsyncWriteExt as _;

use super::hello::{self, Hello};
use super::stream::endpoint_on;
use super::tls;
use super::verifier::{RegionVerifier, Trusted};
use crate::invitation::JoinRequest;
use crate::sightings::ClockReading;
use crate::trust::certificate::{CertificateHash, HostCertificate, first_release_name};
use crate::trust::key::Purpose;
use crate::{Identity, Limit, testing};

const ADDRESS: SocketAddr = SocketAddr::V4(SocketAddrV4::new(Ipv4Addr::new(192, 0, 2, 1), 7946));
/// Enough turns for quinn's tasks to read all packets of a stream.
const TURNS: usize = 20;

static OWN: LazyLock<Arc<Identity>> =
    LazyLock::new(|| testing::identity(&"fuzz".parse().expect("a region"), &"own".parse().expect("a host")));
static SERVER: LazyLock<quinn::ServerConfig> = LazyLock::new(|| tls::server(&OWN).expect("a valid identity"));

/// Reads a hello from a host whose certificate has the name that the hello claims.
pub fn read_hello(bytes: &[u8]) -> bool {
    let Ok(peer) = serde_json::from_slice::<Hello>(bytes) else { return false };
    std::hint::black_box(peer.now_s.map(|now_s| ClockReading::new(now_s, false)));
    hello::check(&own_hello(), &peer, (OWN.region.clone(), peer.host.clone())).is_ok()
}

fn own_hello() -> Hello {
    Hello {
        region: OWN.region.clone(),
        host: OWN.host.clone(),
        advertise: ADDRESS,
        incarnation: 1,
        trust: OWN.trust.current().fingerprint(),
        now_s: Some(1_800_000_000),
        link: None,
        limit: Limit::default(),
    }
}

/// Reads the bytes as each of the three layers of a join request. A stranger can sign them with any key.
pub fn read_join_request(bytes: &[u8]) -> bool {
    let text = String::from_utf8_lossy(bytes);
    let as_invited = signed(Purpose::Join, &text).to_string();
    let as_wanted = signed(Purpose::Join, &invited(&text)).to_string();

    let mut is_accepted = false;
    for body in [bytes, as_invited.as_bytes(), as_wanted.as_bytes()] {
        let request = serde_json::from_slice(body).ok().and_then(|signed| JoinRequest::verify(&signed));
        is_accepted |= request.is_some_and(|request| !request.wanted.is_behind_nat(ADDRESS.ip()));
    }
    is_accepted
}

fn invited(wanted: &str) -> String {
    json!({ "issuer": "own", "request": signed(Purpose::Certificate, wanted) }).to_string()
}

fn signed(purpose: Purpose, text: &str) -> Value {
    json!({ "text": text, "signer": OWN.key.verifying_key(), "signature": OWN.key.sign(purpose, text.as_bytes()) })
}

/// Reads a certificate as that of a host and of its issuer, as an agent does and as a joining host does.
pub fn read_certificate(bytes: &[u8]) -> bool {
    let chain = [CertificateDer::from(bytes)];
    let certificate = &chain[0];
    std::hint::black_box(HostCertificate::read(certificate).ok());
    std::hint::black_box(first_release_name(certificate));

    let mut is_accepted = false;
    for trusted in [Trusted::Region(OWN.trust.clone()), Trusted::Ca(CertificateHash::of(certificate))] {
        is_accepted |=
            RegionVerifier::new(trusted).verify_client_cert(certificate, &chain, UnixTime::now()).is_ok();
    }
    is_accepted
}

/// Reads what follows the TLS handshake at a relay's TCP port. It is accepted if it begins a QUIC connection.
pub fn read_stream(bytes: &[u8]) -> bool {
    runtime().block_on(async {
        let (mut theirs, ours) = tokio::io::duplex(bytes.len() + 1);
        theirs.write_all(bytes).await.expect("the stream has room");
        let (endpoint, _, carrying) = endpoint_on(ours, ADDRESS, Some(SERVER.clone())).expect("an endpoint");
        tokio::spawn(carrying);

        let mut connections = Vec::new();
        for _ in 0..TURNS {
            tokio::task::yield_now().await;
            let incoming = endpoint.accept().now_or_never().flatten();
            connections.extend(incoming.and_then(|incoming| incoming.accept().ok()));
        }
        !connections.is_empty()
    })
}

fn runtime() -> tokio::runtime::Runtime {
    tokio::runtime::Builder::new_current_thread().enable_time().build().expect("a runtime")
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncReadExt as _;

    use super::super::hello::LinkHello;
    use super::*;
    use crate::invitation::FormerIdentity;
    use crate::trust::certificate::{SERVER_NAME, Validity};

    /// Also saves the seed, if WARREN_CORPUS names a directory.
    #[track_caller]
    fn check_seed(target: &str, read: fn(&[u8]) -> bool, seed: &[u8], is_valid: bool) {
        assert_eq!(read(seed), is_valid, "{target}");
        assert!(!read(&seed[..seed.len() / 2]), "half a {target}");

        if let Some(corpus) = std::env::var_os("WARREN_CORPUS") {
            let dir = std::path::Path::new(&corpus).join(target);
            std::fs::create_dir_all(&dir).unwrap();
            std::fs::write(dir.join(format!("seed-{}", seed.len())), seed).unwrap();
        }
    }

    async fn first_packet() -> Vec<u8> {
        let (mut theirs, ours) = tokio::io::duplex(4096);
        let (endpoint, _, carrying) = endpoint_on(ours, ADDRESS, None).unwrap();
        let _connecting = endpoint.connect_with(tls::client(&OWN).unwrap(), ADDRESS, SERVER_NAME).unwrap();
        tokio::spawn(carrying);

        let mut bytes = Vec::with_capacity(4096);
        theirs.read_buf(&mut bytes).await.unwrap();
        bytes
    }

    #[test]
    fn the_fuzzers_start_from_input_that_passes_every_check() {
        let other: crate::id::HostId = "other".parse().unwrap();
        let key = OWN.key.verifying_key();

        let link =
            LinkHello { local: ADDRESS, sees: ADDRESS, is_seed: true, name: Some("relay:7946".into()) };
        let hello = Hello { host: other.clone(), link: Some(link), ..own_hello() };
        check_seed("hello", read_hello, &serde_json::to_vec(&hello).unwrap(), true);

        let former = FormerIdentity::new(&OWN, &key);
        let wanted =
            json!({ "host": other, "address": ADDRESS, "at": 1, "source": ADDRESS.ip(), "former": former });
        let invited = invited(&wanted.to_string());
        for layer in [wanted.to_string(), signed(Purpose::Join, &invited).to_string(), invited] {
            check_seed("join_request", read_join_request, layer.as_bytes(), true);
        }

        let ca = testing::authority(&OWN.region);
        let validity = Validity::after(1_800_000_000, 3600);
        check_seed("certificate", read_certificate, &ca.issue(&other, &key, validity), true);
        check_seed("certificate", read_certificate, &ca.delegate(&other, &key, validity), false);
        check_seed("certificate", read_certificate, ca.certificate(), false);

        check_seed("stream", read_stream, &runtime().block_on(first_packet()), true);
    }
}
