//! The programs of people's stacks, unchanged. Comments name the public reports about other products that a check repeats.

mod expose;
mod guide;
mod traefik;
