//! The handlers of the routes below `/v1`.

pub(crate) mod catalog;
pub(crate) mod confirmed;
pub(crate) mod diagnose;
pub(crate) mod drain;
pub(crate) mod find;
pub(crate) mod findings;
pub(crate) mod forwards;
pub(crate) mod guests;
pub(crate) mod hosts;
pub(crate) mod invitations;
pub(crate) mod lookup;
pub(crate) mod map;
pub(crate) mod members;
pub(crate) mod names;
pub(crate) mod networks;
pub(crate) mod region;
pub(crate) mod reset;
pub(crate) mod rotate_keys;
pub(crate) mod rules;
pub(crate) mod status;
pub(crate) mod stored_state;
pub(crate) mod traffic;
