//! A host that has been silent for long, but has neither left nor been removed. Pure.

use std::net::SocketAddr;

use gossip::trust::certificate::HostCertificate;
use gossip::trust::key::VerifyingKey;
use gossip::view::Host;
use serde::{Deserialize, Serialize};

/// What it takes to find an absent host again, and to readmit it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct AbsentHost {
    /// Its key.
    pub key: VerifyingKey,
    /// Its last generation.
    pub generation: u64,
    /// When its certificate expires, in seconds since 1970.
    pub expires: i64,
    /// Whether it can issue certificates.
    pub issues: bool,
    /// Its gossip address.
    pub address: SocketAddr,
    /// Its addresses as a relay.
    pub relay_addresses: Vec<SocketAddr>,
    /// Its `name:port` as a relay.
    pub relay_name: Option<String>,
    /// Its port for networks that block UDP.
    pub tcp_port: Option<u16>,
}

impl AbsentHost {
    /// None if the host has published no certificate.
    pub fn of(host: &Host) -> Option<AbsentHost> {
        let certificate = HostCertificate::read(&host.certificate()?).ok()?;
        let record = &host.records.host;
        Some(AbsentHost {
            key: certificate.key,
            generation: host.generation,
            expires: certificate.validity.to,
            issues: record.issues,
            address: host.address,
            relay_addresses: host.relay_addresses().to_vec(),
            relay_name: record.relay_name.clone(),
            tcp_port: record.tcp_port,
        })
    }
}
