//! The section `[guests]`.

use anyhow::bail;
use schemars::JsonSchema;
use serde::Deserialize;

/// Where laptops and phones connect.
#[derive(Debug, Clone, Deserialize, JsonSchema)]
#[serde(default, deny_unknown_fields)]
pub struct GuestSettings {
    /// The UDP port for guests, on all addresses. It is open only while this host has guests.
    pub port: u16,
}

impl Default for GuestSettings {
    fn default() -> GuestSettings {
        GuestSettings { port: 51900 }
    }
}

impl GuestSettings {
    pub(super) fn check(self) -> anyhow::Result<GuestSettings> {
        if self.port == 0 {
            bail!("guests.port is 0: expected 1 to 65535; a host without guests does not open it");
        }
        Ok(self)
    }
}
