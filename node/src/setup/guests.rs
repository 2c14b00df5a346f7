//! This host's guests, for commands that also run without the agent.

use std::fs;

use gossip::id::ProcessType;
use node_state::config::Config;
use node_state::host::model::{GuestBook, ItemFile};

/// The names of those that have not expired. The agent reports a file that cannot be read.
pub fn names(config: &Config) -> Vec<ProcessType> {
    let bytes = fs::read(config.state_dir.join(ItemFile::GUESTS.name)).unwrap_or_default();
    let Ok(book) = serde_json::from_slice::<GuestBook>(&bytes) else { return Vec::new() };
    book.guests.into_values().filter(|guest| !guest.has_expired).map(|guest| guest.name).collect()
}
