//! Real Nomad and Kubernetes, on machines with systemd. A lab takes long to start, so each test has many cases.

mod cluster;
mod kubernetes;
mod node;
mod nomad;
mod nomad_lab;
mod together;
