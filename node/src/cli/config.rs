//! Flags for the agent's configuration.

use std::path::PathBuf;

use node_features::region::address;
use node_state::config::{Config, FindAddress};
use node_state::error::{Error, ErrorKind};

#[derive(Debug, clap::Args)]
pub struct ConfigArgs {
    /// Configuration file [default: /etc/warren/agent.toml]
    #[arg(short, long, env = "WARREN_CONFIG")]
    config: Option<PathBuf>,
    /// Override a configuration key, for example gossip.listen=192.0.2.1:7946; can be repeated
    #[arg(long = "set", value_name = "KEY=VALUE", value_parser = key_value)]
    overrides: Vec<(String, String)>,
}

fn key_value(text: &str) -> Result<(String, String), String> {
    let (key, value) = text.split_once('=').ok_or("expected KEY=VALUE")?;
    Ok((key.to_owned(), value.to_owned()))
}

impl ConfigArgs {
    /// Loads the configuration. Detects the underlay address if none is configured.
    pub fn load(&self) -> Result<Config, Error> {
        self.load_with(&address::find)
    }

    /// Like [`load`](Self::load), but uses a placeholder if no underlay address is configured. Works without a network.
    pub fn load_offline(&self) -> Result<Config, Error> {
        self.load_with(&address::unused)
    }

    /// Like [`load`](Self::load), with another way to find the address.
    pub fn load_with(&self, find_address: FindAddress<'_>) -> Result<Config, Error> {
        Config::load(self.config.as_deref(), node_state::text::environment(), &self.overrides, find_address)
            .map_err(|e| Error { kind: ErrorKind::Invalid, ..e.context("configuration").into() })
    }
}
