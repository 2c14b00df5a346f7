//! The reasons why a host can fail to get a certificate. Pure.

use std::net::{IpAddr, SocketAddr};

use serde::{Deserialize, Serialize};

use crate::id::HostId;

/// Why a host cannot join, and what to do. The error comes from a host in the region, or from the joining host itself.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum JoinRefused {
    /// The token has expired.
    #[error("the token has expired; run `warren invite` on {issuer} for a new one")]
    Expired {
        /// The host that printed the token.
        issuer: HostId,
    },
    /// Other hosts have joined with the token.
    #[error("the token was used by {}; run `warren invite` on {issuer} for a new one", names(.by))]
    Used {
        /// The host that printed the token.
        issuer: HostId,
        /// The hosts that have joined with it.
        by: Vec<HostId>,
    },
    /// The issuer has no such invitation.
    #[error(
        "{issuer} does not recognize the token, which may have been withdrawn; run `warren invite` there for a new one"
    )]
    Unknown {
        /// The host that printed the token.
        issuer: HostId,
    },
    /// The host at the token's address uses a different CA.
    #[error(
        "the host at {address} is not in the token's region; run `warren invite` on a host in the region you want to join"
    )]
    OtherRegion {
        /// The host's address.
        address: SocketAddr,
    },
    /// No host answers.
    #[error("no host answers at {}", list(.addresses))]
    Unreachable {
        /// The addresses that were tried.
        addresses: Vec<SocketAddr>,
    },
    /// Other hosts could not reach the joining host at its address.
    #[error("this host is behind NAT: the region sees it as {seen}, not as {address}")]
    Nat {
        /// The address that the host wanted to publish.
        address: IpAddr,
        /// The source address of its request.
        seen: IpAddr,
    },
    /// The joining host has reached the region at another address than its hosts use among each other.
    #[error("{host} answers at an address that only remote hosts use")]
    Outside {
        /// The host that has answered.
        host: HostId,
    },
    /// A remote host needs links to all others.
    #[error(
        "this host needs a relay, but {} cannot use one; upgrade warren there, and leave `underlay.links` on",
        names(.hosts)
    )]
    NoLinks {
        /// The hosts without links.
        hosts: Vec<HostId>,
    },
    /// The host that has answered refuses to be a relay, and there is no other.
    #[error(
        "this host needs a relay, but the region has none; set `relay.enabled` on {host}, and run `warren up` there"
    )]
    NoRelay {
        /// The host that has answered.
        host: HostId,
    },
    /// A relay could not take the links of all hosts.
    #[error(
        "this host needs a relay, but the region has more than {hosts_max} hosts; connect it to their network instead"
    )]
    TooManyLinks {
        /// The most hosts that a relay takes.
        hosts_max: usize,
    },
    /// A host answers, but cannot reach the issuer.
    #[error(
        "{issuer}, which printed the token, is not responding ({error}); start its agent, or run `warren invite` on another host"
    )]
    IssuerUnreachable {
        /// The host that printed the token.
        issuer: HostId,
        /// What went wrong.
        error: String,
    },
    /// The issuer no longer has a key to issue certificates.
    #[error("{issuer} can no longer issue certificates; run `warren invite` on {}", names(.others))]
    NoIssuer {
        /// The host that printed the token.
        issuer: HostId,
        /// The hosts that can still issue certificates.
        others: Vec<HostId>,
    },
    /// The name belongs to another key.
    #[error(
        "the name {host} belongs to another machine; if that machine is gone, run `warren hosts rm {host}` on {issuer}"
    )]
    NameTaken {
        /// The name.
        host: HostId,
        /// The issuer that has the other key on record.
        issuer: HostId,
    },
    /// The name belongs to a key that can issue certificates, which stays valid until it is revoked.
    #[error(
        "the name {host} belongs to an issuer; if that machine is gone, revoke it with `warren region revoke {host}`"
    )]
    IssuersName {
        /// The name.
        host: HostId,
    },
    /// A live host is already using the address.
    #[error("{address} is the address of {host}; give each host an address of its own")]
    AddressTaken {
        /// The address.
        address: SocketAddr,
        /// The host that is using it.
        host: HostId,
    },
    /// The clocks differ by more than certificates allow.
    #[error("this machine's clock is {} {} {issuer}'s; synchronize both clocks with NTP, and try again", duration(*.ahead_s), if *.ahead_s > 0 { "ahead of" } else { "behind" })]
    Clock {
        /// The host that printed the token.
        issuer: HostId,
        /// How far ahead the joining host's clock is, in seconds.
        ahead_s: i64,
    },
    /// The host's key was revoked.
    #[error(
        "the key of {host} was revoked; run `warren down`, which removes the key, then `warren up` with a new token"
    )]
    Revoked {
        /// The host's name.
        host: HostId,
    },
    /// The host's key has a certificate with another limit.
    #[error(
        "the key of {host} is known with another limit; run `warren down`, which removes the key, and try again"
    )]
    OtherLimit {
        /// The host's name.
        host: HostId,
    },
    /// An issuer could give itself any certificate.
    #[error(
        "{host} can issue certificates, so it cannot be limited; first run `warren region issuer rm {host}`, or move ca.key off it"
    )]
    LimitedIssuer {
        /// The host's name.
        host: HostId,
    },
    /// The certificate would not fit into a record.
    #[error(
        "the host's name and networks do not fit into a certificate; choose a shorter name with --host, or fewer networks"
    )]
    TooLong,
    /// A signature is not valid, or the answer is for another request.
    #[error("the request or its response was modified in transit; run `warren invite` on another host")]
    Altered,
}

impl JoinRefused {
    /// Whether the refusal is final, so that there is no point in asking another host.
    pub(super) fn is_final(&self) -> bool {
        !matches!(
            self,
            JoinRefused::Unreachable { .. }
                | JoinRefused::IssuerUnreachable { .. }
                | JoinRefused::Nat { .. }
                | JoinRefused::Outside { .. }
                | JoinRefused::OtherRegion { .. }
                | JoinRefused::Altered
        )
    }
}

fn names(hosts: &[HostId]) -> String {
    if hosts.is_empty() {
        return "another issuer".to_owned();
    }
    hosts.iter().map(HostId::as_str).collect::<Vec<_>>().join(", ")
}

fn list(addresses: &[SocketAddr]) -> String {
    addresses.iter().map(SocketAddr::to_string).collect::<Vec<_>>().join(" or ")
}

fn duration(seconds: i64) -> String {
    match seconds.unsigned_abs() {
        seconds @ ..7200 => format!("{} minutes", seconds / 60),
        seconds @ ..172_800 => format!("{} hours", seconds / 3600),
        seconds => format!("{} days", seconds / 86_400),
    }
}
