//! What a test looks at: findings, the map, resources, and the promises of a guide.

pub mod cost;
pub mod findings;
pub mod footprint;
pub mod guide;
pub mod map;
pub mod suspicions;
