//! A host that has been silent for long, but has neither left nor been removed. Pure.

use std::net::SocketAddr;

use gossip::Limit;
use gossip::stand_in::is_stand_in;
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
    /// The networks that it may use. Missing before 0.10.0.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    limit: Option<Limit>,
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
            limit: Some(certificate.limit),
        })
    }

    /// Its limit, if that is known. Only a remote host can have one.
    pub fn known_limit(&self) -> Option<Limit> {
        self.limit.clone().or_else(|| (!is_stand_in(self.address)).then(Limit::default))
    }
}
