//! Traffic that goes on while something else happens, and reports what it has lost.

pub mod bulk;
pub mod calls;
pub mod first_calls;
pub mod flow;
pub mod load;
pub mod neighbours;
pub mod pulse;
