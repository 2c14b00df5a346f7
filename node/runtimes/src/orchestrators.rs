//! Nomad and Kubernetes. They attach through the CNI plugin; these modules set them up for it, and follow the readiness
//! that their APIs report.

pub mod cni_lists;
pub(super) mod http;
pub mod kubernetes;
pub mod nomad;
mod placements;
pub(super) mod sandbox;
