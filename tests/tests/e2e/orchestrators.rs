//! Real Nomad and Kubernetes, on machines with systemd. A lab takes long to start, so each test has many cases.

mod cluster;
mod kubernetes;
mod kubernetes_subjects;
mod node;
mod nomad;
mod nomad_lab;
mod nomad_subjects;
mod subjects;
mod together;
