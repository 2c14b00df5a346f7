//! The programs of people's stacks, unchanged. Comments name the public reports about other products that a check repeats.

mod collisions;
mod differential;
mod expose;
mod guests;
mod guide;
mod sources;
mod traefik;
mod two_stacks;
