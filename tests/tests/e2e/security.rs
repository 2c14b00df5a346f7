//! What non-members and hostile members cannot do.

mod attackers;
mod forgery;
mod isolation;
pub(crate) mod limited;
