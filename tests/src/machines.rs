//! Whole machines with an init system, for what `warren up`, a boot or a package does.

pub mod breakage;
pub mod laptop;
pub mod machine;
mod nspawn;
pub mod rack;
pub mod release;
pub mod ssh;
pub mod stock;
